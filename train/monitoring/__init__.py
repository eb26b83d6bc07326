"""Watches a run: its log, its speed, validation losses and previews."""

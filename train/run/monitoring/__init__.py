"""Watches a run: its log, validation losses and previews."""

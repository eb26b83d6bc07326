"""Derives object summaries, motion descriptions, point tracks, loss weights and previews from stored labels."""

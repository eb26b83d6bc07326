"""Measures what curation gains: whether the targets that training gets are more accurate than all stored labels."""

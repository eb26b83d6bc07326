"""Derives point tracks from the stored labels of a clip."""

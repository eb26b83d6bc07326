"""Logos, subtitles and padding: the pixels of a clip that do not show the scene."""

from .finder import find

__all__ = ["find"]

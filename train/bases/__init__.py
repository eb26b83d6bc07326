"""Adapts the published video models that a WorldReel model can start from to the trainer, in one file each."""

from .base import Base
from .cogvideox import CogVideoX
from .registry import BASES, UNTRAINED, VARIANTS, find, is_published, is_transformer, of
from .wan import Wan
from .wan22 import Wan22

__all__ = [
    "BASES",
    "UNTRAINED",
    "VARIANTS",
    "Base",
    "CogVideoX",
    "Wan",
    "Wan22",
    "find",
    "is_published",
    "is_transformer",
    "of",
]

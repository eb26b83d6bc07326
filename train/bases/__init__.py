"""Adapts the published video models that a WorldReel model can start from to the trainer, in one file each."""

# ruff: noqa: F401

from .base import Base
from .cogvideox import CogVideoX
from .registry import BASES, UNTRAINED, VARIANTS, find, is_published, is_transformer, of
from .wan import Wan
from .wan22 import Wan22

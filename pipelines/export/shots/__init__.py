"""Reads consecutive clips as one shot. `annotate.joining` solves the shot, and this folder applies the solution."""

from .grouping import ClipGroup, choose_groups, consecutive, has_clip
from .shot import VERSION, Shot, join_clips

__all__ = ["VERSION", "ClipGroup", "Shot", "choose_groups", "consecutive", "has_clip", "join_clips"]

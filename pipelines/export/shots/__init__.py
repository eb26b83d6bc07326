"""Reads consecutive clips as one shot, by applying the cameras and depth that `annotate.joining` solves for them.

A *seam* is the boundary between one clip's last frame and the next clip's first frame.
"""

from .grouping import ClipGroup, choose_groups, group_consecutive_clips, has_clip
from .shot import VERSION, Shot, join_clips

__all__ = ["VERSION", "ClipGroup", "Shot", "choose_groups", "group_consecutive_clips", "has_clip", "join_clips"]

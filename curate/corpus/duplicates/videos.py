"""Decides which whole videos are duplicates of each other, so that they can share a split."""

import numpy as np
from jaxtyping import Bool, Float32, UInt64

from ..sorted_rows import Hashes
from .finder import DuplicateFinder

_MIN_SHARED = 0.6
"""Videos are duplicates if their common footage is more than this share of the longer one. With less, an intro, a
stock shot or a compilation would chain unrelated videos."""


def find_duplicate_videos(
    finder: DuplicateFinder, source: Hashes, seconds: Float32[np.ndarray, " N"], is_used: Bool[np.ndarray, " N"]
) -> UInt64[np.ndarray, "M 2"]:
    """Returns the pairs of videos that mostly show the same footage, given the overlaps of their clips.

    `source` identifies each clip's video, and `seconds` is its length. Overlaps of two unused clips do not count.
    """
    videos, video_of_clip = np.unique(source, return_inverse=True)
    video_seconds = np.bincount(video_of_clip, seconds)

    counts = is_used[finder.overlaps].any(axis=1)
    overlaps, first = np.unique(finder.overlaps[counts], axis=0, return_index=True)
    clips = overlaps.ravel()
    other_videos = video_of_clip[overlaps[:, ::-1].ravel()]
    shares = finder.measure_shares()[counts][first].ravel()

    # Several clips of the other video may show the same part of a clip.
    coverings, covering = np.unique(np.c_[clips, other_videos], axis=0, return_inverse=True)
    covered_seconds = np.bincount(covering, shares).clip(max=1) * seconds[coverings[:, 0]]
    pairs, pair = np.unique(np.c_[video_of_clip[coverings[:, 0]], coverings[:, 1]], axis=0, return_inverse=True)
    return videos[pairs[np.bincount(pair, covered_seconds) > _MIN_SHARED * video_seconds[pairs].max(axis=1)]]

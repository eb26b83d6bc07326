"""Options for writing clips, in a module of their own so that recipes load no codecs."""

from typing import Annotated, Literal

from pydantic import Field

from .base import Config


class Store(Config):
    """How clips are written."""

    codec: Literal["compact", "plain"] = "compact"
    """compact: small files with bounded quantization error (see shared/shards/codecs.py), finer for ground-truth depth and flow.
    plain: lossless npy files that any tool can open, ten times as large."""
    pointmaps: Literal["derived", "dense"] = "derived"
    """derived: pointmaps are computed from depth and cameras, and stored only if a dataset has its own. dense: store
    camera-frame points for every clip, for other readers."""
    rgb_crf: Annotated[int, Field(ge=0, le=51)] = 14
    """H.264 constant rate factor: 0 is lossless, 14 is visually lossless. The `plain` codec is always lossless."""

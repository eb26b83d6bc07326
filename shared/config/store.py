"""Options for writing clips, in a module of their own so that recipes load no codecs."""

from typing import Annotated, Literal

from pydantic import Field

from .base import Config


class Store(Config):
    """How frames and labels are encoded in the shards."""

    codec: Literal["compact", "plain"] = "compact"
    """How labels are stored. `compact` quantizes and compresses them, with finer steps for ground-truth depth and flow.
    `plain` writes lossless NumPy files, which any tool can open but which are about ten times as large."""
    pointmaps: Literal["derived", "dense"] = "derived"
    """With `derived`, pointmaps are computed from depth and cameras when a clip is read, unless an imported dataset has
    its own. With `dense`, the 3-D point of every pixel is stored in camera coordinates, for tools that cannot compute
    it."""
    rgb_crf: Annotated[int, Field(ge=0, le=51)] = 14
    """The quality of the stored frames, as an H.264 constant rate factor: 0 is lossless, and 14 is visually lossless.
    With `store.codec=plain`, the frames are always lossless."""

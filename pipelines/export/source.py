"""Reads the frames of clips again from their source videos."""

import functools

import cv2
import numpy as np
from jaxtyping import UInt8

from ...shared import files, source_map, video
from ...shared.clip import Clip
from ...shared.errors import InputError
from ...shared.files import stamps, url_secrets
from ...shared.source_map import Size
from ..engine import manifest
from .shots.lens import Undistortion

_THUMBNAIL = (32, 32)
_MAX_DIFFERENCE = 12.0
"""The largest mean difference, in gray levels, between the thumbnails of a source frame and of its stored copy."""


class SourceReader:
    """Reads source frames, and caches the last probe: probing reads the whole file, and a long video has many clips."""

    def __init__(self, out: str) -> None:
        """`out` is the dataset folder whose manifest has the signed addresses of the videos."""
        self._probe = functools.lru_cache(maxsize=1)(video.probe)
        self._signed = functools.cache(functools.partial(manifest.signed_addresses, out))

    def stamp(self, source: str) -> str:
        """A text that changes if the source is restored or replaced, or its address is renewed."""
        self._sign(source)
        return stamps.read(source)

    def frames(
        self, clip: Clip, size: Size | None, undistortion: Undistortion | None = None
    ) -> UInt8[np.ndarray, "T H W 3"]:
        """Reads the clip's frames from its source. `undistortion` is the one that was applied to the clip, if any.

        Raises InputError if the source is gone or differs from the stored frames.
        """
        self._sign(clip.source)
        rgb = source_map.load_frames(clip, size, probe=self._probe)
        if undistortion and clip.source_map is None:  # otherwise, the source map includes the undistortion
            rgb = undistortion.resample_rgb(rgb)

        read, stored = (cv2.resize(frames[0], _THUMBNAIL, interpolation=cv2.INTER_AREA) for frames in (rgb, clip.rgb))
        if cv2.absdiff(read, stored).mean() > _MAX_DIFFERENCE:
            raise InputError(f"{clip.source}: this video has changed since clip {clip.id} was cut from it")
        return rgb

    def _sign(self, source: str) -> None:
        if files.is_web(source):
            url_secrets.remember(self._signed().get(source, source))

"""Reads the frames of clips again from their source videos."""

import functools
from dataclasses import replace

import cv2
import numpy as np
from jaxtyping import UInt8

from ...shared import files, shards, source_map, video
from ...shared.clip import AnnotatedClip
from ...shared.errors import InputError
from ...shared.files import stamps, url_secrets
from ...shared.source_map import Size, SourceMap, Window
from ..dataset import manifest
from .shots.lens import Undistortion

_THUMBNAIL = (32, 32)
_MAX_DIFFERENCE = 12.0
"""The largest mean difference, in gray levels, between the thumbnails of a source frame and of its stored copy."""


class SourceReader:
    """Reads the frames of clips from their original videos, which may have a higher resolution than the shards.

    The last video's metadata is cached, because probing reads the whole file, and a long video has many clips.
    """

    def __init__(self, dataset_folder: str) -> None:
        """Prepares the reader. The signed URLs of web videos come from the manifest of `dataset_folder`."""
        self._probe = functools.lru_cache(maxsize=1)(video.probe)
        self._signed = functools.cache(functools.partial(manifest.signed_addresses, dataset_folder))
        self._stamps = functools.cache(functools.partial(manifest.read_stamps, dataset_folder))
        self._hashes = functools.cache(functools.partial(_read_hashes, dataset_folder))
        self._has_changed = functools.lru_cache(maxsize=1)(self._compare_content)

    def stamp(self, source: str) -> str:
        """Returns a string that changes if the video is restored or replaced, or if its signed URL is renewed."""
        self._sign(source)
        return stamps.read(source)

    def frames(
        self, clip: AnnotatedClip, size: Size, undistortion: Undistortion | None = None
    ) -> UInt8[np.ndarray, "T H W 3"]:
        """Reads a clip's frames from its source video. `undistortion` is the one that was applied to the clip.

        Raises InputError if the video cannot be read, or if it has changed since the clip was cut from it.
        """
        self._sign(clip.source)
        rgb = source_map.load_frames(clip, size, probe=self._probe)
        if undistortion and clip.source_map is None:  # otherwise, the source map includes the undistortion
            rgb = undistortion.resample_rgb(rgb)

        # Not every dataset has the hashes of its videos, so thumbnails of the first frame are compared too.
        source_thumbnail, stored_thumbnail = (
            cv2.resize(frames[0], _THUMBNAIL, interpolation=cv2.INTER_AREA) for frames in (rgb, clip.rgb)
        )
        if cv2.absdiff(source_thumbnail, stored_thumbnail).mean() > _MAX_DIFFERENCE or self._has_changed(clip.source):
            raise InputError(f"{clip.source}: this video has changed since clip {clip.id} was cut from it")
        return rgb

    def find_map(self, clip: AnnotatedClip) -> SourceMap:
        """Returns where a clip lies in its source video. Raises InputError if that cannot be read or has changed."""
        self.frames(clip.cut(0, 0), clip.shape[1:])
        return source_map.find_map(clip, self._probe)

    def frames_of_region(
        self, clip: AnnotatedClip, region: Window, size: Size, undistortion: Undistortion | None
    ) -> UInt8[np.ndarray, "T H W 3"]:
        """Works like `frames`, but reads a region that is given in the clip's pixels and may reach beyond them."""
        self.frames(clip.cut(0, 0), clip.shape[1:], undistortion)  # checks that the video has not changed
        mapping = source_map.find_map(clip, self._probe)
        if undistortion and clip.source_map is None:
            mapping = undistortion.extend_source_map(mapping)
        reframed = replace(clip, source_map=mapping.reframed(region, clip.shape[1:]))
        return source_map.load_frames(reframed, size, probe=self._probe)

    def _compare_content(self, source: str) -> bool:
        """Tells whether a video has other bytes than were labeled. It is hashed only if its stamp has changed."""
        if source not in self._stamps() or stamps.read(source) == self._stamps()[source]:
            return False
        return source in self._hashes() and video.hash_content(source) != self._hashes()[source]

    def _sign(self, source: str) -> None:
        if files.is_web(source):
            url_secrets.remember(self._signed().get(source, source))


def _read_hashes(dataset_folder: str) -> dict[str, str]:
    """Returns the SHA-256 that each video had when it was labeled, where the index has it."""
    rows = (
        row for table in shards.iter_index(dataset_folder, ["source", "source_sha256"]) for row in table.to_pylist()
    )
    return {row["source"]: row["source_sha256"] for row in rows if row["source_sha256"]}

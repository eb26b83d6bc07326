"""Gives each clip the lens that its video states, as a prior on the focal length, and undistorts a stated fisheye."""

import math
from bisect import bisect
from contextlib import suppress
from dataclasses import replace

import numpy as np

from ...shared.clip import GUESSED_FOCAL_SIGMA
from ...shared.errors import InputError, report_unread
from ...shared.source_map import Size, SourceMap, StatedFocal
from ...shared.video import Video, frame_folder, is_frame_folder, lens_tags
from .video_options import KnownCamera


class StatedLenses:
    """The lens that a video states, either once for the whole file or for each of its frames."""

    def __init__(self, video: Video, *, undistort: bool) -> None:
        self._video = video
        self._undistort = undistort
        self._photos = list(frame_folder.list_frames(video.uri)) if is_frame_folder(video.uri) else []
        self._of_file = lens_tags.read_header(video)
        self._subtitles = [] if self._of_file or video.is_folder else lens_tags.read_subtitles(video.uri)
        self.knows_distortion = self._of_file is not None and self._of_file.projection in ("pinhole", "fisheye")

    def apply_to(self, mapping: SourceMap, size: Size, frames: np.ndarray, seconds: np.ndarray) -> SourceMap:
        """Adds the lens to the mapping of a clip of `size`, given its frame numbers and the video's timestamps.

        Nothing tests whether the camera has zoomed before a later clip, so a phone's tag is only a guess there.
        """
        lens = self._of_file or self._find_in_frames(frames, seconds) or lens_tags.StatedLens()
        rel_sigma = GUESSED_FOCAL_SIGMA if lens.may_zoom and frames[0] > 0 else lens.rel_sigma
        focal = StatedFocal(px=lens.focal * _measure_side(mapping, lens.side), rel_sigma=rel_sigma)
        if lens.projection in (None, "pinhole"):
            return replace(mapping, stated_focal=focal) if lens.focal else mapping
        if not self._undistort:
            return mapping  # no pinhole describes the distorted frames

        if lens.projection == "fisheye":
            with suppress(InputError):
                camera = KnownCamera(fx=focal.px, model="fisheye", distortion=lens_tags.GOPRO_WIDE_DISTORTION)
                return replace(camera.apply_to(mapping, size), is_estimated=True, stated_focal=focal)
        report_unread(
            f"{self._video.uri}: its metadata names a wide lens, which worldreel cannot undistort, so its labels may "
            "be wrong. Give its calibration in a list of videos, such as `fov` with `camera_model` set to fisheye."
        )
        return mapping

    def _find_in_frames(self, frames: np.ndarray, seconds: np.ndarray) -> lens_tags.StatedLens | None:
        """Returns the lens of a clip's photos or subtitles, if they all state the same one."""
        if self._photos:
            first, *others = (self._photos[number] for number in frames)
            lens = lens_tags.read_photo(self._video.uri, first)  # most folders have no EXIF, and need no more reads
            lenses = {lens, *(lens_tags.read_photo(self._video.uri, name) for name in others if lens)}
        else:
            # Subtitles have rounded times, so they are looked up at the middle of a frame.
            times = seconds[frames[[0, -1]]] + 0.5 / self._video.fps
            first, last = (bisect(self._subtitles, time, 1, key=lambda subtitle: subtitle[0]) - 1 for time in times)
            lenses = {lens for _, lens in self._subtitles[first : last + 1]}
        if len(lenses) > 1:
            report_unread(f"{self._video.uri}: its lens metadata is not used for the clips in which the lens changes.")
        return lenses.pop() if len(lenses) == 1 else None


def _measure_side(mapping: SourceMap, side: str) -> float:
    """Measures a side of the camera's picture in widths of a source pixel, without bars or a second stereo view."""
    height, width = mapping.shown_size
    height = max(height, min(width * 9 / 16, mapping.source_size[0]))  # bars that leave less hide a part of the picture
    sensor = max(5 / 4 * max(width, height), 5 / 3 * min(width, height))
    sides = {"width": width, "height": height, "diagonal": math.hypot(width, height), "sensor": sensor}
    return sides[side] / mapping.pixel_aspect

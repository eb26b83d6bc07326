"""Measures cheap scores while a video is decoded, so that useless clips never reach the expensive models.

Frames are measured at the area of 640 x 360 pixels or less, so that a threshold means the same for videos of any size.
Text has no score: without a trained detector, the edges of letters cannot be told from those of leaves.
"""

import math
from bisect import bisect_left
from collections import deque
from dataclasses import dataclass
from operator import attrgetter
from typing import Annotated

import numpy as np
from jaxtyping import Bool, Float32, UInt8
from pydantic import Field

from ...shared import camera
from ...shared.config import Config
from ...shared.geometry.round_trip import RoundTrip
from ...shared.video import SCAN_PIXELS, Thumbnail, Video
from ..flow.dis import GrayscaleDis


class Range(Config):
    """The range of values that a clip may have for one measurement. Both ends are included."""

    min: float | None = None
    """Clips with a lower value are skipped. With null, there is no lower limit."""
    max: float | None = None
    """Clips with a higher value are skipped. With null, there is no upper limit."""


class Screen(Config):
    """Quick measurements that decide whether a clip is worth labeling. A clip outside one of these ranges is
    skipped, and null turns a range off. The defaults skip only black, white, blank or frozen clips. A range that
    you leave at its default does not apply to a clip in which a small subject moves."""

    luminance: Range | None = Range(min=4, max=251)
    """Allowed mean brightness of a clip, from 0 (black) to 255 (white)."""
    contrast: Range | None = Range(min=1)
    """Allowed contrast, measured as the standard deviation of brightness (0 to 255) within a typical frame."""
    frozen: Range | None = Range(max=0.98)
    """The allowed range for the share of frames that repeat the previous frame. A clip outside this range is
    skipped."""
    blur: Range | None = None
    """Allowed sharpness, measured as the variance of the Laplacian in a typical frame. Blurry clips have low values,
    so set `min` to skip them."""
    motion: Range | None = None
    """Allowed amount of motion, measured as the mean optical flow over half a second, in pixels of a 640 x 360
    frame."""
    motion2: Range | None = None
    """Allowed value of VMAF's motion score (`integer_motion2`), averaged over the clip at a resolution of at most
    640 x 360."""
    letterbox: Range | None = None
    """Allowed share of the frame that black borders still cover after cropping, from 0 to 1."""
    cut: Range | None = None
    """Allowed ratio of the largest change between two frames to the changes around it. A value above 3 suggests a
    missed cut."""
    aspect: Range | None = None
    """Allowed aspect ratio of the video, as width divided by height."""
    bitrate: Range | None = None
    """Allowed bit rate of the video, in bits per pixel and frame."""
    upscale: Range | None = None
    """Allowed factor by which the video is enlarged to reach the clip size. It is 1 for a video that needs no
    enlarging."""
    sample_seconds: Annotated[float, Field(gt=0)] = 0.5
    """Interval, in seconds, between the frames on which motion, sharpness, contrast and borders are measured."""

    def reason(self, scores: dict[str, float], *, has_moving_subject: bool = False) -> str:
        """Explains why a clip is not worth labeling, by listing its scores that are out of range ("" if none).

        With `has_moving_subject`, only the ranges that the user has changed are checked. The defaults judge averages
        over the frame, and could mistake a clip with a small subject for an empty one.
        """
        ranges = {name: allowed for name, allowed in self if isinstance(allowed, Range)}
        if has_moving_subject:
            ranges = {name: allowed for name, allowed in ranges.items() if allowed != Screen.model_fields[name].default}
        complaints = (_describe_out_of_range(name, scores.get(name), allowed) for name, allowed in ranges.items())
        return "; ".join(filter(None, complaints))


PUBLISHED = Screen(luminance=Range(min=20, max=140), motion2=Range(min=2, max=14))
"""SpatialVID's thresholds.

They are for scores at source size: at 640 x 360 a 1080p drone flight scores 2.4 instead of 3.2.
"""


@dataclass(frozen=True, kw_only=True, eq=False)
class _FrameMeasurements:
    """The image quality and motion that were measured on one sampled frame of a video."""

    number: int
    seconds: float
    contrast: float
    blur: float
    borders: tuple[float, float, float, float]
    """Shares of height or width that are black: top, bottom, left, right."""
    phash: int
    motion: float | None
    """The mean flow since the previous sample, in pixels per half second; None for the first."""
    least_fps: float
    """The lowest rate at which flow from an earlier frame to this one is reliable; 0: the lowest that was tried."""


class QualityMeter:
    """Measures the frames of a video once, and then computes the scores of any frame range."""

    def __init__(self, sample_seconds: float, lowest_fps: float) -> None:
        """Prepares to measure sharpness and flow every `sample_seconds`, and to test rates down to `lowest_fps`."""
        import cv2

        cv2.setNumThreads(1)
        self._search = GrayscaleDis(finest_scale=2, patch_stride=3, descents=25, refinements=5)
        self._exact_search = GrayscaleDis(finest_scale=1, patch_stride=4, descents=16, refinements=2)
        self._sample_seconds = sample_seconds
        self._lowest_fps = lowest_fps
        self._recent: deque[Thumbnail] = deque()
        """The thumbnails of the last 1 / lowest_fps seconds."""
        self._luminance: list[float] = []
        self._change: list[float] = []
        self._has_local_motion: list[bool] = []
        self._samples: list[_FrameMeasurements] = []
        self._half_luma: UInt8[np.ndarray, "h w"] | None = None
        """The last sample's luma at half size."""
        self._blurred: Float32[np.ndarray, "h w"] | None = None

    def add(self, thumbnail: Thumbnail) -> None:
        """Measures the next frame's brightness and change, and at intervals also its sharpness and flow."""
        self._luminance.append(thumbnail.luminance)
        mean_change, peak_change = self._measure_change(thumbnail.luma)
        self._change.append(mean_change)
        has_local_change = peak_change > max(_MIN_PEAK_CHANGE, _NOISE_PEAK_RATIO * mean_change)
        self._has_local_motion.append(has_local_change and self._shows_anything())

        while len(self._recent) > 1 and thumbnail.seconds - self._recent[0].seconds > 1 / self._lowest_fps + 1e-6:
            self._recent.popleft()
        if not self._samples or thumbnail.seconds >= self._samples[-1].seconds + self._sample_seconds - 1e-6:
            self._samples.append(self._measure_frame(thumbnail))
        self._recent.append(thumbnail)

    def scores(self, first: int, last: int, video: Video) -> dict[str, float]:
        """Computes the scores, such as brightness, blur and motion, of the frames `first` to `last`, inclusive.

        A score that cannot be measured is left out.
        """
        steps = np.array(self._change[first + 1 : last + 1])
        samples = self._samples_in(first, last + 1) or [self._sample_near(first, last)]
        scores = {
            "luminance": float(np.mean(self._luminance[first : last + 1])),
            "bitrate": video.bits_per_second / (video.fps * video.height * video.width),
        }
        if len(steps):
            scores |= {
                "motion2": motion2(steps),
                "frozen": float((steps < _NO_CHANGE).mean()),
                "cut": measure_largest_jump(steps),
            }
            scores["freeze"] = float(find_freezes(steps).mean())

        top, bottom, left, right = np.min([sample.borders for sample in samples], axis=0).tolist()
        scores |= {
            "contrast": float(np.median([sample.contrast for sample in samples])),
            "blur": float(np.median([sample.blur for sample in samples])),
            "letterbox": 1 - max(1 - top - bottom, 0.0) * max(1 - left - right, 0.0),
        }

        # The flow of the first sample starts before this frame range.
        motion = [sample.motion for sample in samples[1:] if sample.motion is not None]
        if motion:
            scores["motion"] = float(np.mean(motion))
        return scores

    def has_moving_subject(self, first: int, last: int) -> bool:
        """Checks whether a part of the image moves in most of the frames `first` to `last`."""
        return sum(self._has_local_motion[first + 1 : last + 1]) > 2 / 3 * (last - first)

    def least_fps(self, first: int, end: int) -> float:
        """Returns the lowest rate at which flow is mostly reliable in this frame range, or 0 for any rate."""
        rates = [sample.least_fps for sample in self._samples_in(first + 1, end)]
        return float(np.quantile(rates, 0.75, method="lower")) if rates else 0.0

    def phash(self, first: int, last: int) -> int:
        """Returns the perceptual hash of the measured frame that is nearest to the middle of a frame range."""
        return self._sample_near(first, last).phash

    def _sample_near(self, first: int, last: int) -> _FrameMeasurements:
        """Returns the measurements of the sampled frame that is nearest to the middle of a frame range.

        That frame may lie outside the range, if the range is short and the frame rate is high.
        """
        middle = (first + last) / 2
        after = bisect_left(self._samples, middle, key=_number)
        return min(self._samples[max(after - 1, 0) : after + 1], key=lambda sample: abs(sample.number - middle))

    def _samples_in(self, first: int, end: int) -> list[_FrameMeasurements]:
        return self._samples[
            bisect_left(self._samples, first, key=_number) : bisect_left(self._samples, end, key=_number)
        ]

    def _measure_change(self, luma: UInt8[np.ndarray, "h w"]) -> tuple[float, float]:
        """Returns the mean and the largest change of blurred luma since the last frame. Both are 0 for the first."""
        import cv2

        before = self._blurred
        self._blurred = cv2.sepFilter2D(luma, cv2.CV_32F, _VMAF_BLUR, _VMAF_BLUR)
        if before is None:
            return 0.0, 0.0
        return cv2.norm(before, self._blurred, cv2.NORM_L1) / luma.size, cv2.norm(before, self._blurred, cv2.NORM_INF)

    def _shows_anything(self) -> bool:
        """Checks whether some part of the last frame stands out from the rest."""
        return self._blurred is not None and bool(np.ptp(self._blurred) > _MIN_SUBJECT_CONTRAST)

    def _find_least_fps(self, thumbnail: Thumbnail, half_luma: UInt8[np.ndarray, "h w"]) -> float:
        """Estimates the frame rate that optical flow needs in order to follow the motion at this frame.

        It computes the flow from ever closer earlier frames, until one passes the forward-backward check or none is
        left. Returns 0 if the lowest rate that is tried, `lowest_fps`, is already enough.
        """
        frames_back = len(self._recent)
        fps = 0.0
        while frames_back:
            earlier = _halve(self._recent[-frames_back].luma)
            forward = self._exact_search(earlier, half_luma)
            backward = self._exact_search(half_luma, earlier)
            if _consistent_share(forward, backward) >= _CONSISTENT:
                return fps
            frames_back //= 2
            seconds = thumbnail.seconds - self._recent[-max(frames_back, 1)].seconds
            fps = 1 / max(seconds, 1e-3)  # damaged files repeat times
        return fps

    def _measure_frame(self, thumbnail: Thumbnail) -> _FrameMeasurements:
        """Measures a frame's contrast, sharpness, black borders and hash, and the flow since the last sampled frame."""
        import cv2

        luma = thumbnail.luma
        half_luma = _halve(luma)
        motion = None
        if self._half_luma is not None:
            before = self._samples[-1]
            flow = self._search(self._half_luma, half_luma)
            length_px = float(np.linalg.norm(flow, axis=-1).mean()) * (SCAN_PIXELS / half_luma.size) ** 0.5
            motion = length_px * _MOTION_SECONDS / (thumbnail.seconds - before.seconds)
        self._half_luma = half_luma

        return _FrameMeasurements(
            number=thumbnail.number,
            seconds=thumbnail.seconds,
            contrast=_standard_deviation(luma),
            blur=_standard_deviation(cv2.Laplacian(luma, cv2.CV_16S)) ** 2,
            borders=measure_black_borders(luma),
            phash=phash(luma),
            motion=motion,
            least_fps=self._find_least_fps(thumbnail, half_luma),
        )


_number = attrgetter("number")
_VMAF_BLUR = np.array((3571, 16004, 26386, 16004, 3571)) / 65536
"""libvmaf's Gaussian of five taps."""
_MOTION_SECONDS = 0.5
_CONSISTENT = 0.75
"""Flow counts as reliable if forward and backward flow agree at this share of the pixels."""
_NO_CHANGE = 0.02
"""Mean change of luma between two frames: encoding noise of a still frame is below it, any motion above."""
_MIN_PEAK_CHANGE = 1.5
"""Rounding cannot change the blurred luma of a pixel by this much."""
_NOISE_PEAK_RATIO = 15.0
"""Sensor noise covers the whole frame, so its largest change stays below this multiple of its mean change."""
_MIN_SUBJECT_CONTRAST = 16.0
"""An encoder reduces sensor noise to a few specks, whose blurred luma stands out by less than this."""
_HELD_CHANGE = 0.2
"""The largest mean change of luma in a frame that is held.

It is above `_NO_CHANGE`, because an encoder refines such a frame.
"""
_CLEAR_CHANGE = 1.0
"""The least mean change of luma of a motion that cannot come to rest within one frame."""
_FREEZE_STEPS = 3
"""The least number of held steps in a freeze frame, and of the moving steps beside it.

Fewer are a stutter, or a cut.
"""
_SLOWING_STEPS, _FULL_SPEED = 24, 0.7
"""A step is at full speed if it has this share of the usual change over so many steps."""
_BLACK = 24
"""The largest luma of a black border: video's black level of 16, plus a margin for encoding noise."""


def motion2(steps: np.ndarray) -> float:
    """Computes VMAF's `motion2` score from `steps`, the mean luma changes between consecutive frames.

    Each frame counts with the smaller of the changes before and after it, and the first frame with 0. Unlike in
    ffmpeg's `vmafmotion`, a cut therefore does not count as motion.
    """
    following = np.append(steps[1:], steps[-1])
    return float(np.minimum(steps, following).sum() / (len(steps) + 1))


def measure_largest_jump(steps: np.ndarray) -> float:
    """Scores the most abrupt change between two frames. A high score can reveal an undetected scene cut.

    `steps` holds the changes between consecutive frames. The score is the largest ratio of a change to the mean of its
    four neighbors, with that mean clamped to at least 1.
    """
    if len(steps) < 2:
        return 1.0
    padded = np.pad(steps, 2, constant_values=np.nan)
    around = np.stack([padded[:-4], padded[1:-3], padded[3:-1], padded[4:]])
    return float((steps / np.maximum(np.nanmean(around, axis=0), 1)).max())


def find_freezes(steps: np.ndarray) -> Bool[np.ndarray, " S"]:
    """Detects freeze frames, where the image stands still right before or after motion at full speed.

    `steps` holds the mean luma changes between consecutive frames, and the result has one flag for each.
    """
    is_frozen = np.zeros(len(steps), bool)
    edges = np.flatnonzero(np.diff(steps < _HELD_CHANGE, prepend=False, append=False))
    for first, end in edges.reshape(-1, 2):
        is_sudden = _stops_suddenly(steps[:first]) or _stops_suddenly(steps[end:][::-1])
        is_frozen[first:end] = is_sudden and end - first >= _FREEZE_STEPS
    return is_frozen


def _stops_suddenly(steps: np.ndarray) -> bool:
    """Returns whether motion is still at full speed at the end of `steps`, the changes between adjacent frames.

    This tells a freeze frame from a camera or an object that comes to rest, which slows down first.
    """
    if np.count_nonzero(steps[-_FREEZE_STEPS:] > _CLEAR_CHANGE) < _FREEZE_STEPS:
        return False
    return bool(steps[-1] > _FULL_SPEED * np.quantile(steps[-_SLOWING_STEPS:], 0.75))


def measure_black_borders(luma: UInt8[np.ndarray, "h w"]) -> tuple[float, float, float, float]:
    """Measures the black borders at the top, bottom, left and right, as shares of the frame's height or width.

    All four are 1 for a black frame.
    """
    dark_rows, dark_columns = (luma.max(axis=axis) <= _BLACK for axis in (1, 0))

    def leading_share(dark: np.ndarray) -> float:
        return float(1.0 if dark.all() else dark.argmin() / len(dark))

    top, bottom = leading_share(dark_rows), leading_share(dark_rows[::-1])
    return top, bottom, leading_share(dark_columns), leading_share(dark_columns[::-1])


def phash(luma: UInt8[np.ndarray, "h w"]) -> int:
    """Computes a frame's perceptual hash as a signed 64-bit integer. Similar frames differ in few bits.

    Each bit says whether one of the 64 lowest DCT coefficients is above their median.
    """
    import cv2

    small = cv2.resize(luma, (32, 32), interpolation=cv2.INTER_AREA).astype(np.float32)
    low = cv2.dct(small)[:8, :8].ravel()
    bits = np.packbits(low > np.median(low[1:]))
    return int(bits.view(">i8")[0])


def _halve(luma: UInt8[np.ndarray, "h w"]) -> UInt8[np.ndarray, "h2 w2"]:
    import cv2

    half = max(luma.shape[1] // 2, 16), max(luma.shape[0] // 2, 16)
    return cv2.resize(luma, half, interpolation=cv2.INTER_AREA)


def _consistent_share(forward: Float32[np.ndarray, "h w 2"], backward: Float32[np.ndarray, "h w 2"]) -> float:
    """Returns the share of pixels whose optical flow passes the forward-backward check, with `curate`'s thresholds.

    Pixels that leave the image do not count.
    """
    from ...shared.geometry.flow import pixel_grid, read_along  # it imports OpenCV, which a recipe does not need

    size = forward.shape[:2]
    u, v = pixel_grid(size)
    inside = camera.margin(u + forward[..., 0], v + forward[..., 1], size) >= camera.CENTER
    is_accurate = RoundTrip(forward, read_along(backward, forward)).is_accurate(720 / max(size))
    return float(is_accurate[inside].mean()) if inside.any() else 0.0


def _standard_deviation(image: np.ndarray) -> float:
    import cv2

    return float(cv2.meanStdDev(image)[1][0, 0])


def _describe_out_of_range(name: str, score: float | None, allowed: Range) -> str:
    """Returns a message if a score is missing or outside its allowed range, and an empty string otherwise."""
    if score is None or math.isnan(score):
        return f"{name} is not known"
    if allowed.min is not None and score < allowed.min:
        return f"{name} {score:.4g} is below {allowed.min:g}"
    if allowed.max is not None and score > allowed.max:
        return f"{name} {score:.4g} is above {allowed.max:g}"
    return ""

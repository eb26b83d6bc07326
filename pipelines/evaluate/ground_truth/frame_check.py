"""Checks that a labeled copy of a sequence shows the frames with whose ground truth it is about to be compared.

Names prove nothing, because a renumbered excerpt may have the names of the sequence's first frames.
"""

import functools
from collections.abc import Iterable, Sequence
from pathlib import Path

import cv2
import numpy as np

from ....annotate.datasets import reading
from ....shared import camera, video
from ....shared.clip import KEY_STRIDE, Clip
from ....shared.errors import InputError
from ....shared.geometry.flow import read
from ....shared.label_files.clocks import usual_step
from ....shared.source_map import SourceMap
from .truth import GroundTruth

_SIDE = 32
"""The height and width of the thumbnails that are compared. They are so small that compression hardly changes them."""
_ERROR_RATIO, _NOISE = 2.0, 1.0
"""A frame is misnumbered if its error exceeds that to another true frame by this factor, plus these gray levels."""
_MAX_COPY_ERROR = 4.0
"""The thumbnails of a frame and of its resized or compressed copy differ by at most this many gray levels."""
_REMEDY = "Label the sequence's own frames, or an excerpt of them under their original names."


def check_frames(source: str, clips: Iterable[Clip], truth: GroundTruth, labeled: Sequence[int]) -> None:
    """Raises InputError if a video's clips show other frames than the ground truth has under their numbers, or may.

    `labeled` lists the labeled frames of the video, because ground truth may cover exactly those.
    """
    original = truth.images[0].parent if truth.images else truth.video or (truth.footage and Path(truth.footage.source))
    if original and original.resolve() == Path(source).resolve():
        return

    are_confirmed = [_check_images(clip, truth, original) for clip in clips] if original else [False]
    if not all(are_confirmed):
        _check_length(source, truth, labeled)


def shows_same_frames(clip: Clip, truth: GroundTruth) -> bool:
    """Tells whether the ground truth comes with images, and they are the clip's frames, under the same numbers."""
    if not (truth.images or truth.video or truth.footage) or list(truth.frames) != clip.frames.tolist():
        return False
    errors = _compare_frames(clip, truth)
    max_errors = np.minimum(_ERROR_RATIO * errors.min(axis=1) + _NOISE, _MAX_COPY_ERROR)
    return bool((errors.diagonal() <= max_errors).all())


def _check_images(clip: Clip, truth: GroundTruth, original: Path) -> bool:
    """Raises InputError if a frame shows another true frame. Returns whether the images confirm most frame numbers."""
    by_name = truth.match_images(clip.source)
    expected = np.array([by_name.get(frame, frame) for frame in clip.frames.tolist()])
    errors = _compare_frames(clip, truth)
    nearest = np.array(truth.frames)[errors.argmin(axis=1)]
    expected_errors = np.where(expected[:, None] == truth.frames, errors, np.inf).min(axis=1)
    is_other = np.isfinite(expected_errors) & (expected_errors > _ERROR_RATIO * errors.min(axis=1) + _NOISE)
    if is_other.any():
        t = is_other.argmax()
        raise InputError(
            f"{clip.source}: frame {clip.frames[t]} shows frame {nearest[t]} of {original}, "
            f"expected frame {expected[t]}. {_REMEDY}"
        )
    return bool(np.mean(nearest == expected) > 0.5)


def _check_length(source: str, truth: GroundTruth, labeled: Sequence[int]) -> None:
    """Raises InputError unless a video has the names or the length of its ground truth."""
    true_count = _count_frames(truth.footage.source) if truth.footage else len(truth.frames)
    if truth.match_images(source) or true_count in (None, len(labeled)):
        return
    is_label_files = truth.size is None
    needs_count = is_label_files and labeled[-1] + KEY_STRIDE * usual_step(np.array(labeled)) < true_count
    count = _count_frames(source, may_download=needs_count)
    if count not in (None, true_count):
        raise InputError(
            f"{source}: has {count} frames, but its ground truth has {true_count}, "
            f"so it is unclear which frames were labeled. {_REMEDY}"
        )
    if count is None and needs_count:
        raise InputError(
            f"{source}: is labeled only up to frame {labeled[-1]} of {true_count}, and cannot be read "
            f"to show that it is no excerpt. Restore it. {_REMEDY}"
        )


def _compare_frames(clip: Clip, truth: GroundTruth) -> np.ndarray:
    """Returns the RMS error between each frame of a clip and each true frame. It is infinite for a missing image."""
    size = clip.shape[1:]
    source_map = (truth.shows_source and clip.source_map) or SourceMap.centered(truth.size or size, size)
    source_uv = camera.pixel_centers(8 * _SIDE, 8 * _SIDE).numpy() / (8 * _SIDE) * source_map.source_size[::-1]
    uv = np.nan_to_num(source_map.from_source(source_uv, size), nan=-1)
    is_shown = ((uv >= 0) & (uv < size[::-1])).reshape(_SIDE, 8, _SIDE, 8, 2).all(axis=(1, 3, 4))

    if truth.footage:
        true = np.stack([_shrink(rgb)[is_shown] for rgb in truth.footage.rgb])
    else:
        true = _read_thumbnails(tuple(truth.images), truth.video)[:, is_shown]
    uncropped = (read(rgb, uv[..., 0], uv[..., 1]) for rgb in clip.rgb)
    errors = [(true - _shrink(rgb)[is_shown]).std(axis=1) for rgb in uncropped]  # a change of brightness is no error
    return np.nan_to_num(errors, nan=np.inf, posinf=np.inf)


@functools.lru_cache(maxsize=1)
def _read_thumbnails(images: tuple[Path, ...], video_path: Path | None) -> np.ndarray:
    if video_path is not None:
        probed = video.probe(str(video_path))
        count, frames = probed.num_frames, video.frames(probed)
    else:
        count, frames = (
            len(images),
            ((n, reading.read_rgb(str(path))) for n, path in enumerate(images) if path.exists()),
        )

    thumbnails = np.full((count, _SIDE, _SIDE), np.nan, np.float32)
    for number, rgb in frames:
        thumbnails[number] = _shrink(rgb)
    return thumbnails


def _shrink(rgb: np.ndarray) -> np.ndarray:
    gray = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY).astype(np.float32)
    return cv2.resize(gray, (_SIDE, _SIDE), interpolation=cv2.INTER_AREA)


def _count_frames(source: str, *, may_download: bool = False) -> int | None:
    """Returns the length of a video or a folder of images, or None if it is not at hand."""
    try:
        return video.probe(source).num_frames if may_download or Path(source).exists() else None
    except InputError:  # a deleted video, or a scene of a dataset
        return None

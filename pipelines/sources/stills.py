"""Recognizes numbered images that are stills, and not the frames of a video."""

import functools
import itertools
import os
import re
from typing import NamedTuple

import numpy as np

from ...shared import files, tables
from ...shared.errors import InputError
from ...shared.video import SUFFIXES as VIDEO_SUFFIXES
from ...shared.video import frame_folder, frame_names

_SAMPLES = 5
_THUMBNAIL = (16, 12)
_VIDEO_MISMATCH = 0.25
"""Neighboring frames of a real video have a lower mismatch than this."""
_UNRELATED_MISMATCH = 0.65
"""Above this mismatch, neighboring images show other scenes. Unrelated photographs have about 1."""
_NOISE = 200.0
"""The variance, in squared gray levels, below which thumbnails are too plain to be called unrelated."""
_ADVICE = "if they are the frames of one video, name their folder in a list"


class _Preview(NamedTuple):
    """The size of an image, and its gray thumbnail."""

    size: tuple[int, ...]
    gray: np.ndarray


class StillImageDetector:
    """Detects folders whose numbered images are separate photos or thumbnails, and not the frames of a video."""

    def __init__(self, folders_with_videos: set[str]) -> None:
        self._beside: dict[str, list[str]] = {}
        """For each folder, itself and its subfolders, as far as they hold videos."""
        for folder in folders_with_videos:
            for enclosing_folder in (folder, folder.rpartition("/")[0]):
                self._beside.setdefault(enclosing_folder, []).append(folder)
        self._video_stems = functools.lru_cache(maxsize=1024)(_list_video_stems)

    def find_skip_reason(self, folder: str, images: list[str], names: list[str]) -> str:
        """Returns a message that says why a folder's images are separate photos, or "" if they may be video frames.

        `images` are the file names of the images, and `names` those of all files in the folder.
        """
        if self._belong_to_videos(folder, images):
            return f"stills, each named like a video; {_ADVICE}"

        try:
            previews = {name: _read_preview(folder, name) for name in _sample(images)}
            mismatches = _compare_neighbors(folder, images, previews)
            look_like_video = bool(mismatches) and np.median(mismatches) < _VIDEO_MISMATCH
            if not look_like_video and have_caption_files(folder, images, names):
                return f"stills with a caption each, which cannot be labeled; {_ADVICE}"
            if _differ_in_size(list(previews.values())):
                return f"stills of different sizes, which cannot be labeled; {_ADVICE}"
            if len(mismatches) == _SAMPLES and np.median(mismatches) > _UNRELATED_MISMATCH:
                return f"stills of unrelated scenes, which cannot be labeled; {_ADVICE}"
        except InputError:  # cutting the folder says which image cannot be read
            pass
        return ""

    def _belong_to_videos(self, folder: str, images: list[str]) -> bool:
        """Checks whether most images are named like the videos in the parent or a sibling folder, as thumbnails are."""
        stems = set(map(_stem, images))
        nearby = map(self._video_stems, self._beside.get(folder.rpartition("/")[0], ()))
        return any(2 * len(stems & videos) > len(stems | videos) for videos in nearby)


def _stem(name: str) -> str:
    return os.path.splitext(name)[0]


def _sample(names: list[str]) -> list[str]:
    return list(dict.fromkeys(names[index * len(names) // _SAMPLES] for index in range(_SAMPLES)))


def _list_video_stems(folder: str) -> set[str]:
    return {_stem(name) for name in files.list_folder(folder) if name.lower().endswith(VIDEO_SUFFIXES)}


def have_caption_files(folder: str, images: list[str], names: list[str]) -> bool:
    """Checks whether most images in a folder have their own caption file, such as `001.txt` for `001.jpg`.

    Text files that hold mostly numbers, such as poses or boxes, do not count. `names` lists all files in the folder.
    """
    image_names = {*images, *map(_stem, images)}
    texts = [name for name in names if name.lower().endswith((".txt", ".caption")) and _stem(name) in image_names]
    if 2 * len(texts) <= len(images):
        return False

    text = " ".join(tables.read_text(files.join(folder, name)) for name in _sample(texts))
    return len(re.findall(r"[^\W\d_]", text)) > 2 * len(re.findall(r"\d", text))


def _compare_neighbors(folder: str, images: list[str], previews: dict[str, _Preview]) -> list[float]:
    """Measures how much each sampled image differs from the next one of its sequence, where 1 means unrelated."""
    return [
        _mismatch(previews[name], _read_preview(folder, following))
        for name, following in itertools.pairwise(images)
        if name in previews and frame_names.template(name) == frame_names.template(following)
    ]


def _read_preview(folder: str, name: str) -> _Preview:
    import cv2

    rgb = frame_folder.read_image(files.join(folder, name))
    return _Preview(rgb.shape[:2], cv2.resize(rgb, _THUMBNAIL, interpolation=cv2.INTER_AREA).mean(-1))


def _differ_in_size(images: list[_Preview]) -> bool:
    """Whether the size changes more often than that of a recording, which may be turned once and back."""
    return sum(image.size != following.size for image, following in itertools.pairwise(images)) > 2


def _mismatch(image: _Preview, other: _Preview) -> float:
    """Compares two thumbnails: the result is 0 if they differ only in brightness, and about 1 if they are unrelated."""
    return float((image.gray - other.gray).var() / (image.gray.var() + other.gray.var() + _NOISE))

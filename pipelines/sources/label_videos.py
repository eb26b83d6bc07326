"""Recognizes videos that show labels, such as `walk_depth.mp4` beside `walk.mp4`, so that they do not pass for footage.

A name is not enough, because `river_flow.mp4` may be footage. A video is left out only if the video that it is named
after exists too, and if its first frame looks like labels. One of these two signs alone gives a warning.
"""

import logging
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np

from ...shared import files
from ...shared.errors import InputError
from ...shared.process import terminal
from ...shared.video import SUFFIXES
from ...shared.video.frame_folder import is_label_name
from .left_out import LeftOut
from .lists import Entry, IsRecorded

log = logging.getLogger(__name__)

_MORE_LABEL_WORDS = frozenset(("masked", "opticalflow", "vis", "canny", "edge", "edges", "pose", "openpose"))
_NEUTRAL_WORDS = frozenset(("rgb", "color", "video", "videos", "src", "source", "input", "original", "optical", "map"))
_SAMPLES = 16
"""If this many videos with the same label words all get one verdict, the others get it without being decoded."""
_THUMBNAIL = (64, 48)
_MAX_TEXTURE = 3.5
"""The largest median Laplacian of a label's thumbnail, in gray levels. Real footage usually has 5 to 40."""
_MAX_TINT = 2.0
"""The largest mean difference between the color channels of a gray video."""
_REASON = "by its name and its first frame, this video shows depth, flow or masks; if it is footage, name it in a list"


def keep_footage(entries: Iterable[Entry], root: str, left_out: LeftOut, is_recorded: IsRecorded) -> Iterator[Entry]:
    """Yields the entries that are not videos of labels. Videos that are only named like labels come last.

    A video that the dataset folder already has is kept with a warning, so that its clips are not reported as missing.
    """
    subjects: set[int] = set()
    suspects: list[tuple[str, int, Entry]] = []
    for entry in entries:
        label_words, subject = _split_name(entry.uri, root)
        if label_words:
            suspects.append((label_words, subject, entry))
        else:
            subjects.add(subject)
            yield entry
    groups: dict[tuple[str, bool], list[Entry]] = defaultdict(list)
    for label_words, subject, entry in suspects:
        groups[label_words, subject in subjects].append(entry)
    uncertain = []
    for (_, has_original), group in groups.items():
        for entry, shows_labels in zip(group, _judge(group, has_original)):
            if shows_labels and has_original and not is_recorded(entry.key):
                left_out.add(entry.uri, _REASON)
                continue
            if shows_labels or has_original:
                uncertain.append(entry.uri)
            yield entry
    if uncertain:
        examples = ", ".join(map(files.printable, uncertain[:3]))
        log.warning(
            terminal.plain(
                f"{terminal.number(len(uncertain), 'video')} may show labels such as depth or masks, but will be used as "
                f"footage (for example {examples}). To take a video out of the dataset, use `worldreel remove`."
            )
        )


def _split_name(uri: str, root: str) -> tuple[str, int]:
    """The label words in a video file's path below `root`, and a hash of the other words, which say what it shows."""
    path = uri.rpartition("#")[0] if files.split_member(uri) else uri
    stem, suffix = os.path.splitext(path.removeprefix(root))
    words = re.findall(r"[^\W\d_]+|\d+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", stem).lower())
    label_words = [word for word in words if word in _MORE_LABEL_WORDS or is_label_name(word)]
    subject = hash(tuple(word for word in words if word not in label_words and word not in _NEUTRAL_WORDS))
    return " ".join(label_words) if suffix.lower() in SUFFIXES else "", subject


def _judge(group: list[Entry], has_original: bool) -> list[bool]:
    """Whether each of these similarly named videos shows labels."""
    shows_labels = partial(_shows_labels, has_original=has_original)
    with ThreadPoolExecutor(_SAMPLES) as readers:
        verdicts = set(readers.map(shows_labels, group[:: max(len(group) // _SAMPLES, 1)]))
        return [verdicts.pop()] * len(group) if len(verdicts) == 1 else list(readers.map(shows_labels, group))


def _shows_labels(entry: Entry, has_original: bool) -> bool:
    """Whether the first frame has no texture. Beside the video that it is named after, a gray frame is enough."""
    import av
    import cv2

    from ...shared.video.decoding import open_video

    try:
        with open_video(entry.uri) as (container, stream):
            frame = next(container.decode(stream)).to_ndarray(format="rgb24")
    except (InputError, av.FFmpegError, StopIteration):  # cutting the video reports what is wrong with it
        return False
    small = cv2.resize(frame, _THUMBNAIL, interpolation=cv2.INTER_AREA).astype(np.float32)
    is_smooth = np.median(np.abs(cv2.Laplacian(small.mean(-1), -1))) <= _MAX_TEXTURE
    is_gray = np.ptp(small, axis=-1).mean() <= _MAX_TINT
    return bool(is_smooth or (is_gray and has_original))

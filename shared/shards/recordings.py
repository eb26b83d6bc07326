"""Says which clips come from one recording, although their dataset has them as separate scenes or videos.

Examples are the two cameras of a stereo pair, and the excerpts of one YouTube video. They belong in one split.
"""

import re

import pyarrow as pa

from ..config import digest

COLUMNS = ("recording", "dataset", "source")
"""The columns of the index that `read` needs."""

_IN_PATH = {
    "dynamic_replica": re.compile(r"([^/]+)_(?:left|right)$"),
    "panda70m": re.compile(r"(.*/\d+)_\d+\.mp4$"),
    "pointodyssey": re.compile(r"([^/]+)_(?:3rd|ego\d*)$"),
    "virtual_kitti2": re.compile(r"(Scene\d+)/[^/]+/Camera_\d+$"),
}
"""Earlier releases stored no recording. For these datasets, a part of a clip's source names it."""


def identify(dataset: str, name: str) -> str | None:
    """Returns the index's value for the recording that a dataset reader has named, or None for an empty name.

    It is a hash, because the name may be an address, and indexes are published.
    """
    return digest([dataset, name], size=8) if name else None


def read(table: pa.Table) -> pa.Array:
    """Returns the recording of each row of an index. It is null if the clip's video is a recording of its own."""
    columns = (table[name].to_pylist() for name in COLUMNS)
    return pa.array([stored or _derive(dataset, source) for stored, dataset, source in zip(*columns)], pa.string())


def _derive(dataset: str | None, source: str | None) -> str | None:
    if dataset not in _IN_PATH or source is None:
        return None
    match = _IN_PATH[dataset].search(source)
    return identify(dataset, match[1]) if match else None

"""The sums of a tar's index. The record holds them, so that `status` and a resumed `annotate` read no index.

A tar of an earlier release has none, and an edit of its rows drops them. They are then read from the index.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ...annotate.ingest.video_options import tag_of
from ...shared import files, shards
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.output import RecordEntry
from ...shared.shards.clip_formats import ClipFormats
from . import source_time
from .progress import MAX_EXAMPLES, Progress

Sums = dict[str, Any]
"""Fields of `Progress`, those of `SourceTime` under `time`, those of `ClipFormats` under `formats`, and the hashes of
the videos. Empty values are left out."""

FACT = "sums"
"""The name of the sums among the facts of a tar's result."""
_NUMBERS = ("clips_found", "annotated", "outdated", "video_seconds")
COLUMNS = ("clip_id", "source", "num_frames", "height", "width", "fps", "unused", *source_time.COLUMNS)
_MAX_INDEXES_FOR_FORMATS = 100


def of_rows(rows: Sequence[Mapping[str, Any]]) -> Sums:
    """Sums rows of the index: clips, and videos that could not be cut."""
    clips = Progress()
    videos = set[str]()
    uncut = set[str]()
    unused = {}
    formats = ClipFormats()
    for row in rows:
        clips.add_row(row)
        if row["status"] == "annotated" and row.get("height"):  # rows that are only counted may lack their size
            formats.add(row["fps"], row["num_frames"], row["height"], row["width"])
        video = digest([row["source"], tag_of(row.get("clip_id", ""))], size=6)
        videos.add(video)
        if row.get("num_frames") is None:
            uncut.add(video)
        if row["unused"]:
            unused[video] = [row["source"], row["unused"]]
    sums = {name: getattr(clips, name) for name in (*_NUMBERS, "screened", "failed")}
    sums["examples"] = {kind: found if kind in clips.failed else found[:1] for kind, found in clips.examples.items()}
    sums |= {"videos": " ".join(sorted(videos)), "uncut": " ".join(sorted(uncut)), "unused": unused}
    sums["time"] = vars(source_time.of_rows(rows))
    sums["formats"] = vars(formats)
    return {name: value for name, value in sums.items() if value}


def read(tar: str) -> Sums:
    """Sums the index of the tar at this URI."""
    (table,) = shards.iter_index(tar, COLUMNS)
    return of_rows(table.to_pylist())


def of_tars(out: str, results: Sequence[RecordEntry]) -> list[Sums]:
    """The sums of these tars of the dataset folder."""
    uris = [files.join(out, result.files[1]) for result in results if FACT not in result.facts]
    missing = iter(files.for_each(read, uris))
    return [result.facts.get(FACT) or next(missing) for result in results]


def count_source_time(out: str, results: Mapping[str, RecordEntry]) -> source_time.SourceTime:
    """Sums the videos' time over the current tars among the results of a dataset folder's record."""
    time = source_time.SourceTime()
    for of_tar in of_tars(out, _current_tars(results)):
        time.add(of_tar["time"])
    return time


def count_formats(out: str, results: Mapping[str, RecordEntry]) -> tuple[ClipFormats, bool]:
    """Counts the formats of the clips in the current tars. The second value is true if only a sample was counted.

    The sums of earlier releases lack the formats, which must then be read from each tar's index. If that concerns many
    tars, only every n-th tar of the dataset is counted.
    """
    tars = _current_tars(results)
    num_unknown = sum("formats" not in tar.facts.get(FACT, {}) for tar in tars)
    stride = max(1, math.ceil(num_unknown / _MAX_INDEXES_FOR_FORMATS))

    formats = ClipFormats()
    unknown_uris = []
    for tar in tars[::stride]:
        if "formats" in tar.facts.get(FACT, {}):
            formats.merge(tar.facts[FACT]["formats"])
        else:
            unknown_uris.append(files.join(out, tar.files[1]))

    read_formats = list(files.for_each(_read_formats, unknown_uris))
    for stored_fields in read_formats:
        formats.merge(stored_fields)
    return formats, stride > 1 or not all(read_formats)


def _read_formats(tar: str) -> Mapping[str, Mapping[str, int]]:
    """Reads the formats of a tar's clips. Returns an empty mapping if they cannot be read, as in a partial copy."""
    try:
        return read(tar)["formats"]
    except InputError:
        return {}


def _current_tars(results: Mapping[str, RecordEntry]) -> list[RecordEntry]:
    return [result for key, result in results.items() if key.startswith("shards/") and result.is_current]


def add_batch(progress: Progress, tars: Iterable[Sums]) -> None:
    """Counts the tars of one batch. A video may have rows in several of them."""
    videos = set[str]()
    uncut = set[str]()
    unused = {}
    for sums in tars:
        for name in _NUMBERS:
            setattr(progress, name, getattr(progress, name) + sums.get(name, 0))
        progress.screened.update(sums.get("screened", {}))
        progress.failed.update(sums.get("failed", {}))
        for kind, found in sums.get("examples", {}).items():
            progress.examples[kind] = [*progress.examples.get(kind, ()), *found][:MAX_EXAMPLES]
        videos.update(sums.get("videos", "").split())
        uncut.update(sums.get("uncut", "").split())
        unused |= sums.get("unused", {})
    progress.videos_cut += len(videos - uncut)
    progress.videos_failed += len(uncut)
    for video, (source, what) in unused.items():
        if video not in uncut:
            progress.add_unused(source, what)

"""Summarizes each shard's index. The summaries are stored, so `status` and a resumed `annotate` read no index.

A shard has no summary if an earlier release wrote it, or if its rows were edited. Its index is then read after all.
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
"""The statistics of one shard, without empty values.

They are fields of `Progress`, those of `SourceTime` under `time`, those of `ClipFormats` under `formats`, and hashes of
the videos' names.
"""

FACT = "sums"
"""The key under which a shard's statistics are stored in its `RecordEntry.facts`."""
_NUMBERS = ("clips_found", "annotated", "outdated", "video_seconds")
COLUMNS = ("clip_id", "source", "num_frames", "height", "width", "fps", "unused", *source_time.COLUMNS)
_MAX_INDEXES_FOR_FORMATS = 100


def summarize_rows(rows: Sequence[Mapping[str, Any]]) -> Sums:
    """Summarizes a shard's index rows for progress reports: clip counts, failures, videos, durations and formats."""
    clips = Progress()
    videos = set[str]()
    failed_videos = set[str]()
    unused = {}
    formats = ClipFormats()
    for row in rows:
        clips.add_row(row)
        if row["status"] == "annotated" and row.get("height"):  # rows that are only counted may lack their size
            formats.add(row["fps"], row["num_frames"], row["height"], row["width"])
        video = digest([row["source"], tag_of(row.get("clip_id", ""))], size=6)
        videos.add(video)
        if row.get("num_frames") is None:
            failed_videos.add(video)
        if row["unused"]:
            unused[video] = [row["source"], row["unused"]]

    sums = {name: getattr(clips, name) for name in (*_NUMBERS, "screened", "failed")}
    sums["examples"] = {
        kind: examples if kind in clips.failed else examples[:1] for kind, examples in clips.examples.items()
    }
    sums |= {"videos": " ".join(sorted(videos)), "uncut": " ".join(sorted(failed_videos)), "unused": unused}
    sums["time"] = vars(source_time.sum_durations(rows))
    sums["formats"] = vars(formats)
    return {name: value for name, value in sums.items() if value}


def read(tar: str) -> Sums:
    """Sums the index of the tar at this URI."""
    table = shards.read_stored_index(tar, COLUMNS)
    return summarize_rows(table.to_pylist())


def load_for_tars(dataset_folder: str, results: Sequence[RecordEntry]) -> list[Sums]:
    """Returns the statistics of each tar. Those that the dataset's record lacks are computed from the tar's index."""
    uris = [files.join(dataset_folder, result.files[1]) for result in results if FACT not in result.facts]
    missing = iter(files.for_each(read, uris))
    return [result.facts.get(FACT) or next(missing) for result in results]


def count_source_time(dataset_folder: str, results: Mapping[str, RecordEntry]) -> source_time.SourceTime:
    """Adds up how much of the videos' duration became clips, over all current shards of a dataset."""
    time = source_time.SourceTime()
    for statistics in load_for_tars(dataset_folder, _current_tars(results)):
        time.add(statistics["time"])
    return time


def count_formats(dataset_folder: str, results: Mapping[str, RecordEntry]) -> tuple[ClipFormats, bool]:
    """Counts a dataset's clips by frame rate, length and resolution. Returns (counts, whether shards were skipped).

    A shard is skipped if its index is needed but unreadable. Large datasets from earlier releases are only sampled.
    """
    tars = _current_tars(results)

    # Earlier releases stored no counts, so their indexes must be read. If there are many, take every n-th shard.
    num_unknown = sum("formats" not in tar.facts.get(FACT, {}) for tar in tars)
    stride = max(1, math.ceil(num_unknown / _MAX_INDEXES_FOR_FORMATS))

    formats = ClipFormats()
    unknown_uris = []
    for tar in tars[::stride]:
        if "formats" in tar.facts.get(FACT, {}):
            formats.merge(tar.facts[FACT]["formats"])
        else:
            unknown_uris.append(files.join(dataset_folder, tar.files[1]))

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
    """Adds the clip, video and failure counts of a group of shards to the totals in `progress`.

    A video that spans several of these shards is counted once.
    """
    videos = set[str]()
    failed_videos = set[str]()
    unused = {}
    for sums in tars:
        for name in _NUMBERS:
            setattr(progress, name, getattr(progress, name) + sums.get(name, 0))
        progress.screened.update(sums.get("screened", {}))
        progress.failed.update(sums.get("failed", {}))
        for kind, examples in sums.get("examples", {}).items():
            progress.examples[kind] = [*progress.examples.get(kind, ()), *examples][:MAX_EXAMPLES]
        videos.update(sums.get("videos", "").split())
        failed_videos.update(sums.get("uncut", "").split())
        unused |= sums.get("unused", {})

    progress.videos_cut += len(videos - failed_videos)
    progress.videos_failed += len(failed_videos)
    for video, (source, description) in unused.items():
        if video not in failed_videos:
            progress.add_unused(source, description)

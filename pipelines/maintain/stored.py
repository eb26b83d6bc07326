"""Finds what a run holds of each video: rows in committed tars, and finished clips that wait for their tar."""

import contextlib
import functools
import itertools
import json
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from annotate.ingest.given import tag_of
from pipelines.annotate.redo import stored_options
from pipelines.engine import manifest, packing
from pipelines.engine.progress import Progress
from pipelines.engine.shard import Row, artifacts_folders, read_source_hash
from pipelines.sources import Entry
from shared import files, shards
from shared.errors import InputError
from shared.files import addresses

_OF_CLIP = ("clip_id", "status", "reason", "first_frame", "last_frame", "num_frames", "fps")
_COLUMNS = (*_OF_CLIP, "source", "source_sha256", "unused", "shard")


@dataclass(frozen=True, eq=False)
class Recorded:
    """A video of the manifest, with the number of its shard."""

    shard: int
    entry: Entry
    places: frozenset[str]
    """The URIs of all videos of that shard."""


class Stored:
    """The state of OUT when it is made; OUT must be locked.

    While `--redo` replaces a run, OUT has several with the same videos under the same shard numbers. They are treated as one.
    """

    def __init__(self, out: str) -> None:
        self.out, self.shards = out, files.join(out, "shards")
        self.runs = manifest.runs(out)
        self.indexes_by_name, self.committed = packing.list_shards(self.shards)
        self._open: dict[str, list[str]] = defaultdict(list)
        """The folders with the artifacts of each shard, by its name."""
        for folder in filter(files.exists, artifacts_folders(out)):
            for name in files.list_folder(folder):
                self._open[name.rstrip("/")].append(files.join(folder, name.rstrip("/")))
        self._rows = functools.lru_cache(maxsize=32)(self._read_rows)

    @functools.cached_property
    def recipes(self) -> list[dict[str, Any]]:
        """The options of each run, under today's names."""
        return [stored_options(run.recipe) for run in self.runs.values()]

    def videos(self) -> Iterator[Recorded]:
        """Every video of the manifest, in the order of the shards."""
        seen: set[int] = set()
        for uri in manifest.list_files(self.out):
            for shard, group in itertools.groupby(manifest.read(uri), key=lambda row: row[0]):
                entries = [] if shard in seen else [entry for _, entry in group]
                places = frozenset(entry.uri for entry in entries)
                seen.add(shard)
                yield from (Recorded(shard, entry, places) for entry in entries)

    def names(self, shard: int) -> list[str]:
        """The name of the shard with this number in each run."""
        return [manifest.shard_name(run, shard) for run in self.runs]

    def indexes(self, shard: int) -> list[str]:
        """The URIs of the indexes that a shard has so far."""
        return [index for name in self.names(shard) for index in self.indexes_by_name.get(name, ())]

    def is_committed(self, shard: int) -> bool:
        return not self.committed.isdisjoint(self.names(shard))

    def is_untouched(self, video: Recorded) -> bool:
        """Whether the run has nothing to show for a video yet."""
        return not self.is_committed(video.shard) and not self.rows(video)

    def artifact_folders(self, shard: int) -> list[str]:
        return [folder for name in self.names(shard) for folder in self._open.get(name, ())]

    def rows(self, video: Recorded) -> list[Row]:
        """The rows of a video's clips, or of its failure. Those of waiting clips have `artifact`, its URI."""
        by_source, entry = self._rows(video.shard), video.entry
        if rows := by_source.get((files.printable(entry.uri), entry.tag)):
            return rows
        # earlier releases left a former place of a moved video in the index; they knew only moves that keep the name
        name = files.printable(entry.uri).rpartition("/")[2]
        former = [
            source
            for source, tag in by_source
            if (source.rpartition("/")[2], tag) == (name, entry.tag) and source not in video.places
        ]
        closest = max(former, key=lambda source: _count_shared_names(source, entry.uri), default="")
        return by_source.get((closest, entry.tag), [])

    def find_rows(self, shard: manifest.Shard, entry: Entry) -> list[Row]:
        """`rows` for the engine."""
        places = frozenset(each.uri for each in shard.entries)
        return self.rows(Recorded(int(shard.name.rpartition("-")[2]), entry, places))

    def clips(self, video: Recorded) -> list[Row]:
        """The rows of a video's annotated clips."""
        return [row for row in self.rows(video) if row["status"] == "annotated"]

    def sha256(self, video: Recorded) -> str | None:
        """The hash that a video had when it was cut. It is None if it was not cut yet, or by an earlier release."""
        in_rows = next(filter(None, (row.get("source_sha256") for row in self.rows(video))), None)
        in_artifacts = (read_source_hash(folder, video.entry) for folder in self.artifact_folders(video.shard))
        return in_rows or next(filter(None, in_artifacts), None)

    def find_clip(self, video: Recorded) -> dict[str, Any] | None:
        """The `json` member of an annotated clip of this video."""
        for row in self.clips(video):
            with contextlib.suppress(InputError):  # another one may be intact
                return json.loads(packing.read_clip(self.shards, row)[0]["json"])
        return None

    def count(self, run: str) -> Progress:
        """What the committed shards of a run hold."""
        progress = packing.count(self.indexes_by_name[name] for name in sorted(self.committed) if name.startswith(run))
        if progress.shards_committed:
            progress.keep_timing(self.out)
        return progress

    def _read_rows(self, shard: int) -> dict[tuple[str, str], list[Row]]:
        """The rows of a shard by their source and the tag of their time range."""
        tables = (table for index in self.indexes(shard) for table in shards.iter_index(packing.tar(index), _COLUMNS))
        rows = [row for table in tables for row in table.to_pylist()]
        for folder in self.artifact_folders(shard):
            for uri in (files.join(folder, name) for name in sorted(files.sizes(folder)) if name.endswith(".clip")):
                with contextlib.suppress(InputError):  # packing removes a damaged artifact
                    row = shards.read_artifact_row(uri)
                    rows.append({name: row.get(name) for name in _COLUMNS} | {"artifact": uri})
        by_source = defaultdict(list)
        for row in rows:
            by_source[addresses.public(row["source"]), tag_of(row["clip_id"])].append(row)
        return by_source


def _count_shared_names(first: str, second: str) -> int:
    """Compares two paths from their ends."""
    return sum(map(str.__eq__, reversed(first.split("/")), reversed(second.split("/"))))

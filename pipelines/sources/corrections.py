"""Brings a run up to date with its source: captions, licences and scores that were corrected, and videos that were moved.

No label is recomputed and no tar changes: for a clip's caption, licence and scores, the index overrides the tar beside it. Whole
indexes are replaced first, then the manifest, so that an interrupted correction is repeated.
"""

import contextlib
import itertools
import json
import sys
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np

from annotate.ingest.given import tag_of
from pipelines import sources
from pipelines.engine import manifest, packing
from pipelines.engine.manifest import Run
from pipelines.engine.progress import number
from pipelines.sources import Listing, moves
from pipelines.sources.lists import Entry
from pipelines.sources.moves import Move
from shared import files, shards
from shared.process import terminal
from shared.shards.selection import has_selection


def apply(listing: Listing, out: str, run: Run) -> None:
    """Corrects what the manifest and the indexes of a run say of its videos, and says how many were corrected or moved."""
    source = listing.source
    if sources.parse_dataset(source) is not None and source == run.source:
        return  # a dataset states captions for each clip, so there is nothing to correct
    corrections = _Corrections(out, run)
    with contextlib.suppress(files.NotFound):  # the run refuses it itself, if anything is left to do
        corrections.apply(iter(listing))
    if corrections.num_corrected:
        advice = "; run `worldreel curate` again" if has_selection(out) else ""
        corrected = f"updated the captions, licences or scores of {number(corrections.num_corrected, 'video')}{advice}"
        print(terminal.plain(f"{source}: {corrected}"), file=sys.stderr)
    if corrections.num_other_cameras:
        changed = f"gives other intrinsics or another fps for {number(corrections.num_other_cameras, 'video')}"
        advice = "this run keeps the old values; annotate into a new folder to use the new ones"
        print(terminal.plain(f"{source}: {changed} than when they were listed: {advice}"), file=sys.stderr)
    if (move := corrections.move) is not None:
        if move.is_proven:
            moved = f"{number(corrections.num_moved, 'video')} moved here from {move.before}; their clips are kept"
        else:
            moved = f"has videos with the same names as those in {move.before}; no clip proves a match, so they count as new"
        print(terminal.plain(f"{move.now}: {moved}"), file=sys.stderr)


class _Corrections:
    """Compares the videos of a source with the manifest of a run, 10,000 at a time."""

    def __init__(self, out: str, run: Run) -> None:
        self._out, self._run = out, run
        self._committed = packing.committed_shards(files.join(out, "shards"))
        self._files = manifest.list_files(out, run.name)
        by_file = [np.fromiter(_hashes(uri), np.uint64) for uri in self._files]
        hashes = np.concatenate([np.empty(0, np.uint64), *by_file])
        numbers = np.repeat(np.arange(len(by_file)), list(map(len, by_file)))
        order = np.argsort(hashes)
        self._hashes, self._file_numbers = hashes[order], numbers[order]
        """The hash of every video in the manifest, and the number of its file."""
        self._seen = np.zeros(len(hashes), bool)
        """If a video is listed twice, its first entry counts, as in the manifest."""
        self.move: Move | None = None
        self._has_searched = False
        self.num_corrected = self.num_moved = self.num_other_cameras = 0

    def apply(self, entries: Iterator[Entry]) -> None:
        while self._files and (group := list(itertools.islice(entries, manifest.FILE_VIDEOS))):
            unknown = [entry.uri for entry in group if self._find(entry.key) is None]
            if unknown and not self._has_searched:
                known = (video for uri in self._files for video in manifest.read(uri))
                self.move = moves.find(unknown, known, self._find_clip, self._run.recipe)
                self._has_searched = True
            by_file: dict[int, dict[str, Entry]] = {}
            for entry in group:
                key = entry.key
                if self.move is not None and self._find(key) is None:
                    key = replace(entry, uri=self.move.uri_before(entry.uri)).key
                position = self._find(key)
                if position is not None and not self._seen[position]:
                    self._seen[position] = True
                    by_file.setdefault(int(self._file_numbers[position]), {})[key] = entry
            for file_number, stated in by_file.items():
                self._correct(self._files[file_number], stated)

    def _find(self, key: str) -> int | None:
        """The position of an entry among the hashes."""
        hashed = np.uint64(manifest.hash_key(key))
        position = int(np.searchsorted(self._hashes, hashed))
        return position if position < len(self._hashes) and self._hashes[position] == hashed else None

    def _correct(self, uri: str, stated: dict[str, Entry]) -> None:
        """Corrects one file of the manifest, and the indexes of its shards. `stated` has what the source says, by the known key."""
        videos, is_changed = list(manifest.read(uri)), False
        columns: dict[int, dict[tuple[str, str], dict[str, Any]]] = {}
        """Shard -> source and tag of the time range -> columns of the index."""
        for position, (shard, before) in enumerate(videos):
            now = stated.get(before.key, before)
            self.num_other_cameras += (now.camera, now.fps) != (before.camera, before.fps)
            first_uri = before.known_as or before.uri
            if now.stated != before.stated:
                # a score that the source no longer has becomes null
                new = dict.fromkeys(before.stated) | now.stated
                columns.setdefault(shard, {}).update(
                    {(files.printable(name), before.tag): new for name in (first_uri, before.uri)}
                )
                self.num_corrected += 1
            if now.uri != before.uri:
                self.num_moved += 1
            if now.stated != before.stated or now.uri != before.uri:
                known_as = "" if now.uri == first_uri else first_uri
                videos[position] = shard, replace(now, known_as=known_as, camera=before.camera, fps=before.fps)
                is_changed = True
        for shard, by_source in columns.items():
            self._correct_indexes(shard, by_source)
        if is_changed:
            manifest.write(uri, manifest.read_header(uri), videos)

    def _correct_indexes(self, shard: int, by_source: dict[tuple[str, str], dict[str, Any]]) -> None:
        for index in self._indexes(shard):
            folder, _, name = index.removesuffix(".parquet").rpartition("/")
            rows = shards.read_index(f"{folder}/{name}.tar").select(["clip_id", "source"]).to_pylist()
            keys = {row["clip_id"]: (row["source"], tag_of(row["clip_id"])) for row in rows}
            changes = {clip_id: by_source[key] for clip_id, key in keys.items() if key in by_source}
            if changes:
                shards.update_index(folder, name, changes)

    def _indexes(self, shard: int) -> list[str]:
        return self._committed.get(f"{self._run.name}-{shard:06d}", [])

    def _find_clip(self, shard: int, entry: Entry) -> dict[str, Any] | None:
        """The `json` member of an annotated clip of this video."""
        sources = {files.printable(uri) for uri in (entry.uri, entry.known_as)}
        for index in self._indexes(shard):
            folder = index.rpartition("/")[0]
            for row in shards.read_index(f"{index.removesuffix('.parquet')}.tar").to_pylist():
                if row["source"] in sources and row["status"] == "annotated":
                    return json.loads(shards.read_members(folder, row, ())["json"])
        return None


def _hashes(uri: str) -> Iterator[int]:
    return (manifest.hash_key(entry.key) for _, entry in manifest.read(uri))

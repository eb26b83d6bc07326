"""Reads the thumbnails (sketches) and frames of possible duplicates from the shards, and compares them."""

import logging
import tempfile
from functools import lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ....shared import shards
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.process import limits, system
from ....shared.shards import sketch
from ....shared.shards.duplicate_search_cache import Answer, DuplicateSearchCache
from ....shared.shards.row_types import IndexRow
from .proposals import Pairs
from .same_footage import Footage, find_overlap, have_same_motion

log = logging.getLogger(__name__)

COLUMNS = ("clip_id", "shard", "parts", "num_frames", "sketch", "source_pixels")
"""The columns of the index that `StoredClips.add` reads."""
_CACHED_CLIPS = 64
"""The least number of clips whose downscaled frames stay in memory, about 1 MB each."""
_ANNOUNCED_FROM = 100
"""The number of clips or pairs from which a message explains what takes the time."""
_FACTS = np.dtype([("row", np.int32), ("frames", np.int32), ("pixels", np.int32), ("sketch", np.int64)])
"""What is known of each clip: its row among the clips that have frames, its number of frames, the pixel count of its
source, and the offset of its sketch. -1 means unknown."""
COMPARISON = np.dtype([("is_shared", bool), ("spans", np.float64, (2, 2)), ("details", np.float64, (2, 3))])
"""The result for a pair of clips: whether they share footage, the shared span of each, and its sharpness there.

A span is a start and an end, as fractions of the clip. Both are 0 unless the other clip shows it unedited.
"""


class StoredClips:
    """Verifies suspected duplicate clips by reading their frames from the shards and comparing them.

    Clips are numbered in the order of `add`. Call `finish` after the last `add`, and `close` to delete the temporary
    file that holds their thumbnails.
    """

    def __init__(self, dataset_folder: str, *, may_write: bool) -> None:
        """Prepares to compare a dataset's clips. Cached results are reused, and `may_write` also stores new ones."""
        self._folder = shards.folder_of(dataset_folder)
        self._sketches = tempfile.TemporaryFile(prefix="worldreel-curate-")  # noqa: SIM115
        self._known_sketches = DuplicateSearchCache(dataset_folder, "sketches-1", may_write=may_write)
        self._known_overlaps = DuplicateSearchCache(dataset_folder, "overlaps-4", may_write=may_write)
        self._added_rows: list[pa.Table] = []
        self._added_facts: list[np.ndarray] = []
        self._footage = lru_cache(_CACHED_CLIPS + 2 * limits.num_cores())(self._read_footage)
        self.errors: dict[int, InputError] = {}
        """Why each clip that was needed could not be read."""

    def close(self) -> None:
        self._sketches.close()

    def add(self, table: pa.Table) -> None:
        """Registers a batch of clips for the duplicate search: where their frames are stored, and their thumbnails."""
        parts = _video_parts(table["parts"].combine_chunks())
        with_frames = np.flatnonzero(parts.value_lengths().to_numpy() > 1)
        facts = np.full(len(table), -1, _FACTS)
        facts["row"][with_frames] = sum(map(len, self._added_rows)) + np.arange(len(with_frames))
        facts["frames"] = table["num_frames"].fill_null(0).to_numpy()
        facts["pixels"] = table["source_pixels"].fill_null(-1).to_numpy()
        for clip, text in zip(with_frames, table["sketch"].take(with_frames).to_pylist()):
            facts["sketch"][clip] = self._store_sketch(text, int(facts["frames"][clip]))

        self._added_facts.append(facts)
        self._added_rows.append(table.select(["clip_id", "shard"]).append_column("parts", parts).take(with_frames))

    def finish(self, wanted: np.ndarray) -> None:
        """Makes the clips ready for the duplicate search. Call it once, after the last `add`.

        The search compares thumbnails, which earlier releases did not store. Missing ones are computed, or read from a
        cache, for the clips in the boolean mask `wanted`.
        """
        self._rows = pa.concat_tables(self._added_rows)
        self._facts = np.concatenate(self._added_facts)
        self._added_facts.clear()

        lacking = np.flatnonzero(wanted & self.has_frames & ~self.has_sketch).tolist()
        if len(lacking) >= _ANNOUNCED_FROM:
            log.info(f"Decoding {len(lacking):,} clips to search for duplicates. Later runs reuse the result.")
        clips_by_key = {self._key(clip): clip for clip in lacking}
        for clip, columns in self._known_sketches.answer(clips_by_key, self._make_sketch):
            self._facts["sketch"][clip] = self._store_sketch(columns["sketch"], int(self._facts["frames"][clip]))
            self._facts["pixels"][clip] = columns["source_pixels"]
        self._sketches.flush()

    @property
    def has_frames(self) -> np.ndarray:
        return self._facts["row"] >= 0

    @property
    def has_sketch(self) -> np.ndarray:
        return self._facts["sketch"] >= 0

    @property
    def source_pixels(self) -> np.ndarray:
        return self._facts["pixels"]

    def sketch_of(self, clip: int) -> sketch.Sketch:
        facts = self._facts[clip]
        cells = system.read_at(self._sketches.fileno(), int(facts["frames"]) * sketch.CELLS, int(facts["sketch"]))
        return np.frombuffer(cells, np.uint8).reshape(-1, sketch.CELLS)

    def compare(self, pairs: Pairs, *, may_be_cropped: bool) -> np.ndarray:
        """Checks which pairs of clips show the same footage, and finds the time span that they share.

        Returns a structured array with one entry per pair, and caches the results. A pair with an unreadable clip is no
        duplicate. If a clip was stored without frames, its pairs cannot be verified and count as duplicates.
        """
        is_comparable = self.has_frames[pairs[:, 0]] & self.has_frames[pairs[:, 1]]
        results = np.zeros(len(pairs), COMPARISON)
        results["is_shared"] = ~is_comparable
        results["spans"][~is_comparable] = 0, 1

        # The order within a pair depends on the thresholds, and must not change the cache key.
        ordered = {
            index: sorted(pairs[index].tolist(), key=self._key) for index in np.flatnonzero(is_comparable).tolist()
        }
        pairs_by_key = {f"{self._key(a)} {self._key(b)} {may_be_cropped}": index for index, (a, b) in ordered.items()}
        if len(pairs_by_key) >= _ANNOUNCED_FROM:
            log.info(f"Checking {len(pairs_by_key):,} pairs of similar clips for duplicates.")

        def compare_pair(index: int) -> Answer | None:
            """Returns whether and where two clips share footage, or None if one of them cannot be read."""
            footage, other = map(self._footage, ordered[index])
            if footage is None or other is None:
                return None
            overlap = find_overlap(footage, other, may_be_cropped=may_be_cropped)
            if overlap is None:
                return {"is_shared": have_same_motion(footage, other), "stretches": None, "details": None}
            details = [footage.detail_in(overlap[0]), other.detail_in(overlap[1])]
            return {"is_shared": True, "stretches": overlap, "details": details}

        for index, answer in self._known_overlaps.answer(pairs_by_key, compare_pair):
            results["is_shared"][index] = answer["is_shared"]
            if answer["stretches"]:
                step = 1 if ordered[index][0] == pairs[index, 0] else -1
                results["spans"][index] = answer["stretches"][::step]
                results["details"][index] = answer["details"][::step]
        return results

    def _store_sketch(self, text: str | None, num_frames: int) -> int:
        """Decodes a clip's thumbnails into the temporary file, and returns their offset, or -1 if `text` has none."""
        cells = sketch.parse(text, num_frames)
        if cells is None:
            return -1
        offset = self._sketches.tell()
        self._sketches.write(cells.tobytes())
        return offset

    def _row(self, clip: int) -> IndexRow:
        return self._rows.slice(self._facts["row"][clip], 1).to_pylist()[0]

    def _key(self, clip: int) -> str:
        """Returns a clip's cache key: its ID and the size of its stored frames. New labels do not change it."""
        row = self._row(clip)
        return f"{row['clip_id']}:{sum(part['size'] for part in row['parts'] if part['name'] != 'json')}"

    def _read(self, clip: int) -> AnnotatedClip | None:
        try:
            return shards.read_clip(self._folder, self._row(clip), ["rgb"])
        except InputError as error:
            self.errors[clip] = error
            return None

    def _make_sketch(self, clip: int) -> Answer | None:
        stored = self._read(clip)
        return None if stored is None else sketch.columns(stored)

    def _read_footage(self, clip: int) -> Footage | None:
        stored = self._read(clip)
        return None if stored is None else Footage.from_frames(stored.rgb, stored.fps)


def _video_parts(parts: pa.ListArray) -> pa.ListArray:
    """Reduces each clip's list of stored files to its metadata and its RGB frames."""
    flat = parts.flatten()
    is_needed = pc.match_substring_regex(flat.field("name"), r"^(json|rgb)(\.|$)")  # pyright: ignore[reportAttributeAccessIssue]
    counts = np.bincount(parts.value_parent_indices().filter(is_needed).to_numpy(), minlength=len(parts))
    return pa.ListArray.from_arrays(pa.array(np.r_[0, counts.cumsum()], pa.int32()), flat.filter(is_needed))

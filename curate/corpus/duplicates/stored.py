"""Holds the fingerprints of the clips that are searched for common footage, and reads and compares their frames."""

import logging
import tempfile
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Bool, Int64

from ....shared import shards
from ....shared.clip import AnnotatedClip
from ....shared.config import digest
from ....shared.errors import InputError
from ....shared.process import limits, system
from ....shared.process.terminal import number
from ....shared.shards import sketch
from ....shared.shards.duplicate_search_cache import Answer, DuplicateSearchCache
from ....shared.shards.fingerprints import FINGERPRINTS
from ....shared.shards.row_types import IndexRow
from ..sorted_rows import Hashes, hash_texts
from .evidence import Evidence, SketchPair
from .proposals import Pairs, list_takes
from .same_footage import Footage, find_overlap, have_same_motion, is_edited_copy
from .views import UNEDITED, View

log = logging.getLogger(__name__)

COLUMNS = (*FINGERPRINTS.names, "source", "shard", "parts", "source_pixels")
"""The columns of the index that `StoredClips.add` reads."""
_CACHED_CLIPS = 64
"""The least number of clips whose downscaled frames stay in memory, about 1 MB each."""
_ANNOUNCED_FROM = 100
"""The number of clips or pairs from which a message explains what takes the time."""
_FACTS = np.dtype(
    [
        ("row", np.int32),  # among the clips that have frames, or -1
        ("folder", np.int16),  # the number of the folder with its frames
        ("frames", np.int32),
        ("pixels", np.int32),  # of a frame of its source, or -1
        ("sketch", np.int64),  # the offset in the temporary file, or -1
        ("sketch_size", np.int32),
        ("video", np.uint64),
        ("first", np.int32),  # frame numbers in the video
        ("last", np.int32),
        ("fps", np.float32),
        ("phash", np.uint64),
        ("has_phash", bool),
    ]
)
"""What is known of each clip."""
_LAST_FRAME = np.iinfo(np.int32).max
COMPARISON = np.dtype([("is_shared", bool), ("spans", np.float64, (2, 2)), ("details", np.float64, (2, 3))])
"""The result for a pair of clips: whether they share footage, the shared span of each, and its sharpness there.

A span is a start and an end, as fractions of the clip. Both are 0 unless the other clip shows it unedited.
"""


class StoredClips:
    """The clips of a search for common footage. Suspected copies are verified on their frames in the shards.

    Clips are numbered in the order of `add`. Call `finish` after the last `add`, and `close` to delete the temporary
    file that holds their thumbnails.
    """

    def __init__(self, cache_folder: str, *, may_write: bool) -> None:
        """Prepares to compare clips. Results that this dataset folder caches are reused; `may_write` adds more."""
        self._sketches = tempfile.TemporaryFile(prefix="worldreel-curate-")  # noqa: SIM115
        self._known_sketches = DuplicateSearchCache(cache_folder, "sketches-2", may_write=may_write)
        self._known_overlaps = DuplicateSearchCache(cache_folder, "overlaps-5", may_write=may_write)
        self._known_edits = DuplicateSearchCache(cache_folder, "edits-2", may_write=may_write)
        self._folder_numbers: dict[str, int] = {}
        self._added_ids: list[pa.Array] = []
        self._added_rows: list[pa.Table] = []
        self._added_facts: list[np.ndarray] = []
        self._num_with_frames = 0
        self._footage = lru_cache(_CACHED_CLIPS + 2 * limits.num_cores())(self._read_footage)
        self._errors: dict[int, InputError] = {}
        """Why each clip that was needed could not be read."""

    def __len__(self) -> int:
        return len(self._facts)

    def close(self) -> None:
        self._sketches.close()

    def add(self, table: pa.Table, dataset_folder: str | None) -> None:
        """Registers index rows of a dataset folder, which need the `COLUMNS`, or fingerprints without a folder."""
        facts = np.full(len(table), -1, _FACTS)
        facts["frames"] = table["num_frames"].fill_null(0).to_numpy()
        facts["first"] = table["first_frame"].fill_null(0).to_numpy()
        facts["last"] = table["last_frame"].fill_null(_LAST_FRAME).to_numpy()
        facts["fps"] = table["fps"].to_numpy()
        facts["phash"] = table["phash"].fill_null(0).to_numpy()
        facts["has_phash"] = table["phash"].is_valid().to_numpy()
        fallback = table["clip_id" if dataset_folder is None else "source"]
        facts["video"] = hash_texts(pc.coalesce(table["source_sha256"], fallback))  # pyright: ignore[reportAttributeAccessIssue]
        for clip in np.flatnonzero(table["sketch"].is_valid().to_numpy() & (facts["fps"] > 0)).tolist():
            self._store_sketch(facts[clip], table["sketch"][clip].as_py())

        if dataset_folder is not None:
            parts = _video_parts(table["parts"].combine_chunks())
            with_frames = np.flatnonzero(parts.value_lengths().to_numpy() > 1)
            facts["row"][with_frames] = self._num_with_frames + np.arange(len(with_frames))
            facts["folder"] = self._folder_numbers.setdefault(dataset_folder, len(self._folder_numbers))
            facts["pixels"] = table["source_pixels"].fill_null(-1).to_numpy()
            self._num_with_frames += len(with_frames)
            self._added_rows.append(table.select(["clip_id", "shard"]).append_column("parts", parts).take(with_frames))

        self._added_facts.append(facts)
        self._added_ids += table["clip_id"].chunks

    def finish(self) -> None:
        """Makes the clips ready for a search. Call it once, after the last `add`."""
        self._folders = [shards.folder_of(dataset_folder) for dataset_folder in self._folder_numbers]
        self._ids = pa.chunked_array(self._added_ids, pa.string())
        self._rows = pa.concat_tables(self._added_rows or [pa.table({})])
        self._facts = np.concatenate(self._added_facts)
        self._added_facts.clear()
        self._sketches.flush()

    def add_missing_sketches(self, wanted: Bool[np.ndarray, " N"]) -> None:
        """Computes and caches the sketches of the `wanted` clips that earlier releases stored without one."""
        is_lacking = ~self.has_sketch
        is_old = self._facts["sketch_size"] == self._facts["frames"] * sketch.CELLS
        if (wanted & self.has_frames & is_old).any():
            takes = list_takes(np.flatnonzero(wanted & self.has_sketch), self.sketch_of, self.fps, self.video)
            is_lacking[takes] = is_old[takes]
        lacking = np.flatnonzero(wanted & self.has_frames & is_lacking).tolist()
        lacking = [clip for clip in lacking if clip not in self._errors]
        if len(lacking) >= _ANNOUNCED_FROM:
            log.info(f"Decoding {len(lacking):,} clips to search for duplicates. Later runs reuse the result.")
        clips_by_key = {self._key(clip): clip for clip in lacking}
        for clip, columns in self._known_sketches.answer(clips_by_key, self._make_sketch):
            self._store_sketch(self._facts[clip], columns["sketch"])
            self._facts["pixels"][clip] = columns["source_pixels"]
        self._sketches.flush()

    def warn_of_unreadable_clips(self) -> None:
        if self._errors:
            log.warning(
                f"Could not check {number(len(self._errors), 'unreadable clip')} for duplicates, so duplicates may "
                f"remain. The first error was: {self._errors[min(self._errors)]}"
            )

    def ids_of(self, clips: Int64[np.ndarray, " M"]) -> list[str]:
        return self._ids.take(clips).to_pylist()

    @property
    def video(self) -> Hashes:
        """Identifies each clip's video by its content, or by its path if it has no hash."""
        return self._facts["video"]

    @property
    def fps(self) -> np.ndarray:
        return self._facts["fps"]

    @property
    def phash(self) -> Hashes:
        return self._facts["phash"]

    @property
    def has_phash(self) -> np.ndarray:
        return self._facts["has_phash"]

    @property
    def has_frames(self) -> np.ndarray:
        return self._facts["row"] >= 0

    @property
    def has_sketch(self) -> np.ndarray:
        return self._facts["sketch"] >= 0

    @property
    def source_pixels(self) -> np.ndarray:
        return self._facts["pixels"]

    def place_on_timeline(self) -> tuple[Int64[np.ndarray, " N"], Int64[np.ndarray, " N"]]:
        """Returns the numbers of each clip's first and last frame, as if all videos followed one another."""
        start = np.unique(self.video, return_inverse=True)[1].astype(np.int64) * (_LAST_FRAME + 1)
        return start + self._facts["first"], start + self._facts["last"]

    def sketch_of(self, clip: int) -> sketch.Sketch:
        facts = self._facts[clip]
        content = system.read_at(self._sketches.fileno(), int(facts["sketch_size"]), int(facts["sketch"]))
        return sketch.from_bytes(content, int(facts["frames"]))

    def weigh(self, clip: int, copy: int, view: View = UNEDITED) -> Evidence:
        """Returns what the sketches of two clips say about whether `copy` shows this view of `clip`."""
        if (self._facts["sketch"][[clip, copy]] < 0).any():
            return Evidence.NONE
        fps, copy_fps = self.fps[[clip, copy]].tolist()
        return SketchPair(self.sketch_of(clip), fps, self.sketch_of(copy), copy_fps, view).weigh()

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

    def compare_edited(
        self, pairs: Pairs, transforms: Sequence[np.ndarray], without_frames: Bool[np.ndarray, " P"]
    ) -> Bool[np.ndarray, " P"]:
        """Checks which pairs of clips show any common footage, however edited, and caches the results.

        `transforms` has a guess for each pair of how its second clip was cropped from the first; see `is_edited_copy`.
        `without_frames` has the results for the pairs whose frames are not stored or cannot be read.
        """
        comparable = np.flatnonzero(self.has_frames[pairs].all(axis=1)).tolist()
        keys = {index: " ".join(map(self._key, pairs[index].tolist())) for index in comparable}
        pairs_by_key = {f"{key} {digest(transforms[index].tolist())}": index for index, key in keys.items()}
        if len(pairs_by_key) >= _ANNOUNCED_FROM:
            log.info(f"Checking {len(pairs_by_key):,} clips for held-out, dropped or removed footage.")

        def compare_pair(index: int) -> Answer | None:
            footage, copy = map(self._footage, pairs[index].tolist())
            if footage is None or copy is None:
                return None
            return {"is_shared": is_edited_copy(footage, copy, transforms[index])}

        is_shared = without_frames.copy()
        for index, answer in self._known_edits.answer(pairs_by_key, compare_pair):
            is_shared[index] = answer["is_shared"]
        return is_shared

    def _store_sketch(self, facts: np.void, text: str | None) -> None:
        """Writes a clip's sketch to the temporary file, and notes its place in the clip's `facts`."""
        if content := sketch.to_bytes(text, int(facts["frames"])):
            facts["sketch"], facts["sketch_size"] = self._sketches.tell(), len(content)
            self._sketches.write(content)

    def _row(self, clip: int) -> IndexRow:
        return self._rows.slice(self._facts["row"][clip], 1).to_pylist()[0]

    def _key(self, clip: int) -> str:
        """Returns a clip's cache key: its ID and the size of its stored frames. New labels do not change it."""
        row = self._row(clip)
        return f"{row['clip_id']}:{sum(part['size'] for part in row['parts'] if part['name'] != 'json')}"

    def _read(self, clip: int) -> AnnotatedClip | None:
        try:
            return shards.read_clip(self._folders[self._facts["folder"][clip]], self._row(clip), ["rgb"])
        except InputError as error:
            self._errors[clip] = error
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

"""Holds the fingerprints of the clips that are searched for common footage, and reads and compares their frames."""

import logging
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Bool, Int64

from ....shared.clip import AnnotatedClip
from ....shared.files import explain_scratch_errors
from ....shared.process import system
from ....shared.process.terminal import number
from ....shared.shards import removal_searches, sketch
from ....shared.shards.duplicate_search_cache import Answer
from ....shared.shards.stored_frames import Computation, MapBatches, StoredFrames
from ..sorted_rows import Hashes, hash_texts
from .evidence import Evidence, SketchPair, has_fixed_camera
from .proposals import NUM_LOOK_ALIKES, PLACE, Pairs, SketchIndex
from .same_footage import Footage, find_overlap, have_same_motion, is_edited_copy
from .views import UNEDITED, View

log = logging.getLogger(__name__)

_FACTS = np.dtype(
    [
        ("row", np.int32),  # among the clips that have frames, or -1
        ("content", np.uint64),  # a hash of its video's content and its frame range, or else of its ID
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
        ("has_fixed_camera", bool),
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
    file that holds their sketches.
    """

    def __init__(self, *dataset_folders: str, may_write: bool, map_batches: MapBatches | None = None) -> None:
        """Prepares to compare clips, and to reuse what these folders have cached or recorded. See `StoredFrames`."""
        self._dataset_folders = dataset_folders
        self._frames = StoredFrames(dataset_folders, may_write=may_write, map_batches=map_batches)
        self._sketches = tempfile.TemporaryFile(prefix="worldreel-curate-")  # noqa: SIM115
        self._added_ids: list[pa.Array] = []
        self._added_facts = [np.zeros(0, _FACTS)]
        self.groups: np.ndarray | None = None
        """If it is set, two clips with the same value are not compared, and count as different footage."""

    def __len__(self) -> int:
        return len(self._facts)

    def close(self) -> None:
        with suppress(OSError):  # it would repeat a write that has failed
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
        place = [table[name].cast(pa.string()) for name in ("source_sha256", "first_frame", "last_frame")]
        facts["content"] = hash_texts(pc.coalesce(pc.binary_join_element_wise(*place, " "), table["clip_id"]))  # pyright: ignore[reportAttributeAccessIssue]
        for clip in np.flatnonzero(table["sketch"].is_valid().to_numpy() & (facts["fps"] > 0)).tolist():
            self._store_sketch(facts, clip, table["sketch"][clip].as_py())

        if dataset_folder is not None:
            facts["row"] = self._frames.add(table, dataset_folder)
            facts["pixels"] = table["source_pixels"].fill_null(-1).to_numpy()

        self._added_facts.append(facts)
        self._added_ids += table["clip_id"].chunks

    def finish(self) -> None:
        """Makes the clips ready for a search. Call it once, after the last `add`."""
        self._ids = pa.chunked_array(self._added_ids, pa.string())
        self._facts = np.concatenate(self._added_facts)
        self._added_facts.clear()

    def add_missing_sketches(self, wanted: Bool[np.ndarray, " N"]) -> None:
        """Computes and caches the sketches of the `wanted` clips that earlier releases stored without one.

        A clip that has thumbnails is decoded for its motion signature only if it is one of several takes.
        """
        is_lacking = ~self.has_sketch
        has_only_thumbnails = self._facts["sketch_size"] == self._facts["frames"] * sketch.CELLS
        if len(old := np.flatnonzero(wanted & self.has_frames & has_only_thumbnails)):
            places = SketchIndex(PLACE, np.flatnonzero(wanted & self.has_sketch), self)
            for clip in old.tolist():
                others = [other.clip for other in places.find_look_alikes(clip, NUM_LOOK_ALIKES)]
                is_lacking[clip] = (self.video[others] != self.video[clip]).any()

        lacking = np.flatnonzero(wanted & self.is_readable & is_lacking)
        rows = self._facts["row"][lacking, None].tolist()
        for position, columns in self._frames.compute(_SKETCHES, rows, [()] * len(rows)):
            clip = int(lacking[position])
            self._store_sketch(self._facts, clip, columns["sketch"])
            self._facts["pixels"][clip] = columns["source_pixels"]

    def describe_unreadable_clips(self) -> str:
        """Returns a warning about the clips that were needed but could not be read, or "" if there are none."""
        if not (errors := self._frames.errors):
            return ""
        return (
            f"Could not check {number(len(errors), 'unreadable clip')} for duplicates, so duplicates may "
            f"remain. The first error was: {errors[min(errors)]}"
        )

    def warn_of_unreadable_clips(self) -> None:
        if warning := self.describe_unreadable_clips():
            log.warning(warning)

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
    def is_readable(self) -> np.ndarray:
        """Marks the clips that have frames, unless reading them has failed."""
        return self.has_frames & ~np.isin(self._facts["row"], list(self._frames.errors))

    @property
    def content(self) -> Hashes:
        return self._facts["content"]

    @property
    def has_sketch(self) -> np.ndarray:
        return self._facts["sketch"] >= 0

    @property
    def has_fixed_camera(self) -> np.ndarray:
        return self._facts["has_fixed_camera"]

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
        is_open = ~self.is_ruled_out(pairs)
        is_comparable = self.has_frames[pairs].all(axis=1)
        results = np.zeros(len(pairs), COMPARISON)
        results["is_shared"] = is_open & ~is_comparable
        results["spans"][results["is_shared"]] = 0, 1

        # The order within a pair depends on the thresholds, and must not change the cache key.
        compared = np.flatnonzero(is_open & is_comparable)
        rows = self._facts["row"][pairs[compared]].tolist()
        ordered = [sorted(pair, key=self._frames.key) for pair in rows]
        for position, answer in self._frames.compute(_OVERLAPS, ordered, [(may_be_cropped,)] * len(rows)):
            index = compared[position]
            results["is_shared"][index] = answer["is_shared"]
            if answer["stretches"]:
                step = 1 if ordered[position] == rows[position] else -1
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
        is_open = ~self.is_ruled_out(pairs)
        is_shared = without_frames & is_open
        compared = np.flatnonzero(is_open & self.has_frames[pairs].all(axis=1)).tolist()
        rows = self._facts["row"][pairs[compared]].tolist()
        for position, answer in self._frames.compute(_EDITS, rows, [(transforms[index],) for index in compared]):
            is_shared[compared[position]] = answer["is_shared"]
        return is_shared

    def is_ruled_out(self, pairs: Pairs) -> Bool[np.ndarray, " P"]:
        """Marks the pairs within one group, and those that `remove` told apart while both clips had frames."""
        groups = pairs if self.groups is None else self.groups[pairs]
        is_ruled_out = groups[:, 0] == groups[:, 1]
        for clips, originals in (pairs.T, pairs.T[::-1]):
            gone = np.flatnonzero(~self.has_frames[originals])
            original_ids = self.ids_of(originals[gone].astype(np.int64))
            for index, content, original_id in zip(gone, self.content[clips[gone]].tolist(), original_ids):
                is_ruled_out[index] |= self._findings.rules_out(np.uint64(content), original_id)
        return is_ruled_out

    @cached_property
    def recorded_copies(self) -> Pairs:
        """The pairs of a clip and a removed clip of which `remove` has found it to be a copy."""
        gone = np.flatnonzero(~self.has_frames)
        return self._findings.find_copies(self.content, dict(zip(gone.tolist(), self.ids_of(gone))))

    @cached_property
    def _findings(self) -> removal_searches.Findings:
        return removal_searches.Findings(self._dataset_folders)

    def _store_sketch(self, all_facts: np.ndarray, clip: int, text: str | None) -> None:
        """Writes a clip's sketch to the temporary file, and notes its place in the clip's row of `all_facts`."""
        facts = all_facts[clip]
        if not (content := sketch.to_bytes(text, int(facts["frames"]))):
            return
        facts["sketch"], facts["sketch_size"] = self._sketches.tell(), len(content)
        facts["has_fixed_camera"] = has_fixed_camera(sketch.from_bytes(content, int(facts["frames"])))
        with explain_scratch_errors():
            self._sketches.write(content)
            self._sketches.flush()


def _downscale(clip: AnnotatedClip) -> Footage:
    return Footage.from_frames(clip.rgb, clip.fps)


def _compare(footage: Footage, other: Footage, may_be_cropped: bool) -> Answer:
    """Returns whether and where two clips share footage."""
    overlap = find_overlap(footage, other, may_be_cropped=may_be_cropped)
    if overlap is None:
        return {"is_shared": have_same_motion(footage, other), "stretches": None, "details": None}
    details = [footage.detail_in(overlap[0]), other.detail_in(overlap[1])]
    return {"is_shared": True, "stretches": overlap, "details": details}


def _compare_edited(footage: Footage, copy: Footage, transform: np.ndarray) -> Answer:
    return {"is_shared": is_edited_copy(footage, copy, transform)}


_SKETCHES = Computation("sketches-2", "Decoding clips to search for duplicates", sketch.columns, dict)
_OVERLAPS = Computation("overlaps-5", "Comparing similar clips", _downscale, _compare)
_EDITS = Computation(
    "edits-2", "Comparing clips with held-out, dropped or removed footage", _downscale, _compare_edited
)

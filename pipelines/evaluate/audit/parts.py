"""Divides the clips of a dataset folder, or the scenes of a dataset, into the parts that are audited together."""

import hashlib
import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NoReturn

import numpy as np
import pyarrow as pa

from ....annotate.datasets.dataset import Dataset, Scene
from ....annotate.datasets.importing import clips
from ....annotate.ingest.cut import Cut, Span, clip_id
from ....curate.corpus.sorted_rows import hash_texts
from ....shared import files, shards
from ....shared.clip import AnnotatedClip
from ....shared.config import digest
from ....shared.errors import InputError
from ....shared.shards import current
from ....shared.shards.row_types import IndexRow
from ....shared.shards.scores import with_index_scores
from ... import sources
from ...common.clip_filter import ClipFilter
from ...export.origin import SourceDataset
from ...export.report import show_filtered
from ...export.request import NoClipPasses
from ...sources import datasets, lists

VERSION = 12
"""The version of the audit. Raise it when verdicts or repairs change, so that finished parts are audited again."""
CLIPS_PER_PART = 32
SCENE_CLIP_FRAMES = 33
"""A scene is audited in clips of up to this many frames. They overlap, so that no pair of neighbors is missed."""
_GAP = 1.5
"""A step between frame numbers is a gap if it is this many times as long as the median step."""
_INDEX_ONLY = (
    "dataset",
    "annotator_licences",
    "source_sha256",
    "recording",
    "unused",
    "phash",
    "sketch",
    "source_pixels",
    "work_key",
)
"""The index columns that cannot be computed from a stored clip, apart from its split."""

Reader = tuple[str, dict[str, Any], Callable[[], AnnotatedClip]]
"""The name of a clip, columns of its index row that the clip itself does not hold, and the function that reads it."""


@dataclass(frozen=True, kw_only=True)
class AuditPart:
    """The clips that one worker task checks for label errors: a scene of a dataset, or some clips of one tar shard.

    `fingerprint` is a hash of the inputs. A later run reuses the saved results if it is unchanged.
    """

    source: str
    place: str
    """The URI of a dataset's scene, or the name of a tar of a dataset folder."""
    splits: Mapping[str, str | None] = field(default_factory=dict)
    """The IDs of the tar's clips that belong to the part, each with its split."""
    position: str = ""
    """The part's place in a dataset folder. It keeps the results in order, so that a video's clips stay neighbors."""
    unreadable: Sequence[str] = ()
    """The names of the clips of a dataset folder that are known to be damaged."""
    fingerprint: str

    @property
    def name(self) -> str:
        return f"audit-{self.position}{self.fingerprint[:16]}"

    @property
    def key(self) -> str:
        return f"shards/{self.name}"

    @property
    def size(self) -> int:
        """The number of clips, or 1 for a scene."""
        return len(self.splits) or 1

    def with_unreadable(self, names: Sequence[str]) -> "AuditPart":
        """Notes damaged clips in the fingerprint, so that they are audited again once their tar is restored."""
        return replace(self, unreadable=[*self.unreadable, *names], fingerprint=digest([self.fingerprint, names]))

    def readers(self) -> Iterator[Reader]:
        """Yields, for each clip of this group, its name, extra metadata columns, and a function that loads the clip."""
        if (parsed_source := sources.parse_dataset(self.source)) is not None:
            yield from _make_scene_readers(parsed_source[0], self.place)
            return

        folder = shards.folder_of(self.source)
        for row in shards.read_stored_index(files.join(folder, self.place)).to_pylist():
            if row["clip_id"] in self.splits:
                columns = {name: row[name] for name in _INDEX_ONLY} | {"split": self.splits[row["clip_id"]]}
                yield f"{row['shard']}/{row['clip_id']}", columns, partial(_read_clip, folder, row)


def _read_clip(folder: str, row: IndexRow) -> AnnotatedClip:
    return with_index_scores(shards.read_clip(folder, row), row)


def divide_into_parts(source: str, sample: int | None, *, for_repair: bool = False) -> tuple[list[AuditPart], str]:
    """Divides a dataset into groups of clips, so that workers can check their labels for errors in parallel.

    With `sample`, only that many clips or scenes are included. Returns the groups, and a phrase for the report such as
    "every frame of all 20 clips". Raises InputError if `source` has no labels.
    """
    if (parsed_source := sources.parse_dataset(source)) is not None:
        if not isinstance(datasets.DATASETS[parsed_source[0]], Dataset):
            raise InputError(
                f"{source}: {parsed_source[0]} has no ground truth. Annotate it, then audit the dataset folder."
            )
        names = [entry.uri for entry in sources.entries(source)]
        noun = "scenes"
        # The labels of a scene may lie anywhere in the dataset.
        stamp = lists.stamp_tree(root) if (root := sources.place(source)) else ""
        uris = (names[index] for index in _sample_indices(names, sample))
        parts = [
            AuditPart(source=source, place=uri, fingerprint=digest([VERSION, parsed_source[0], uri, stamp]))
            for uri in uris
        ]
    else:
        rows = _list_clips_to_repair(source) if for_repair else list(_list_clips(source))
        names = [clip for _, clip, _ in rows]
        noun = "clips"
        parts = list(_group_clips_by_shard(source, [rows[index] for index in _sample_indices(names, sample)]))
    if not parts:
        raise InputError(f"{source}: holds no labels to audit")

    is_sample = sample is not None and sample < len(names)
    amount = f"a sample of {sample:,} of the" if is_sample else "all"
    return parts, f"every frame of {amount} {len(names):,} {noun}"


def _sample_indices(names: Sequence[str], sample: int | None) -> list[int]:
    """Returns the sorted indices of `sample` names. They are chosen by hash, and so are always the same."""
    return sorted(np.argsort(hash_texts(pa.array(names, pa.string())))[:sample].tolist()) if names else []


def _list_clips(source: str) -> Iterator[tuple[str, str, str | None]]:
    """Yields the tar name, the ID and the stored split of each labeled clip."""
    for table in shards.iter_index(source, ["shard", "clip_id", "status", "split"]):
        for row in table.to_pylist():
            if row["status"] == "annotated":
                yield row["shard"], row["clip_id"], row["split"]


def _list_clips_to_repair(source: str) -> list[tuple[str, str, str | None]]:
    """Works like `_list_clips`, but with the splits of `curate`, and without the clips that it does not allow.

    Clips whose labels failed a check are included, because those are the ones that need a repair.
    """
    dataset = SourceDataset(source)
    left_out = Counter[str]()
    filters = ClipFilter.of(source, kept=False)
    filters.check_complete(source)
    rows = map(dataset.with_split, filters.rows(source, left_out))
    listed = [(row["shard"], row["clip_id"], row["split"]) for row in rows]
    if left_out and not listed:
        raise NoClipPasses.of(source, "repaired", left_out)
    show_filtered(left_out)
    return listed


def _group_clips_by_shard(source: str, rows: Sequence[tuple[str, str, str | None]]) -> Iterator[AuditPart]:
    """Groups the clips of `_list_clips` into work units of at most `CLIPS_PER_PART` clips from one tar."""
    indexes = current.list_current(shards.folder_of(source))
    for tar, group in itertools.groupby(rows, key=lambda row: row[0]):
        clips_in_tar = [(clip, split) for _, clip, split in group]
        # An index holds its tar's checksum and all corrections, so its hash changes whenever the labels do.
        index_hash = hashlib.sha256(files.read_bytes(indexes[tar.removesuffix(".tar")].index)).hexdigest()
        for first in range(0, len(clips_in_tar), CLIPS_PER_PART):
            splits = dict(clips_in_tar[first : first + CLIPS_PER_PART])
            yield AuditPart(
                source=source,
                place=tar,
                splits=splits,
                position=f"{tar.partition('.')[0]}-{first:05d}-",
                fingerprint=digest([VERSION, index_hash, splits]),
            )


def _make_scene_readers(kind: str, uri: str) -> list[Reader]:
    """Splits a scene of a ground-truth dataset into overlapping clips, so that their labels can be checked for errors.

    Returns (name, metadata, load function) for each clip. No clip spans a shot cut or a gap in the frame numbers. A
    scene that cannot be opened gives a single entry, whose load function raises the error.
    """
    dataset = datasets.DATASETS[kind]
    assert isinstance(dataset, Dataset)
    try:
        scene = dataset.open(uri)
    except ValueError as error:
        return [(uri, {}, partial(_fail, error))]

    readers: list[Reader] = []
    for shot in scene.facts.shots:
        steps = np.diff(shot)
        gapless_ranges = np.split(shot, np.flatnonzero(steps > _GAP * np.median(steps)) + 1) if len(steps) else [shot]
        for frame_range in gapless_ranges:
            last = max(len(frame_range) - SCENE_CLIP_FRAMES, 0)
            for first in (*range(0, last, SCENE_CLIP_FRAMES - 1), last):
                frames = frame_range[first : first + SCENE_CLIP_FRAMES]
                columns = {"dataset": kind, "unused": scene.facts.unused}
                readers.append((f"{uri}#{frames[0]}", columns, partial(_load_scene_clip, scene, frames, kind)))
    return readers


def _fail(error: ValueError) -> NoReturn:
    raise error


def _load_scene_clip(scene: Scene, frames: np.ndarray, kind: str) -> AnnotatedClip:
    """Loads some frames of a dataset's scene as a labeled clip. Large frames are reduced to the default clip size."""
    if len(frames) == 1:
        raise InputError(f"{scene.facts.uri}: frame {frames[0]} has no neighboring frame to compare it with")

    facts = scene.facts
    cut = Cut()
    if facts.height * facts.width <= cut.height * cut.width:  # enlarged frames would only look blurred
        cut = cut.changed(height=facts.height, width=facts.width)
    video = clips.as_video(facts, cut.fps)
    span = Span(id=clip_id(video, frames.tolist(), video.fps, cut), video=video, frames=frames, fps=video.fps)
    return clips.load(scene, span, cut, kind)

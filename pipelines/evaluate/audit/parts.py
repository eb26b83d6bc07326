"""Divides the clips of a dataset folder, or the scenes of a dataset, into the parts that are audited together."""

import hashlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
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
from ... import sources
from ...sources import datasets, lists
from ..ground_truth.sources import annotated_rows

VERSION = 8
"""The version of the audit. Raise it when verdicts change, so that finished parts are audited again."""
CLIPS_PER_PART = 32
SCENE_CLIP_FRAMES = 33
"""A scene is audited in clips of this many adjacent frames. They overlap, so that every step lies in one."""
_GAP = 1.5
"""A step between frame numbers is a gap if it is this many times as long as the median step."""

Reader = tuple[str, dict[str, Any], Callable[[], AnnotatedClip]]
"""The name of a clip, columns of its index row that the clip itself does not hold, and the function that reads it."""


@dataclass(frozen=True, kw_only=True)
class Part:
    """The clips of one shard of the report."""

    source: str
    place: str
    """The URI of a dataset's scene, or the name of a tar of a dataset folder."""
    clip_ids: Sequence[str] = ()
    fingerprint: str

    @property
    def name(self) -> str:
        return f"audit-{self.fingerprint[:16]}"

    @property
    def key(self) -> str:
        return f"shards/{self.name}"

    @property
    def size(self) -> int:
        """The number of clips, or 1 for a scene."""
        return len(self.clip_ids) or 1

    def readers(self) -> Iterator[Reader]:
        if (named := sources.parse_dataset(self.source)) is not None:
            yield from _scene_readers(named[0], self.place)
            return
        folder = shards.folder_of(self.source)
        for row in shards.read_index(files.join(folder, self.place)).to_pylist():
            if row["clip_id"] in self.clip_ids:
                columns = {name: row[name] for name in ("dataset", "annotator_licences")}
                yield f"{row['shard']}/{row['clip_id']}", columns, partial(shards.read_clip, folder, row)


def divide(source: str, sample: int | None) -> tuple[list[Part], str]:
    """The parts to audit, and a phrase for how much of SOURCE they cover. Raises InputError if SOURCE has no labels."""
    if (named := sources.parse_dataset(source)) is not None:
        if not isinstance(datasets.DATASETS[named[0]], Dataset):
            raise InputError(f"{source}: {named[0]} has no ground truth. Annotate it, then audit the dataset folder.")
        names = [entry.uri for entry in sources.entries(source)]
        noun = "scenes"
        # The labels of a scene may lie anywhere in the dataset.
        stamp = lists.stamp_tree(root) if (root := sources.place(source)) else ""
        found = (names[index] for index in _choose(names, sample))
        parts = [Part(source=source, place=uri, fingerprint=digest([VERSION, named[0], uri, stamp])) for uri in found]
    else:
        rows = [(row["shard"], row["clip_id"]) for row in annotated_rows(source)]
        names = [clip for _, clip in rows]
        noun = "clips"
        parts = list(_parts_of_folder(source, [rows[index] for index in _choose(names, sample)]))
    if not parts:
        raise InputError(f"{source}: holds no labels to audit")
    is_sample = sample is not None and sample < len(names)
    return parts, f"every frame of {f'a sample of {sample:,} of the' if is_sample else 'all'} {len(names):,} {noun}"


def _choose(names: Sequence[str], sample: int | None) -> list[int]:
    """The positions of the sample in order. It is chosen by hashes of the names, and so is always the same."""
    return sorted(np.argsort(hash_texts(pa.array(names, pa.string())))[:sample].tolist()) if names else []


def _parts_of_folder(source: str, rows: Sequence[tuple[str, str]]) -> Iterator[Part]:
    """The parts of a dataset folder. An index holds its tar's checksum and all corrections, so it fingerprints the labels."""
    indexes = current.list_current(shards.folder_of(source))
    for tar, group in itertools.groupby(rows, key=lambda row: row[0]):
        ids = [clip for _, clip in group]
        labels = hashlib.sha256(files.read_bytes(indexes[tar.removesuffix(".tar")].index)).hexdigest()
        for some in (ids[first : first + CLIPS_PER_PART] for first in range(0, len(ids), CLIPS_PER_PART)):
            yield Part(source=source, place=tar, clip_ids=some, fingerprint=digest([VERSION, labels, some]))


def _scene_readers(kind: str, uri: str) -> list[Reader]:
    """Clips that hold all frames of the scene. A scene that cannot be opened has one reader, which raises the reason."""
    dataset = datasets.DATASETS[kind]
    assert isinstance(dataset, Dataset)
    try:
        scene = dataset.open(uri)
    except ValueError as error:
        return [(uri, {}, partial(_fail, error))]
    readers: list[Reader] = []
    for shot in scene.facts.shots:
        steps = np.diff(shot)
        for frame_range in (
            np.split(shot, np.flatnonzero(steps > _GAP * np.median(steps)) + 1) if len(steps) else [shot]
        ):
            last = max(len(frame_range) - SCENE_CLIP_FRAMES, 0)
            for first in (*range(0, last, SCENE_CLIP_FRAMES - 1), last):
                frames = frame_range[first : first + SCENE_CLIP_FRAMES]
                columns = {"dataset": kind, "unused": scene.facts.unused}
                readers.append((f"{uri}#{frames[0]}", columns, partial(_load, scene, frames, kind)))
    return readers


def _fail(error: ValueError) -> NoReturn:
    raise error


def _load(scene: Scene, frames: np.ndarray, kind: str) -> AnnotatedClip:
    if len(frames) == 1:
        raise InputError(f"{scene.facts.uri}: frame {frames[0]} has no neighboring frame to compare it with")
    facts = scene.facts
    cut = Cut()
    if facts.height * facts.width <= cut.height * cut.width:  # enlarged frames would only look blurred
        cut = cut.changed(height=facts.height, width=facts.width)
    video = clips.as_video(facts, cut.fps)
    span = Span(id=clip_id(video, frames.tolist(), video.fps, cut), video=video, frames=frames, fps=video.fps)
    return clips.load(scene, span, cut, kind)

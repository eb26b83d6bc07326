"""A real sequence with its ground truth, and the clips of a dataset folder that belong to such sequences."""

import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ....shared import shards
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.shards.row_types import IndexRow
from .truth import GroundTruth


@dataclass(frozen=True, kw_only=True, eq=False)
class RealSequence:
    """One sequence: either a video, or images with their frame rate."""

    name: str
    video: Path | None = None
    images: Sequence[Path] = ()
    fps: float = 0.0
    ground_truth: Callable[[], GroundTruth] | None = None
    """Reads the ground truth; None if there is none."""


def match_rows(run: Path, sequences: Mapping[str, RealSequence]) -> tuple[list[tuple[str, IndexRow]], list[str]]:
    """The annotated clips of these sequences in order, each with its sequence's name, and a sentence for each omission.

    A clip belongs to the sequence whose video is its source, or else to the one that its source is named after.
    """
    by_video = {sequence.video.resolve(): name for name, sequence in sequences.items() if sequence.video}
    rows = []
    omitted = []
    seen = set()
    others = 0
    for row in itertools.chain.from_iterable(table.to_pylist() for table in shards.iter_index(run)):
        source = Path(row["source"])
        seen.add(name := by_video.get(source.resolve(), source.stem))
        if name not in sequences:
            others += 1
        elif row["status"] == "annotated":
            rows.append((name, row))
        else:
            omitted.append(f"Not annotated: {name}, {row['status']}: {row['reason']}")
    if seen.isdisjoint(sequences):
        raise InputError(
            f"{run}: has no clip of the ground-truth sequences, expected videos named like {next(iter(sequences))}"
        )
    omitted += [f"Not annotated: {name}" for name in sequences if name not in seen]
    if others:
        omitted.append(f"Clips of other videos, which are not scored: {others}")
    return sorted(rows, key=lambda entry: (entry[0], entry[1]["first_frame"])), omitted


def read_clips(
    run: Path,
    rows: Sequence[tuple[str, IndexRow]],
    sequences: Mapping[str, RealSequence],
    static: Collection[str] = (),
) -> Iterator[tuple[str, AnnotatedClip, GroundTruth | None]]:
    """Reads the clips of `match_rows` with their sequence's name and ground truth. One sequence at a time is in memory."""
    for name, group in itertools.groupby(rows, key=lambda entry: entry[0]):
        truth = read() if (read := sequences[name].ground_truth) else None
        for _, row in group:
            clip = shards.read_clip(shards.folder_of(run), row)
            if None in (clip.cameras, clip.depth, clip.motion):
                raise InputError(
                    f"{clip.source}: clip {clip.id} lacks a label, expected cameras, depth and dynamic masks"
                )
            if name in static:
                truth = replace(truth or GroundTruth(frames=()), static=True)
            yield name, clip, truth

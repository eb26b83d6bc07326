"""A real sequence with its ground truth, and the clips of a dataset folder that belong to such sequences."""

import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ....shared import shards
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.shards.row_types import IndexRow
from .frame_check import check_frames
from .truth import GroundTruth, match_name


@dataclass(frozen=True, kw_only=True, eq=False)
class RealSequence:
    """A real recording for benchmarks, stored as a video or as images, with a reader for its ground truth."""

    name: str
    video: Path | None = None
    images: Sequence[Path] = ()
    fps: float = 0.0
    ground_truth: Callable[[], GroundTruth] | None = None
    """Reads the ground truth; None if there is none."""


def match_rows(
    dataset_folder: Path, sequences: Mapping[str, RealSequence]
) -> tuple[list[tuple[str, IndexRow]], list[str]]:
    """Matches the annotated clips of a dataset folder to the benchmark sequences that they were cut from.

    A clip matches by the path of its source video, or else by that video's name. Returns sorted (sequence name, index
    row) pairs, and messages about what was left out. Raises InputError if nothing matches.
    """
    by_video = {sequence.video.resolve(): name for name, sequence in sequences.items() if sequence.video}
    rows = []
    omitted = []
    seen_names = set()
    num_unmatched = 0
    for row in itertools.chain.from_iterable(table.to_pylist() for table in shards.iter_index(dataset_folder)):
        source = Path(row["source"])
        name = by_video.get(source.resolve(), match_name(sequences, row["source"]))
        seen_names.add(name)
        if name not in sequences:
            num_unmatched += 1
        elif row["status"] == "annotated":
            rows.append((name, row))
        else:
            omitted.append(f"Not annotated: {name}, {row['status']}: {row['reason']}")

    if seen_names.isdisjoint(sequences):
        raise InputError(
            f"{dataset_folder}: has no clip of the ground-truth sequences, "
            f"expected videos named like {next(iter(sequences))}"
        )

    omitted += [f"Not annotated: {name}" for name in sequences if name not in seen_names]
    if num_unmatched:
        omitted.append(f"Clips of other videos, which are not scored: {num_unmatched}")
    return sorted(rows, key=lambda entry: (entry[0], entry[1]["first_frame"])), omitted


def read_clips(
    dataset_folder: Path,
    rows: Sequence[tuple[str, IndexRow]],
    sequences: Mapping[str, RealSequence],
    static: Collection[str] = (),
) -> Iterator[tuple[str, AnnotatedClip, GroundTruth | None]]:
    """Loads the annotated clips of benchmark sequences, and yields (sequence name, clip, ground truth) for each.

    Ground truth is loaded one sequence at a time. `static` names the sequences that have no moving objects. Raises
    InputError if a clip lacks cameras, depth or motion masks.
    """
    for name, group in itertools.groupby(rows, key=lambda entry: entry[0]):
        read_truth = sequences[name].ground_truth
        truth = read_truth() if read_truth else None
        for _, row in group:
            clip = shards.read_clip(shards.folder_of(dataset_folder), row)
            if None in (clip.cameras, clip.depth, clip.motion):
                raise InputError(
                    f"{clip.source}: clip {clip.id} lacks a label, expected cameras, depth and dynamic masks"
                )
            if truth is not None and truth.frames:
                check_frames(clip.source, [clip], truth, clip.frames.tolist())
            if name in static:
                truth = replace(truth or GroundTruth(frames=()), static=True)
            yield name, clip, truth and truth.for_source(clip.source)

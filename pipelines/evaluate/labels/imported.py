"""Keeps labels that were imported from a benchmark's ground truth from being reported as a result."""

import functools

import numpy as np

from ....shared import shards
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.origin import Origin
from ....shared.process import messages
from ....shared.process.terminal import number
from ..ground_truth import sources
from ..ground_truth.truth import GroundTruth, match_name

REMEDY = "Annotate only the folder of frames, such as Sintel's training/final, into a new dataset folder."

_SAME_POSITION = 0.05
"""Two positions are the same if they differ by less than this share of their distance from the origin. In a room, that
allows for some centimeters of interpolation in time, whereas an estimate has an unrelated origin and scale."""


def check(dataset_folder: str, readers: sources.Readers, *, refuse_truth: bool) -> None:
    """Warns of imported labels. With `refuse_truth`, raises InputError if they are the ground truth itself."""

    @functools.lru_cache(maxsize=1)
    def read_truth(source: str) -> GroundTruth:
        return readers[match_name(readers, source)][0]().for_source(source)

    num_imported = 0
    for row in sources.annotated_rows(dataset_folder):
        if match_name(readers, row["source"]) not in readers:
            continue
        clip = shards.read_clip(shards.folder_of(dataset_folder), row, ("cameras",))
        is_from_file = clip.origins.cameras is Origin.IMPORTED
        is_from_dataset = row["dataset"] != "video" and clip.has_given_cameras
        if not is_from_file and not is_from_dataset:
            continue

        if refuse_truth and (not is_from_file or _starts_at_true_position(clip, read_truth(clip.source))):
            raise InputError(
                f"{dataset_folder}: the labels of {clip.source} were imported from its ground truth, or aligned "
                f"with it, so their errors would mean nothing. {REMEDY}"
            )
        num_imported += 1

    if num_imported:
        messages.warning(
            f"The labels of {number(num_imported, 'clip')} were imported, "
            "so these figures do not show how well worldreel estimates labels."
        )


def _starts_at_true_position(clip: AnnotatedClip, truth: GroundTruth) -> bool:
    """Returns whether the pose file of an imported clip puts its first camera where the ground truth does."""
    pose = clip.provenance.get("import", {}).get("first_pose")
    true_pose = (truth.published_poses or truth.world_from_cam).get(int(clip.frames[0]))
    if pose is None or true_pose is None:
        return False
    distance = np.linalg.norm(np.array(pose)[:3, 3] - true_pose[:3, 3])
    return bool(distance < _SAME_POSITION * np.linalg.norm(true_pose[:3, 3]))

"""Notices a trajectory file that is read in the wrong convention. Its ATE can still be 0, which looks plausible."""

from collections.abc import Sequence

import numpy as np
import torch

from ....shared.errors import InputError
from ....shared.geometry import metrics
from ....shared.label_files import bonn
from ....shared.process import messages
from ..ground_truth.truth import GroundTruth, stack

_NUM_STEPS = 12
"""A path is divided into about this many steps, so that the motion in each exceeds the noise of the poses."""
_NOISE, _MAX_ERROR = 0.02, 0.5
"""As shares of the true motion: the error that means nothing, and the largest one with which a convention fits."""
_MIN_GAIN = 2.0
"""A convention is better if it divides the product of the errors in rotation and translation by this factor."""
_SIDES = (("predicted", "files.poses_convention"), ("true", "files.true_poses_convention"))
_BONN = "follow Bonn's markers, which fits far better. Name the file groundtruth.txt, in a folder rgbd_bonn_*"
_BONN_TWICE = "be converted twice from Bonn's markers to the camera. Rename the file to groundtruth_camera.txt"


def check_conventions(
    name: str, predicted: GroundTruth, truth: GroundTruth, frames: Sequence[int], stated: Sequence[str]
) -> None:
    """Raises InputError if the poses of a text file on either side fit the other side far better in another convention.

    `stated` holds the user's words for the predicted and the true file. A stated convention only gets a warning.
    """
    frames = sorted(frames)[:: max(len(frames) // _NUM_STEPS, 1)]
    paths = [stack(side.world_from_cam, frames) for side in (predicted, truth)]
    errors = _measure(*paths)

    conventions = (predicted.pose_convention, truth.pose_convention)
    readings = {}
    for side, assumed in enumerate(conventions):
        if assumed is None:
            continue
        for other in assumed.list_others():
            changes = " and ".join(assumed.describe_changes(other))
            advice = f"{changes}, which fits far better. Pass --set '{_SIDES[side][1]}={other}'"
            readings[side, advice] = assumed.reread(paths[side], other)
    if truth.pose_convention:
        readings[1, _BONN] = paths[1] @ bonn.MARKERS_FROM_CAMERA
        readings[1, _BONN_TWICE] = paths[1] @ np.linalg.inv(bonn.MARKERS_FROM_CAMERA)

    better = {}
    for (side, advice), reread in readings.items():
        new_errors = _measure(paths[0], reread) if side else _measure(reread, paths[1])
        if new_errors.min() < _MAX_ERROR and _MIN_GAIN * new_errors.prod() < errors.prod():
            better[side, advice] = np.log(new_errors).sum().round(1)  # of equals, the first is named
    if not better:
        return

    side, advice = min(better, key=better.__getitem__)
    kind, option = _SIDES[side]
    problem = f"{name}: the {kind} poses seem to {advice}"
    if not stated[side]:
        raise InputError(f"{problem}, or confirm the present reading with '{option}={conventions[side]}'.")
    messages.warning(f"{problem} if they do.")


def _measure(predicted: np.ndarray, true: np.ndarray) -> np.ndarray:
    """Returns the relative pose errors in rotation and in translation, as shares of the true motion in a step."""
    errors = metrics.cameras(torch.from_numpy(predicted).double(), torch.from_numpy(true).double(), scene_depth=0.0)
    motion = np.array([errors["rotation_deg"], errors["path"]]) / (len(true) - 1)
    return np.array([errors["rpe_rotation_deg"], errors["rpe_translation"]]) / np.maximum(motion, 1e-3) + _NOISE

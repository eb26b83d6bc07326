"""The calibration of the Bonn RGB-D Dynamic dataset, whose files otherwise look like those of TUM RGB-D."""

import re
from pathlib import PurePath

import numpy as np

from ..geometry import poses

INTRINSICS = (542.82, 542.58, 316.09, 238.26)
"""fx, fy, cx, cy of the color camera, with the corners of pixels at integers."""
MARKERS_FROM_CAMERA = poses.pose(poses.rotation(np.array([0.06336, -0.12875, 0.88664, -0.43963])), np.zeros(3))
"""The ground truth has the orientation of the motion capture's markers, which is 173 degrees from the camera's.

This is the product of the rotations T_ROS and T_m of the dataset's calibration. The positions stay as papers use them.
"""
_RECORDED_UNIX_SECONDS = (1_548_200_000, 1_548_400_000)


def is_ground_truth(uri: str, first_time: float) -> bool:
    """Tells whether a trajectory is Bonn's ground truth. In a renamed folder, the date of recording shows it."""
    path = PurePath(uri)
    start, end = _RECORDED_UNIX_SECONDS
    is_bonn = path.parent.name.startswith("rgbd_bonn") or start < float(first_time) < end
    return is_bonn and bool(re.fullmatch(r"groundtruth(_\d+)?\.txt", path.name))  # excerpts add their length

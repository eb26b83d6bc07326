"""Trajectories as TUM, KITTI and COLMAP write them, against poses that are known."""

from pathlib import Path

import numpy as np
import pytest

from worldreel.pipelines.evaluate.ground_truth import trajectories
from worldreel.shared.errors import InputError

POSES = np.array([np.eye(4), [[0, -1, 0, 1], [1, 0, 0, 2], [0, 0, 1, 3], [0, 0, 0, 1]]], np.float64)
"""world_from_cam: at rest, then turned by 90 degrees about z."""
HALF = 0.7071067811865476


@pytest.mark.parametrize(
    "text",
    [
        "# ground truth trajectory\n# timestamp tx ty tz qx qy qz qw\n1.5 "
        f"0 0 0 0 0 0 1\n1.6 1 2 3 0 0 {HALF} {HALF}\n",
        f"timestamp,tx,ty,tz,qx,qy,qz,qw\r\n1.5,0,0,0,0,0,0,1\r\n1.6,1,2,3,0,0,{HALF},{HALF}\r\n",
        "1 0 0 0 0 1 0 0 0 0 1 0\n0 -1 0 1  1 0 0 2  0 0 1 3 \n",
        "# Image list with two lines of data per image:\n#   IMAGE_ID, QW, QX, QY, QZ, TX, TY, TZ, CAMERA_ID, NAME\n"
        f"2 {HALF} 0 0 {-HALF} -2 1 -3 1 frame 10.png\n12.5 7.25 -1 3.5 4 12 "
        "9 9 9 8 8 8\n1 1 0 0 0 0 0 0 1 frame 9.png\n\n",
    ],
    ids=["tum", "tum as a table", "kitti", "colmap"],
)
def test_tum_kitti_and_colmap_trajectory_files_give_the_same_poses(tmp_path: Path, text: str) -> None:
    (tmp_path / "poses.txt").write_text(text)
    np.testing.assert_allclose(trajectories.read(str(tmp_path / "poses.txt")), POSES, atol=1e-12)


def test_a_trajectory_file_in_an_unknown_format_is_refused(tmp_path: Path) -> None:
    (tmp_path / "poses.txt").write_text("1 2 3\n")
    with pytest.raises(InputError, match="lines of 3 numbers, expected 8"):
        trajectories.read(str(tmp_path / "poses.txt"))

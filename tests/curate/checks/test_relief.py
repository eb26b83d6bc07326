"""Estimated travel is trusted only if no pan or zoom gives the same video."""

from dataclasses import replace

import cv2
import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from tests.support import scene
from tests.support.curation import judge
from worldreel.curate import measure
from worldreel.curate.checks.relief import MIN_RELIEF
from worldreel.shared.clip import AnnotatedClip, Cameras, Depth

HEIGHT, WIDTH, FOCAL = 48, 64, 64.0
FACING, GROUND = (0, 0, 1), (0, 0.8, 0.6)


def as_estimate(clip: AnnotatedClip, *, from_network: bool = False) -> AnnotatedClip:
    """Returns the clip as if stages had estimated its cameras and its depth, the latter with some noise."""
    noise = np.random.default_rng(0).normal(1, 0.005, clip.shape)
    depth = Depth(
        z=(clip.depth.z * noise).astype(np.float32),
        valid=clip.depth.valid,
        confidence=clip.depth.valid * np.float32(0.9),
        from_network=from_network,
        metric=False,
        source="estimate",
    )
    cameras = Cameras(
        world_from_cam=clip.cameras.world_from_cam, intrinsics=clip.cameras.intrinsics, metric=False, source="estimate"
    )
    return clip.with_(depth=depth, cameras=cameras, provenance={"cameras": {"labels": ["cameras"]}})


def before_plane(normal: tuple | np.ndarray, travel: tuple | np.ndarray, rotation: np.ndarray | None = None):
    """Returns true labels of two frames, between which the camera moves in front of a plane at distance 1."""
    poses = np.tile(np.eye(4), (2, 1, 1))
    poses[1, :3, :3] = np.eye(3) if rotation is None else rotation
    poses[1, :3, 3] = travel

    v, u = np.indices((HEIGHT, WIDTH)) + 0.5
    rays = np.stack(((u - WIDTH / 2) / FOCAL, (v - HEIGHT / 2) / FOCAL, np.ones_like(u)), axis=-1)
    z = np.stack([(1 - pose[:3, 3] @ normal) / (rays @ pose[:3, :3].T @ normal) for pose in poses]).astype(np.float32)

    truth = scene.clip("static", frames=2, height=HEIGHT, width=WIDTH, focal=FOCAL)
    return truth.with_(
        depth=replace(truth.depth, z=z.clip(min=0), valid=z > 0),
        cameras=replace(truth.cameras, world_from_cam=poses),
        motion=None,
    )


def fails(clip: AnnotatedClip) -> bool:
    return judge(measure.scores(clip, ["relief"])).get("relief", ("pass",))[0] == "fail"


def calibration(focal: float) -> np.ndarray:
    return np.array([[focal, 0, WIDTH / 2], [0, focal, HEIGHT / 2], [0, 0, 1]])


@pytest.mark.parametrize(
    ("degrees", "zoom"),
    [((0, 1.5, 0), 1), ((1, 0, 0), 1), ((0, 0, 0), 1.1), ((0.5, 1, 2), 0.9)],
    ids=["pan", "tilt", "zoom", "all at once"],
)
def test_every_plane_and_travel_that_explains_the_video_of_a_tripod_fails(degrees: tuple, zoom: float) -> None:
    """With too short a lens, the tripod's homography has several such explanations. Some of the planes are steep."""
    turn = Rotation.from_rotvec(degrees, degrees=True).as_matrix()
    homography = calibration(4 * FOCAL * zoom) @ turn @ np.linalg.inv(calibration(4 * FOCAL))
    _, *solutions = cv2.decomposeHomographyMat(homography, calibration(FOCAL))

    clips = [
        as_estimate(before_plane(normal[:, 0], -rotation.T @ shift[:, 0], rotation.T))
        for rotation, shift, normal in zip(*solutions)
        if normal[2, 0] > 0
    ]

    assert clips
    assert all(map(fails, clips))


@pytest.mark.parametrize("travel", [(0.1, 0, 0), (0, -0.06, 0.08)], ids=["sideways", "forward"])
def test_travel_over_the_ground_passes_because_no_tripod_can_imitate_it(travel: tuple) -> None:
    assert not fails(as_estimate(before_plane(GROUND, travel)))


@pytest.mark.parametrize("kind", ["lateral", "dolly", "orbit", "handheld", "static", "pure_rotation"])
def test_right_estimates_of_a_room_pass(kind: str) -> None:
    assert not fails(as_estimate(scene.clip(kind, frames=5, height=HEIGHT, width=WIDTH, focal=FOCAL)))


def test_wall_passes_if_its_cameras_or_its_depth_were_measured() -> None:
    truth = before_plane(FACING, (0.1, 0, 0))
    estimate = as_estimate(truth)

    assert measure.scores(truth, ["relief"])["relief"] < MIN_RELIEF
    assert fails(estimate)
    assert not fails(truth)
    assert not fails(truth.with_(depth=estimate.depth))
    assert not fails(estimate.with_(depth=truth.depth))


@pytest.mark.parametrize(
    ("travel", "from_network", "is_excluded"), [(0.02, True, False), (0.1, True, True), (0.02, False, True)]
)
def test_camera_may_sway_before_a_wall_that_a_network_saw(travel: float, from_network: bool, is_excluded: bool) -> None:
    assert fails(as_estimate(before_plane(FACING, (travel, 0, 0)), from_network=from_network)) == is_excluded

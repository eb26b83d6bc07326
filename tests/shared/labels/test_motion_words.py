"""Camera motion and object motion in words."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest
from scipy.spatial.transform import Rotation

from tests.support import scene
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip, Cameras, Depth, Motion
from worldreel.shared.labels.motion_words import camera_motion, camera_words
from worldreel.shared.shards import upgrade

FRAMES = 33
FPS = 8.0
DEPTH = 5.0
RAMP = np.linspace(0, 1, FRAMES)


def cameras(x=0.0, y=0.0, z=0.0, rx=0.0, ry=0.0, rz=0.0, focal=300.0) -> Cameras:
    """Builds cameras from positions in meters and rotations in degrees (OpenCV axes), in a tilted world frame."""
    columns = np.stack(np.broadcast_arrays(x, y, z, rx, ry, rz, focal, RAMP), 1)
    poses = np.tile(np.eye(4), (FRAMES, 1, 1))
    world = Rotation.from_rotvec([0.4, -1.0, 2.0])
    poses[:, :3, :3] = (world * Rotation.from_rotvec(columns[:, 3:6], degrees=True)).as_matrix()
    poses[:, :3, 3] = world.apply(columns[:, :3])
    intrinsics = columns[:, 6:7] * (1, 1, 0, 0) + (0, 0, 160, 120)
    return Cameras(world_from_cam=poses, intrinsics=intrinsics, metric=True, source="test")


def words(depth: float = DEPTH, **motion) -> list[str]:
    path = cameras(**motion)
    return camera_words(path, depth, FPS, np.arange(len(path.intrinsics), dtype=float))


@pytest.mark.parametrize(
    ("axis", "amount", "positive", "negative"),
    [
        ("x", 1, "truck_right", "truck_left"),
        ("y", 1, "pedestal_down", "pedestal_up"),
        ("z", 1, "dolly_in", "dolly_out"),
        ("rx", 10, "tilt_up", "tilt_down"),
        ("ry", 10, "pan_right", "pan_left"),
        ("rz", 10, "roll_cw", "roll_ccw"),
    ],
)
def test_camera_motion_is_named_correctly_in_both_directions_of_each_axis(
    axis: str, amount: int, positive: str, negative: str
) -> None:
    assert words(**{axis: amount * RAMP}) == [positive, "slow", "steady"]
    assert words(**{axis: -amount * RAMP}) == [negative, "slow", "steady"]


def test_zoom_is_not_dolly() -> None:
    assert words(focal=300 + 100 * RAMP)[0] == "zoom_in"
    assert words(focal=300 - 100 * RAMP)[0] == "zoom_out"


def test_translation_counts_relative_to_depth() -> None:
    description = [words(depth, x=RAMP)[:2] for depth in (100.0, 5.0, 1.0, 0.5)]
    assert description == [["static", "steady"], *(["truck_right", speed] for speed in ("slow", "moderate", "fast"))]


def test_an_orbit_keeps_looking_at_one_point() -> None:
    angle = 0.5 * RAMP
    arc = {"x": -4 * np.sin(angle), "z": 4 - 4 * np.cos(angle)}
    assert words(**arc, ry=np.degrees(angle))[:3] == ["orbit_left", "pan_right", "truck_left"]
    assert not any("orbit" in word for word in words(**arc, ry=-np.degrees(angle)))


def test_driving_through_a_curve_is_described_as_dolly_and_pan() -> None:
    angle = np.pi / 2 * RAMP
    description = words(x=10 - 10 * np.cos(angle), z=10 * np.sin(angle), ry=np.degrees(angle))
    assert description == ["dolly_in", "pan_right", "fast", "steady"]


def test_panning_back_and_forth_counts_as_motion_but_shake_does_not() -> None:
    assert set(words(ry=30 * np.sin(np.pi * RAMP))[:2]) == {"pan_left", "pan_right"}
    assert words(ry=np.random.default_rng(0).normal(0, 0.6, FRAMES)) == ["static", "shaky"]


@pytest.mark.parametrize("sign", [1, -1])
def test_a_pan_that_mostly_returns_is_named_by_its_largest_excursion(sign: int) -> None:
    there_and_back = sign * np.interp(RAMP, (0, 0.5, 1), (0, 9.4, 2))
    there, back = ("pan_right", "pan_left")[::sign]

    assert words(ry=there_and_back)[:-2] == [there]
    assert words(ry=there_and_back, focal=900.0)[:-2] == [there, back]


@pytest.mark.parametrize("axis", ["x", "y", "z", "rx", "ry", "rz"])
def test_a_long_lens_makes_a_small_motion_count_only_if_it_shifts_the_image(axis: str) -> None:
    small = {axis: (2 if axis.startswith("r") else 0.1) * RAMP}

    assert words(**small)[0] == "static"
    assert (words(**small, focal=900.0)[0] == "static") == (axis in ("z", "rz"))


def test_a_lens_hides_no_motion() -> None:
    assert words(ry=4 * RAMP, focal=150.0)[0] == "pan_right"
    assert words(ry=8 * RAMP, z=0.75 * RAMP, focal=1200.0)[:-2] == ["dolly_in", "pan_right"]


def test_a_swaying_camera_is_static_and_a_wandering_pan_keeps_its_direction() -> None:
    for phase in np.linspace(0, 2 * np.pi, 8, endpoint=False):
        assert words(ry=2.5 * np.sin(4 * np.pi * RAMP + phase))[0] == "static"
    assert words(ry=np.interp(RAMP, (0, 0.3, 0.6, 1), (0, 8, -1, 5)))[:-2] == ["pan_right"]


@pytest.mark.parametrize(
    ("kind", "word"),
    [("lateral", "truck_right"), ("dolly", "dolly_in"), ("orbit", "orbit_left"), ("static", "static")],
)
def test_index_row_names_the_camera_motion_of_synthetic_scenes(kind: str, word: str) -> None:
    assert shards.index_row(scene.tiny(kind, frames=25))["camera_motion"][0] == word


def test_translation_without_depth_is_unknown() -> None:
    clip = scene.tiny("lateral")
    assert camera_motion(clip.with_(depth=replace(clip.depth, valid=np.zeros(clip.shape, bool)))) is None


def test_an_instance_that_the_camera_follows_moves_in_the_world() -> None:
    clip = scene.tiny("follow", frames=25)
    row = shards.index_row(clip.with_(motion=replace(clip.motion, classes=["dog"])))
    assert row["object_motion"] == [{"instance": 1, "class": "dog", "direction": "right", "has_ground": True}]
    assert shards.index_row(scene.tiny("follow", frames=5))["object_motion"][0]["direction"] == "in_place"


def film_ball(step: tuple[float, float, float], *, tilt_deg: float, has_floor: bool = True) -> AnnotatedClip:
    """Renders the depth of a ball that takes a step to the right, down and away, seen from 2 m above a floor."""
    size, focal = 64, 50.0
    rotation = Rotation.from_euler("x", -tilt_deg, degrees=True).as_matrix()
    v, u = np.mgrid[:size, :size] + 0.5
    rays = np.stack((u - size / 2, v - size / 2, np.full_like(u, focal)), -1) / focal @ rotation.T
    z = np.tile(np.minimum(2 / rays[..., 1].clip(min=1e-6), 8 / rays[..., 2]) * has_floor, (5, 1, 1))

    is_ball = np.zeros(z.shape, bool)
    for t, share in enumerate(np.linspace(0, 1, 5)):
        center = ((0, 1.7, 2.5) + share * np.array(step)) @ rotation
        is_ball[t] = np.hypot(*(np.array((u, v)).T - size / 2 - focal * center[:2] / center[2]).T) < 4
        z[t, is_ball[t]] = center[2]

    intrinsics = np.tile((focal, focal, size / 2, size / 2), (5, 1))
    return AnnotatedClip(
        id="ball",
        rgb=np.zeros((*z.shape, 3), np.uint8),
        fps=FPS,
        source="",
        frames=np.arange(5),
        cameras=Cameras(world_from_cam=np.tile(np.eye(4), (5, 1, 1)), intrinsics=intrinsics, metric=True, source=""),
        depth=Depth(z=z.astype(np.float32), valid=z > 0, metric=True, source=""),
        motion=replace(Motion.of_masks(is_ball, ""), instances=is_ball.astype(np.int32)),
    )


@pytest.mark.parametrize("tilt_deg", [15, 45])
@pytest.mark.parametrize(
    ("step", "word"), [((0, 0, -0.8), "closer"), ((0, 0, 1.5), "away"), ((0, -1, 0), "up"), ((-1, 0, 0), "left")]
)
def test_directions_follow_the_ground_however_the_camera_is_tilted(step: tuple, word: str, tilt_deg: float) -> None:
    assert shards.index_row(film_ball(step, tilt_deg=tilt_deg))["object_motion"][0]["direction"] == word


@pytest.mark.parametrize(("step", "word"), [((0, 0, -0.8), ""), ((0, -1, 0), ""), ((-1, 0, 0), "left")])
def test_no_object_goes_up_or_down_without_a_ground(step: tuple, word: str) -> None:
    clip = film_ball(step, tilt_deg=45, has_floor=False)
    assert shards.index_row(clip)["object_motion"][0]["direction"] == word


def test_up_and_down_of_earlier_releases_are_read_as_unknown() -> None:
    old = [{"instance": 1, "class": "dog", "direction": direction} for direction in ("down", "left")]
    new = [{"instance": 1, "class": "ball", "direction": "up", "has_ground": True}]

    for motions, expected in ((old, ["", "left"]), (new, ["up"])):
        table = pa.table({"object_motion": [motions]})
        rows = [
            upgrade.upgrade_row({"object_motion": motions}),
            *upgrade.upgrade_index(table, ["object_motion"]).to_pylist(),
            *upgrade.upgrade_selection(table).to_pylist(),
        ]
        assert [[motion["direction"] for motion in row["object_motion"]] for row in rows] == [expected] * 3

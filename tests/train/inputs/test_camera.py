"""The camera condition: its rays, the files that ask for a path, and the samples that get it."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from tests.support.training import examples
from worldreel.annotate.datasets.synthetic import raycast, rooms
from worldreel.shared.errors import InputError
from worldreel.train.config import Conditions
from worldreel.train.data import sample, targets
from worldreel.train.data.noise import Noise
from worldreel.train.inputs.camera import rays
from worldreel.train.inputs.camera.condition import Camera
from worldreel.train.models import conditioning

SIZE = 9, 32, 48
ELSEWHERE = raycast.poses(np.array([3.0]), np.array([-2.0]), np.array([7.0]), yaw_deg=70, roll_deg=20)


@pytest.fixture(scope="module")
def tour():
    return rooms.clip(2, frames=9, height=32, width=48, path=0)


def save(path, tour, **changes):
    arrays = {"poses": tour.cameras.world_from_cam, "intrinsics": tour.cameras.intrinsics, "depth": tour.depth.z}
    np.savez(path, **{name: array for name, array in (arrays | changes).items() if array is not None})
    return str(path)


def test_plucker_channels_match_the_rays_of_an_independent_ray_caster():
    world = rooms.build(2, frames=3, height=32, width=48, path=0)[0]
    values = rays.pack(torch.tensor(world.stage_from_cam), torch.tensor([world.intrinsics] * 3), 32, 48)
    channels = rays.channels(values[None].double(), 4, 6)[0].numpy()

    def pluecker(t, axes):
        origin, direction = raycast.rays(world, t, 8 * raycast.centers(4, 6))
        rotation = world.stage_from_cam[axes, :3, :3].T
        direction = np.tensordot(rotation, direction / np.linalg.norm(direction, axis=0), 1)
        origin = rotation @ (origin - world.stage_from_cam[axes, :3, 3])
        return np.concatenate((direction, np.cross(origin, direction, axisb=0, axisc=0)))

    for t, (earlier, later) in enumerate(((0, 1), (0, 1), (1, 2))):
        total = pluecker(t, 0) - pluecker(0, 0)
        step = pluecker(later, earlier) - pluecker(earlier, earlier)
        expected = np.concatenate((pluecker(0, 0)[:3], rays.GAIN * total, rays.GAIN * step))
        np.testing.assert_allclose(channels[t], expected, atol=1e-5)
    assert np.abs(channels[2, 3:]).max() > 1


def test_camera_file_gives_the_training_condition_in_any_world_frame_scale_and_resolution(tour, tmp_path, caplog):
    trained = Camera().from_batch(sample.collate([targets.from_clip(tour, *SIZE)]))[0]
    plain = Camera().read(save(tmp_path / "plain.npz", tour), *SIZE)
    np.testing.assert_allclose(plain[::4], trained, atol=3e-3)
    assert not caplog.text

    # Save the same path in another world frame, 50 times as large, and with wider images at twice the resolution.
    poses = ELSEWHERE @ tour.cameras.world_from_cam
    poses[:, :3, 3] *= 50
    depth = 50 * np.pad(tour.depth.z, ((0, 0), (0, 0), (8, 8)), constant_values=100).repeat(2, 1).repeat(2, 2)
    intrinsics = 2 * (tour.cameras.intrinsics + np.array((0, 0, 8, 0)))
    other = save(tmp_path / "other.npz", tour, poses=poses, intrinsics=intrinsics, depth=depth)
    np.testing.assert_allclose(Camera().read(other, *SIZE), plain, atol=1e-5)
    assert "other.npz: the camera's field of view is cropped to the clip's shape, 32x48" in caplog.text


def test_realestate10k_poses_are_inverted_and_resampled_but_not_rescaled(tour, tmp_path, caplog):
    lines = ["https://example.com/video"]
    for t, pose in enumerate(ELSEWHERE @ tour.cameras.world_from_cam):
        numbers = (1000 * t, *tour.cameras.intrinsics[t] / (48, 32, 48, 32), 0, 0, *np.linalg.inv(pose)[:3].ravel())
        lines.append(" ".join(f"{number:.9f}" for number in numbers))
    (tmp_path / "path.txt").write_text("\r\n".join(lines), "utf-8-sig")

    values = Camera().read(str(tmp_path / "path.txt"), 17, 32, 48)
    poses, intrinsics = rays.unpack(torch.tensor(values))

    np.testing.assert_allclose(poses[::2], tour.cameras.world_from_cam, atol=1e-6)
    np.testing.assert_allclose(poses[1, :3, 3], tour.cameras.world_from_cam[1, :3, 3] / 2, atol=1e-6)
    np.testing.assert_allclose(intrinsics[0], tour.cameras.intrinsics[0] / (48, 32, 48, 32), atol=1e-6)
    assert "9 poses are resampled to 17 frames; the camera path has no depth maps" in caplog.text


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"poses": 2 * np.eye(4)[None].repeat(9, 0)}, "a pose is not a rotation"),
        ({"poses": np.diag([1.0, 1, -1, 1])[None].repeat(9, 0)}, "a pose is not a rotation"),
        ({"poses": ELSEWHERE.transpose(0, 2, 1).repeat(9, 0)}, "the last row of a pose"),
        ({"poses": np.full((9, 4, 4), np.nan)}, "a pose is not finite"),
        ({"poses": np.zeros((9, 7))}, r"`poses` has the shape \(9, 7\)"),
        ({"poses": np.array([{}], object)}, "is not an npz of plain numbers"),
        ({"poses": None}, "lacks poses"),
        ({"intrinsics": np.zeros((9, 4))}, "intrinsics that are not positive"),
        ({"intrinsics": np.ones((5, 4))}, "`intrinsics` has the shape"),
        ({"depth": np.ones((9, 4, 6))}, "the principal point lies outside"),
        ({"depth": np.ones((3, 32, 48))}, "`depth` has the shape"),
    ],
)
def test_malformed_camera_file_is_rejected_with_an_error_that_names_the_problem(tour, tmp_path, changes, sentence):
    with pytest.raises(InputError, match=f"bad.npz: .*{sentence}"):
        Camera().read(save(tmp_path / "bad.npz", tour, **changes), *SIZE)


def test_a_trajectory_in_another_format_is_refused(tmp_path):
    (tmp_path / "tum.txt").write_text("0 0 0 0 0 0 0 1\n")
    with pytest.raises(InputError, match="has 8 numbers in a line, expected the 19"):
        Camera().read(str(tmp_path / "tum.txt"), *SIZE)


def test_deviation_of_generated_cameras_from_the_requested_path_is_reported(tour, tmp_path):
    values = Camera().read(save(tmp_path / "path.npz", tour, depth=None), *SIZE)
    wrong = tour.cameras.world_from_cam @ raycast.poses(np.array([0.3]), np.zeros(1), np.array([0.4]), pitch_deg=2)
    sentence = Camera().describe(values, tour.with_(cameras=replace(tour.cameras, world_from_cam=wrong)))
    assert "up to 2.0° and 0.50 of the scene's distance" in sentence


def test_camera_condition_is_zero_without_cameras_or_depth_or_after_caption_based_dropout():
    """`dropout_with_words` applies to the last sample, because its caption mentions the camera."""
    models = examples.built(conditions=Conditions(camera=Camera(dropout=0, dropout_with_words=1)))
    batch = replace(
        examples.batch("orbit", "orbit", "orbit", "orbit"),
        captions=("a room", "a room", "a room", "A room. Camera: orbit left."),
        has_cameras=torch.tensor([True, False, True, True]),
        has_depth=torch.tensor([True, True, False, True]),
    )
    noise = Noise(seed=0, positions=(0, 1, 2, 3))

    channels, _ = conditioning.assemble(models, conditioning.from_batch(models, batch, noise), 3, noise, blur=False)

    assert channels[:, :, models.base.image_channels :].flatten(1).any(1).tolist() == [True, False, False, False]


@pytest.mark.parametrize(("flag", "step", "is_given"), [(None, 0, True), ("rotation_only", 1, True), (None, 1, False)])
def test_sample_without_depth_is_camera_conditioned_only_if_its_camera_does_not_translate(tour, flag, step, is_given):
    poses = tour.cameras.world_from_cam.copy()
    poses[:, :3, 3] *= step
    cameras = replace(tour.cameras, world_from_cam=ELSEWHERE @ poses, degenerate=flag)
    batch = sample.collate([targets.from_clip(tour.with_(cameras=cameras, depth=None), *SIZE)])
    models = examples.built(conditions=Conditions(camera=Camera(dropout=0, dropout_with_words=0)))

    inputs = conditioning.from_batch(models, batch, Noise(seed=0, positions=(0,)))

    assert inputs.shown["camera"].item() == is_given

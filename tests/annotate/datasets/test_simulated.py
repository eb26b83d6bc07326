"""Tests that the labels of MuJoCo scenes agree with each other and with the rendered frames."""

import importlib.util
import os
import subprocess
import sys

import cv2
import numpy as np
import pytest

from tests.support.miniatures import imported
from worldreel.annotate.datasets.importing import clips as importing
from worldreel.annotate.datasets.importing import selfcheck
from worldreel.annotate.datasets.importing.flows import limit_length
from worldreel.annotate.datasets.synthetic.simulated import Mujoco, MujocoRgb, intersect
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.geometry import poses

SMALL = Mujoco(height=96, width=128, frames=12)


@pytest.fixture(scope="module", autouse=True)
def _drawn() -> None:
    """Skips these tests unless MuJoCo is installed and can render without a display."""
    if importlib.util.find_spec("mujoco") is None:
        pytest.skip("the extra `mujoco` is not installed")
    try:
        SMALL.open("mujoco://000000").frame(0)
    except ValueError as reason:
        pytest.skip(str(reason))


@pytest.fixture(scope="module")
def clip() -> AnnotatedClip:
    scene = SMALL.open("mujoco://000005")
    cut = imported.cut(24.0, frames=9, height=96, width=128)
    (span,) = importing.cut_scene(scene, cut, selfcheck.check_scene(scene))
    return importing.load(scene, span, cut, "mujoco")


@pytest.mark.slow
def test_mujoco_clip_has_valid_depth_flow_and_scene_flow_at_every_pixel(clip: AnnotatedClip) -> None:
    assert clip.depth.valid.all()
    assert clip.motion.scene_flow_valid.all()
    assert clip.motion.key_scene_flow_valid.all()
    assert clip.flow.uncertainty is None
    assert 0.01 < clip.motion.dynamic.mean() < 0.7
    assert not clip.motion.scene_flow[~clip.motion.dynamic[:-1]].any()
    assert clip.scores["selfcheck_reprojection"] < 1e-3
    assert clip.rgb.std() > 20


@pytest.mark.slow
def test_mujoco_optical_flow_over_four_frames_equals_the_projected_scene_flow(clip: AnnotatedClip) -> None:
    """Checks where static and dynamic points are seen four frames later, and that static points do not move."""
    assert clip.key_flow.source == "mujoco"

    points = clip.pointmap()
    cameras = clip.cameras
    for pair, t in enumerate((0, 4)):
        p_cam = poses.transform(
            np.linalg.inv(cameras.world_from_cam[t + 4]), points[t].astype(float) + clip.motion.key_scene_flow[pair]
        )
        fx, fy, cx, cy = cameras.intrinsics[t + 4]
        projected = np.stack((fx * p_cam[..., 0] / p_cam[..., 2] + cx, fy * p_cam[..., 1] / p_cam[..., 2] + cy), -1)
        u, v = np.meshgrid(np.arange(128) + 0.5, np.arange(96) + 0.5)
        error_px = np.linalg.norm(projected - np.stack((u, v), -1) - clip.key_flow.forward[pair], axis=-1)
        in_front = p_cam[..., 2] > 0.3
        assert np.quantile(error_px[in_front], 0.999) < 0.05, "px"
        assert not clip.motion.key_scene_flow[pair][~clip.motion.dynamic[t]].any()


@pytest.mark.slow
def test_flow_is_clamped_to_the_image_diagonal() -> None:
    """A point that passes the camera has unbounded flow, which no codec can store."""
    long = (6000.0, 8000.0)
    short = (3.0, 4.0)

    clamped = limit_length(np.array([[long, short] * 2] * 3, np.float32))  # an image of 3 x 4

    np.testing.assert_allclose(clamped[0, 0], (3.0, 4.0), rtol=1e-6)
    np.testing.assert_array_equal(clamped[0, 1], short)


@pytest.mark.slow
def test_mujoco_flow_is_photometrically_consistent(clip: AnnotatedClip) -> None:
    """Warping by the true flow matches the image far better than no flow, or flow that is half a pixel off."""
    u, v = np.meshgrid(np.arange(128, dtype=np.float32), np.arange(96, dtype=np.float32))

    def photometric_error(t: int, shift: float, length: float) -> float:
        flow = clip.flow.forward[t] * np.float32(length) + np.float32(shift)
        warped = cv2.remap(clip.rgb[t + 1], u + flow[..., 0], v + flow[..., 1], cv2.INTER_LINEAR)
        return float(np.median(np.abs(warped.astype(int) - clip.rgb[t])[8:-8, 8:-8]))

    true_flow_error, no_flow_error, shifted_flow_error = (
        np.mean([photometric_error(t, s, n) for t in range(8)]) for s, n in ((0.0, 1.0), (0.0, 0.0), (0.5, 1.0))
    )

    assert true_flow_error < 0.6 * no_flow_error
    assert true_flow_error < 0.8 * shifted_flow_error


@pytest.mark.slow
def test_mujoco_scene_flow_agrees_with_optical_flow_lifted_by_depth(clip: AnnotatedClip) -> None:
    """Applies the paper's equation 5 with the nearest depth, where both frames show the same object."""
    points = clip.pointmap()
    errors = []
    for t in range(8):
        row, column = np.nonzero(clip.motion.dynamic[t])
        target = np.floor(np.stack((column, row), 1) + 0.5 + clip.flow.forward[t, row, column]).astype(int)
        inside = ((target >= 0) & (target < (128, 96))).all(1)
        row = row[inside]
        column = column[inside]
        target = target[inside]
        same_object = clip.motion.instances[t + 1, target[:, 1], target[:, 0]] == clip.motion.instances[t, row, column]
        lifted_flow = points[t + 1, target[:, 1], target[:, 0]] - points[t, row, column]
        errors.append(np.linalg.norm(lifted_flow - clip.motion.scene_flow[t, row, column], axis=1)[same_object])
    errors_m = np.concatenate(errors)

    assert len(errors_m) > 100
    assert np.median(errors_m) < 0.02, "a pixel at 4 m is 3 cm wide"


@pytest.mark.slow
def test_mujoco_soft_bodies_deform_and_have_correct_depth_and_flow(clip: AnnotatedClip) -> None:
    """Their motion is not rigid, their ray-cast depth matches OpenGL's, and their flow preserves color."""
    scene = SMALL.open("mujoco://000005")
    rigid_fit_errors = []
    depth_errors = []
    color_errors = []
    for number in range(3, 8):
        flow = scene.flow(number, number + 1)
        frame = scene.frame(number)
        next_frame = scene.frame(number + 1)
        scene_flow = scene.scene_flow(number, number + 4, frame)
        scene.frame(number)
        opengl_z = scene.render_labels()[0]

        for instance in np.unique(frame.instances[frame.instances >= scene.first_soft]):
            mask = frame.instances == instance
            if mask.sum() < 60:
                continue
            before = frame.pointmap()[mask]
            rigid_fit_errors.append(rigid_fit_error(before, before + scene_flow.values[mask]))
            depth_errors.append(np.abs(opengl_z - frame.z)[mask])

            # Measure the color error with the true flow, and with no flow as a baseline.
            row, column = np.nonzero(mask)
            target = np.stack((column, row), 1) + flow.values[mask]
            target_ids = next_frame.instances[
                np.clip(np.rint(target[:, 1]).astype(int), 0, 95), np.clip(np.rint(target[:, 0]).astype(int), 0, 127)
            ]
            for scale in (1.0, 0.0):
                sample_uv = (np.stack((column, row), 1) + scale * flow.values[mask]).astype(np.float32)
                color = cv2.remap(next_frame.rgb, sample_uv[:, :1], sample_uv[:, 1:], cv2.INTER_LINEAR)[:, 0]
                color_errors.append(np.median(np.abs(color.astype(int) - frame.rgb[mask])[target_ids == instance]))

    assert max(rigid_fit_errors) > 0.01, "meters"
    assert np.concatenate(depth_errors).max() < 0.005
    assert np.mean(color_errors[0::2]) < 0.6 * np.mean(color_errors[1::2])


def rigid_fit_error(before: np.ndarray, after: np.ndarray) -> float:
    """Returns the RMS distance between two point sets after the best rigid alignment."""
    a = before - before.mean(0)
    b = after - after.mean(0)
    u, _, vt = np.linalg.svd(a.T @ b)
    turn = u @ np.diag([1, 1, np.sign(np.linalg.det(u @ vt))]) @ vt
    return float(np.sqrt(((a @ turn - b) ** 2).sum(1).mean()))


def test_ray_casting_returns_the_nearest_triangle_with_its_depth_and_barycentric_coordinates() -> None:
    near = np.array([[-1.0, -1, 2], [3, -1, 2], [-1, 3, 2]])
    far = near * (1, 1, 2)
    where = np.ones((8, 8), bool)
    faces, weights, z = intersect(np.stack((far, near)), np.array([8.0, 8, 4, 4]), where)

    assert (faces[2:6, 2:6] == 1).all()
    np.testing.assert_allclose(z[2:6, 2:6], 2)

    rays = poses.unproject(np.ones((8, 8), np.float32), np.array([8.0, 8, 4, 4]))
    np.testing.assert_allclose((weights[2:6, 2:6] @ near), 2 * rays[2:6, 2:6], atol=1e-12)
    assert (intersect(near[None], np.array([8.0, 8, 4, 4]), ~where)[0] == -1).all()


@pytest.mark.slow
@pytest.mark.parametrize(
    "environment",
    [{"MUJOCO_GL": "bogus"}, {"MUJOCO_GL": "egl", "PYOPENGL_PLATFORM": "osmesa"}],
    ids=["driver", "import"],
)
def test_mujoco_error_names_the_packages_to_install_if_opengl_is_unavailable(environment: dict[str, str]) -> None:
    code = "from worldreel.annotate.datasets.synthetic.simulated import Mujoco; Mujoco(frames=2).open('mujoco://000000').frame(0)"
    process = subprocess.run([sys.executable, "-c", code], env=os.environ | environment, capture_output=True, text=True)

    assert process.returncode == 1

    last_line = process.stderr.strip().splitlines()[-1]
    assert last_line.startswith("worldreel.shared.errors.InputError: mujoco: cannot render without a display")
    assert last_line.endswith("apt install libosmesa6, or libegl1")


@pytest.mark.slow
def test_mujoco_scene_is_determined_by_its_seed() -> None:
    first, again, other = (SMALL.open(f"mujoco://{seed:06d}").frame(6) for seed in (3, 3, 4))

    np.testing.assert_array_equal(first.z, again.z)
    np.testing.assert_array_equal(first.rgb, again.rgb)
    assert (first.z != other.z).mean() > 0.5


@pytest.mark.slow
def test_patterned_option_changes_the_images_of_a_mujoco_scene() -> None:
    plain, patterned = (
        SMALL.model_copy(update={"patterned": p}).open("mujoco://000003").frame(6) for p in (False, True)
    )

    assert (plain.rgb != patterned.rgb).mean() > 0.9
    assert (patterned.instances > 0).any()


@pytest.mark.slow
def test_mujoco_rgb_renders_the_same_images_without_labels() -> None:
    plain = MujocoRgb(height=96, width=128, frames=12)

    assert plain.kind == "mujoco_rgb"

    frame = plain.open("mujoco://000003").frame(6)
    assert frame.z is None
    assert frame.world_from_cam is None
    np.testing.assert_array_equal(frame.rgb, SMALL.open("mujoco://000003").frame(6).rgb)


def test_mujoco_scenes_are_listed_from_a_count_or_a_range() -> None:
    assert list(Mujoco().scenes("3")) == ["mujoco://000000", "mujoco://000001", "mujoco://000002"]
    assert list(Mujoco().scenes("7-8")) == ["mujoco://000007", "mujoco://000008"]
    with pytest.raises(InputError, match="expected a number of scenes"):
        Mujoco().scenes("/data/x")

"""The scene's ground truth, checked against the frames that it renders and against independent calculations."""

import cv2
import numpy as np
import pytest

from tests.support import scene

SMALL = {"frames": 5, "height": 96, "width": 128, "focal": 120.0}


def color_at_end(rgb: np.ndarray, flow: np.ndarray, stride: int = 1) -> np.ndarray:
    """Returns the photometric error of optical flow: each pixel's mean absolute difference from its target's color."""
    height, width = rgb.shape[1:3]
    u, v = np.meshgrid(np.arange(width), np.arange(height), indexing="xy")  # cv2 counts pixel centers from 0
    errors = []
    for pair, pair_flow in enumerate(flow):
        earlier = rgb[pair * stride]
        later = rgb[(pair + 1) * stride]
        warped = cv2.remap(
            later.astype(np.float32),
            (u + pair_flow[..., 0]).astype(np.float32),
            (v + pair_flow[..., 1]).astype(np.float32),
            cv2.INTER_CUBIC,
        )
        errors.append(np.abs(warped - earlier).mean(-1))
    return np.stack(errors)


def median_step(kind: str, wrong_by_px: float = 0.0, size: dict = SMALL) -> float:
    """Returns the median photometric error of a scene's true flow at visible pixels, after adding `wrong_by_px`."""
    clip = scene.clip(kind, **size)
    visible = scene.visible(kind, **size)
    return float(np.median(color_at_end(clip.rgb, clip.flow.forward + np.float32(wrong_by_px))[visible]))


@pytest.mark.slow
@pytest.mark.parametrize("kind", scene.KINDS)
def test_true_flow_has_a_lower_photometric_error_than_shifted_flow(kind: str) -> None:
    true_error = median_step(kind)
    shifted_error = median_step(kind, wrong_by_px=0.5)
    assert true_error < (0.6 if kind == "low_texture" else 3.0)
    assert shifted_error > 2.5 * true_error


@pytest.mark.slow
def test_true_flow_has_a_low_photometric_error_at_full_size() -> None:
    size = {"frames": 3, "height": 240, "width": 320, "focal": 300.0}
    assert median_step("orbit", size=size) < 1.2
    assert median_step("orbit", 0.5, size=size) > 5


@pytest.mark.parametrize("kind", ["orbit", "many_moving", "handheld"])
def test_stride_4_flow_and_backward_flow_have_a_low_photometric_error(kind: str) -> None:
    clip = scene.clip(kind, **SMALL)
    visible = scene.visible(kind, stride=4, **SMALL)
    assert np.median(color_at_end(clip.rgb, clip.key_flow.forward, 4)[visible]) < 3
    backward_error = color_at_end(clip.rgb[::-1], clip.flow.backward[::-1])
    assert np.median(backward_error) < 2.5


@pytest.mark.parametrize("kind", ["lateral", "orbit", "dolly", "handheld", "pure_rotation"])
def test_flow_of_static_pixels_matches_depth_and_camera_motion(kind: str) -> None:
    """At static pixels, the ground-truth flow equals the flow induced by the depth and the camera motion."""
    clip = scene.clip(kind, **SMALL)
    height, width = clip.shape[1:]
    fx, fy, cx, cy = clip.cameras.intrinsics[0]
    u, v = np.meshgrid(np.arange(width) + 0.5, np.arange(height) + 0.5, indexing="xy")

    for t in range(clip.shape[0] - 1):
        z = clip.depth.z[t].astype(np.float64)
        p_cam = np.stack(((u - cx) / fx * z, (v - cy) / fy * z, z, np.ones_like(z)), -1)
        pose = clip.cameras.world_from_cam[t]
        next_pose = clip.cameras.world_from_cam[t + 1]
        x, y, depth, _ = np.moveaxis(p_cam @ (np.linalg.inv(next_pose) @ pose).T, -1, 0)
        flow = np.stack((fx * x / depth + cx - u, fy * y / depth + cy - v), -1)

        static = ~clip.motion.dynamic[t]
        assert np.abs(flow - clip.flow.forward[t])[static].max() < 1e-3


@pytest.mark.parametrize("kind", ["orbit", "many_moving", "follow"])
def test_projected_scene_flow_matches_optical_flow(kind: str) -> None:
    """Projecting each 3-D point after adding its scene flow reproduces the optical flow, at strides 1 and 4."""
    clip = scene.clip(kind, **SMALL)
    points = clip.pointmap()  # of the code under test; what it must agree with is rendered

    for flow, scene_flow, stride in (
        (clip.flow, clip.motion.scene_flow, 1),
        (clip.key_flow, clip.motion.key_scene_flow, 4),
    ):
        for pair in range(len(scene_flow)):
            t = pair * stride
            cam_from_world = np.linalg.inv(clip.cameras.world_from_cam[t + stride])
            landed = points[t] + scene_flow[pair]
            x, y, z = np.moveaxis(landed @ cam_from_world[:3, :3].T + cam_from_world[:3, 3], -1, 0)
            fx, fy, cx, cy = clip.cameras.intrinsics[0]
            ends = np.stack((fx * x / z + cx, fy * y / z + cy), -1)

            height, width = z.shape
            u, v = np.meshgrid(np.arange(width) + 0.5, np.arange(height) + 0.5, indexing="xy")
            assert np.abs(ends - np.stack((u, v), -1) - flow.forward[pair]).max() < 2e-3


def test_scene_flow_is_zero_at_static_pixels_and_nonzero_at_dynamic_ones() -> None:
    clip = scene.clip("many_moving", **SMALL)
    static = ~clip.motion.dynamic[:-1]
    assert (clip.motion.scene_flow[static] == 0).all()
    assert (np.abs(clip.motion.scene_flow[~static]).max(-1) > 0).mean() > 0.999


@pytest.mark.parametrize(
    ("kind", "low", "high"), [("many_moving", 0.42, 0.52), ("lateral", 0.1, 0.2), ("follow", 0.1, 0.2)]
)
def test_scenes_have_the_expected_share_of_dynamic_pixels(kind: str, low: float, high: float) -> None:
    size = {"frames": 49, "height": 60, "width": 80, "focal": 75.0}
    assert low < scene.clip(kind, **size).motion.dynamic.mean() < high


def test_scene_cameras_have_the_requested_motion() -> None:
    """The static, rotating, lateral and dolly test scenes have the camera motion that their names promise."""

    def poses_of(kind: str) -> np.ndarray:
        return scene.clip(kind, frames=17, height=24, width=32, focal=30.0).cameras.world_from_cam

    assert (poses_of("static") == np.eye(4)).all()
    assert np.abs(poses_of("pure_rotation")[:, :3, 3]).max() < 1e-12
    assert np.abs(poses_of("pure_rotation")[-1, :3, :3] - np.eye(3)).max() > 0.05
    positions = poses_of("lateral")[:, :3, 3]
    assert positions[-1, 0] > 0.4
    assert np.abs(positions[:, 1:]).max() < 1e-12
    assert poses_of("dolly")[-1, 2, 3] > 0.4


def test_planar_scene_has_a_flat_background() -> None:
    """All static points of the `planar` test scene lie on one plane."""
    clip = scene.clip("planar", **SMALL)
    static = ~clip.motion.dynamic
    points = clip.pointmap()[static].astype(np.float64)
    plane, *_ = np.linalg.lstsq(points, np.ones(len(points)), rcond=None)
    assert np.abs(points @ plane - 1).max() < 1e-5


def test_seed_determines_the_rendered_frames() -> None:
    first = scene.tiny("handheld")
    scene.clip.cache_clear()
    assert (scene.tiny("handheld").rgb == first.rgb).all()
    assert (scene.tiny("handheld", seed=1).rgb != first.rgb).mean() > 0.5


def test_unknown_scene_kind_is_rejected() -> None:
    with pytest.raises(ValueError, match="expected one of lateral"):
        scene.tiny("spiral")

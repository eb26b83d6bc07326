"""Controlled errors in ground truth, on which thresholds are calibrated.

Each corruption takes a clip with ground truth, a strength and a generator. Clips with its `mild` strength are still
good to train on; at its `harmful` strength the labels teach something false. A corruption that changes nothing, such as
another order for the poses of a static camera, is not counted.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

import cv2
import numpy as np
from jaxtyping import Float32, Float64
from scipy.spatial.transform import Rotation

from ....shared.clip import AnnotatedClip, Flow
from .edits import scale_depth, scale_focal, with_poses

Corruptor = Callable[[AnnotatedClip, float, np.random.Generator], AnnotatedClip]


@dataclass(frozen=True, kw_only=True)
class Corruption:
    """An artificial label error, such as pose jitter, that is added to ground truth to test the quality checks."""

    name: str
    what: str
    """A description with {} for the strength."""
    apply: Corruptor
    mild: float | None
    """A strength at which the labels are still good to train on; None if every strength is harmful."""
    harmful: float


def labels_differ(clip: AnnotatedClip, other: AnnotatedClip) -> bool:
    """Returns whether the depth, cameras, optical flow or motion of two clips differ by more than rounding."""
    return any(np.abs(a - b).max(initial=0) > 1e-9 for a, b in zip(_list_label_arrays(clip), _list_label_arrays(other)))


def _list_label_arrays(clip: AnnotatedClip) -> list[np.ndarray]:
    """Lists the arrays of the clip's depth, cameras, optical flow and motion labels, in a fixed order."""
    arrays: list[np.ndarray] = []
    if clip.depth is not None:
        arrays.append(clip.depth.z)
    if clip.cameras is not None:
        arrays += [clip.cameras.world_from_cam, clip.cameras.intrinsics]
    if clip.flow is not None:
        arrays += [clip.flow.forward, clip.flow.backward]
    if clip.motion is not None:
        arrays += [clip.motion.scene_flow, clip.motion.dynamic.astype(np.float32)]
    return arrays


def _drift_scale(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    ramp = np.exp(rng.choice((-1, 1)) * np.log1p(strength) * np.linspace(0, 1, clip.shape[0]))
    return scale_depth(clip, ramp)


def _flicker_scale(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    return scale_depth(clip, np.exp(rng.normal(0, strength, clip.shape[0])))


def _change_unit(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    """Corrupts a clip by rescaling its depth but not its camera positions, unless the camera stays in one place."""
    if np.ptp(_poses(clip)[:, :3, 3], axis=0).max() < 1e-6 * _median_depth(clip):
        return clip
    return scale_depth(clip, (1 + strength) ** rng.choice((-1, 1)))


def _bend_depth(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    waves = np.stack([_smooth_noise(clip.shape[1:], 0.15, rng) for _ in range(clip.shape[0])])
    return scale_depth(clip, np.exp(strength * waves))


def _widen_edges(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    """Corrupts depth by dilating near surfaces over their background, by `strength` pixels at a width of 720."""
    assert clip.depth is not None
    reach = max(1, round(strength * clip.shape[2] / 720))
    kernel = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (2 * reach + 1, 2 * reach + 1))
    z = np.stack([cv2.erode(frame, kernel) for frame in np.where(clip.depth.valid, clip.depth.z, np.inf)])
    return clip.with_(depth=replace(clip.depth, z=np.where(clip.depth.valid, z, 0).astype(np.float32)))


def _jitter_centers(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    poses = _poses(clip).copy()
    poses[1:, :3, 3] += rng.normal(0, strength * _median_depth(clip), (len(poses) - 1, 3))
    return with_poses(clip, poses)


def _jitter_rotations(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    poses = _poses(clip).copy()
    rotations = Rotation.from_rotvec(rng.normal(0, strength, (len(poses) - 1, 3)), degrees=True)
    poses[1:, :3, :3] = poses[1:, :3, :3] @ rotations.as_matrix()
    return with_poses(clip, poses)


def _change_focal(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    return scale_focal(clip, (1 + strength) ** rng.choice((-1, 1)))


def _zoom(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    return scale_focal(clip, np.linspace(1, 1 + strength, clip.shape[0]))


def _add_flow_noise(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    """Adds spatially smooth noise to the flow, like a network's errors. `strength` is in pixels at a width of 720."""
    error = strength * clip.shape[2] / 720 / np.sqrt(2)

    def noisy(flow: Flow | None) -> Flow | None:
        if flow is None:
            return None
        forward, backward = (field + error * _make_flow_noise(field, rng) for field in (flow.forward, flow.backward))
        return replace(flow, forward=forward.astype(np.float32), backward=backward.astype(np.float32))

    return clip.with_(flow=noisy(clip.flow), key_flow=noisy(clip.key_flow))


def _swap_poses(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    """Swaps `strength` pairs of cameras that are four frames apart."""
    order = np.arange(clip.shape[0])
    for start in rng.choice(np.arange(1, clip.shape[0] - 4), round(strength), replace=False):
        order[[start, start + 4]] = order[[start + 4, start]]
    return with_poses(clip, _poses(clip)[order])


def _freeze_camera(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    """Holds the camera still for the last fraction `strength` of the clip."""
    last = int((1 - strength) * (clip.shape[0] - 1))
    return with_poses(clip, _poses(clip)[np.minimum(np.arange(clip.shape[0]), last)])


def _invert_poses(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    return with_poses(clip, np.linalg.inv(_poses(clip)))


def _erase_motion(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    assert clip.motion is not None
    static = replace(clip.motion, dynamic=np.zeros_like(clip.motion.dynamic))
    return _change_scene_flow(clip.with_(motion=static), np.zeros_like)


def _skew_scene_flow(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    """Adds to scene flow an error of `strength` times its length, in one random direction."""
    axis = rng.normal(size=3)
    axis *= strength / np.linalg.norm(axis)
    return _change_scene_flow(clip, lambda flow: flow + np.linalg.norm(flow, axis=-1, keepdims=True) * axis)


def _shift_scene_flow(clip: AnnotatedClip, strength: float, rng: np.random.Generator) -> AnnotatedClip:
    """Adds `strength` times the median depth to each axis of the scene flow, as if camera motion leaked into it."""
    offset = strength * _median_depth(clip)
    return _change_scene_flow(clip, lambda flow: flow + offset)


CORRUPTIONS = (
    Corruption(
        name="scale_drift", what="depth grows by {:.0%} through the clip", apply=_drift_scale, mild=0.05, harmful=0.4
    ),
    Corruption(
        name="scale_flicker",
        what="depth scale of each frame off by {:.1%}",
        apply=_flicker_scale,
        mild=0.01,
        harmful=0.2,
    ),
    Corruption(
        name="other_unit", what="depth {:.0%} larger than the cameras' unit", apply=_change_unit, mild=0.03, harmful=0.5
    ),
    Corruption(name="uneven_depth", what="depth of patches off by {:.0%}", apply=_bend_depth, mild=0.02, harmful=0.2),
    Corruption(name="wide_edges", what="near surfaces {:.0f} px too wide", apply=_widen_edges, mild=3.0, harmful=24.0),
    Corruption(
        name="center_jitter",
        what="centers off by {:.2%} of the depth",
        apply=_jitter_centers,
        mild=0.0003,
        harmful=0.02,
    ),
    Corruption(
        name="rotation_jitter",
        what="cameras rotated by {:.2f}° an axis",
        apply=_jitter_rotations,
        mild=0.02,
        harmful=0.5,
    ),
    Corruption(name="focal_error", what="focal length off by {:.0%}", apply=_change_focal, mild=0.03, harmful=0.5),
    Corruption(name="zoom", what="focal length drifts by {:.0%}", apply=_zoom, mild=0.02, harmful=0.5),
    Corruption(
        name="flow_noise", what="flow of patches off by {:.1f} px", apply=_add_flow_noise, mild=0.5, harmful=6.0
    ),
    Corruption(
        name="swapped_poses", what="{:.0f} pairs of cameras exchanged", apply=_swap_poses, mild=None, harmful=2.0
    ),
    Corruption(
        name="frozen_camera", what="the camera stops for the last {:.0%}", apply=_freeze_camera, mild=None, harmful=0.9
    ),
    Corruption(
        name="inverted_poses",
        what="world-from-camera is camera-from-world",
        apply=_invert_poses,
        mild=None,
        harmful=1.0,
    ),
    Corruption(name="missed_objects", what="no pixel is marked dynamic", apply=_erase_motion, mild=None, harmful=1.0),
    Corruption(
        name="wrong_scene_flow",
        what="scene flow off by {:.0%} of itself",
        apply=_skew_scene_flow,
        mild=0.05,
        harmful=1.0,
    ),
    Corruption(
        name="leaking_scene_flow", what="all moves {:.1%} of depth", apply=_shift_scene_flow, mild=None, harmful=0.005
    ),
)


def _poses(clip: AnnotatedClip) -> Float64[np.ndarray, "T 4 4"]:
    assert clip.cameras is not None
    return clip.cameras.world_from_cam


def _change_scene_flow(clip: AnnotatedClip, change: Callable[[np.ndarray], np.ndarray]) -> AnnotatedClip:
    """Applies `change` to the scene flow between frames, and to that between latent frames."""
    assert clip.motion is not None
    flows = {"scene_flow": clip.motion.scene_flow, "key_scene_flow": clip.motion.key_scene_flow}
    changed = {name: change(flow).astype(np.float32) for name, flow in flows.items() if flow is not None}
    return clip.with_(motion=replace(clip.motion, **changed))


def _median_depth(clip: AnnotatedClip) -> float:
    assert clip.depth is not None
    return float(np.median(clip.depth.z[clip.depth.valid]))


def _make_flow_noise(like: Float32[np.ndarray, "P H W 2"], rng: np.random.Generator) -> np.ndarray:
    noise = np.empty(like.shape)
    for pair, axis in np.ndindex(len(like), 2):
        noise[pair, ..., axis] = _smooth_noise(like.shape[1:3], 0.03, rng)
    return noise


def _smooth_noise(shape: tuple[int, ...], patch_size: float, rng: np.random.Generator) -> Float64[np.ndarray, "H W"]:
    """Draws blurred noise with a standard deviation of 1. `patch_size` is a fraction of the longer image side."""
    sigma = patch_size * max(shape)
    noise = cv2.GaussianBlur(rng.normal(size=shape), (0, 0), sigma)
    return (noise - noise.mean()) / noise.std()

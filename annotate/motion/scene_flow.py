"""Computes scene flow by equation 5 of the paper, and tests where it is valid.

scene_flow_t(u) = P_{t+1}(u + F_t(u)) - P_t(u)   where dynamic, else exactly 0;  P: world-frame points.
"""

from functools import partial
from typing import Literal, Protocol, runtime_checkable

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32, Int64
from torch import Tensor

from ...shared import camera
from ...shared.clip import AnnotatedClip, Flow, Points
from ...shared.geometry import filters, warp
from ...shared.geometry.nearest import box_of
from ..labels import Inputs, Labels, SceneFlow
from .model.adopt import adopt_vectors

BOUNDARY_PX = 2
"""The width of the boundary of a dynamic object, where flow and depth are unreliable."""


@runtime_checkable
class Options(Protocol):
    """The options of `annotate.motion.options` that scene flow reads."""

    max_depth_ratio: float
    max_uncertainty: float
    max_speed_ratio: float


def find_scene_flow(clip: Inputs, config: Options, device: str = "cpu") -> Labels:
    """Computes a clip's scene flow between adjacent frames, and between the VAE's latent frames (every fourth).

    A dataset's scene flow is kept, and a 4-D model's is used at the dynamic pixels. Where neither has a value, the
    scene flow comes from optical flow and depth, on `device`.
    """
    assert clip.motion is not None
    assert clip.flow is not None
    assert clip.key_flow is not None
    estimator = _SceneFlowEstimator(clip, config, device)
    scores = {"motion_dynamic": float(clip.motion.dynamic_in_scene.mean())}

    def estimate(flow: Flow, prefix: str) -> tuple[np.ndarray, np.ndarray]:
        vectors, valid, shares = estimator(flow)
        scores.update({f"{prefix}{test}": share for test, share in shares.items()})
        return vectors, valid

    given = clip.raw_scene_flow
    of_dataset = given if given is not None and given.z is None else None
    vectors, valid = estimate(clip.flow, "motion_kept_")
    if of_dataset is not None:
        np.copyto(vectors, of_dataset.vectors, where=of_dataset.valid[..., None])
        valid |= of_dataset.valid

    if of_dataset is not None and of_dataset.key_vectors is not None:
        key_vectors, key_valid = of_dataset.key_vectors, of_dataset.key_valid
    else:
        key_vectors, key_valid = estimate(clip.key_flow, "motion_kept_key_")

    scene_flow = SceneFlow(vectors=vectors, valid=valid, key_vectors=key_vectors, key_valid=key_valid)
    labels = Labels(scene_flow=scene_flow, scores=scores)
    if given is None or of_dataset is not None:
        return labels
    return labels | adopt_vectors(clip, given, scene_flow)


class _SceneFlowEstimator:
    """Computes scene flow from flow and depth (equation 5 of the paper) at the dynamic pixels of a clip."""

    def __init__(self, clip: AnnotatedClip, config: Options, device: str) -> None:
        """Collects the labels that scene flow needs, and marks the dynamic pixels that lie on no depth edge."""
        geometry = clip.points or clip.depth
        assert geometry is not None
        assert clip.motion is not None
        assert clip.cameras is not None

        self._config = config
        self._device = device
        self._cameras = clip.cameras
        self._times = clip.frame_times
        self._points = clip.points
        self._dynamic = clip.motion.dynamic
        self._instances = clip.motion.instances
        self._z = geometry.p_cam[..., 2] if isinstance(geometry, Points) else geometry.z
        self._has_depth = geometry.valid
        self._unknown = clip.motion.unknown

        self._smooth = np.stack(
            [
                _exclude_depth_edges(*frame, config.max_depth_ratio)
                for frame in zip(self._z, self._has_depth & self._dynamic)
            ]
        )

    def __call__(
        self, flow: Flow
    ) -> tuple[Float32[np.ndarray, "P H W 3"], Bool[np.ndarray, "P H W"], dict[str, float]]:
        """Lifts optical flow to 3-D scene flow in world coordinates, using the clip's depth and cameras.

        Returns the vectors, their validity mask, and the pass rate of each validity test on the dynamic pixels. Static
        pixels are exactly 0, and valid where their depth is. Pixels of unknown motion are 0, and never valid.
        """
        starts = slice(0, len(flow.forward) * flow.stride, flow.stride)
        valid = np.ascontiguousarray(self._has_depth[starts] & ~self._dynamic[starts])
        if self._unknown is not None:
            valid &= ~self._unknown[starts]
        vectors = np.zeros((*valid.shape, 3), np.float32)

        pairs = [pair for pair, dynamic in enumerate(self._dynamic[starts]) if dynamic.any()]
        if not pairs:
            return vectors, valid, {}
        indices = [np.flatnonzero(self._dynamic[pair * flow.stride]) for pair in pairs]
        lifted = [self._compute_displacements(flow, pair, index) for pair, index in zip(pairs, indices)]
        names = list(lifted[0][1])
        moved = torch.cat([displacements for displacements, _ in lifted])
        passes = filters.download(torch.cat([torch.stack([*tests.values()]) for _, tests in lifted], 1))
        shares = {name: np.count_nonzero(passed) / len(passed) for name, passed in zip(names, passes)}

        # Discard the outliers in speed, and store the rest.
        counts = [len(index) for index in indices]
        durations = (np.diff(self._times[:: flow.stride]) / flow.stride).astype(np.float32)
        speeds = filters.download(moved.norm(dim=-1)) / durations[pairs].repeat(counts)
        is_kept = passes.all(0)
        if count := np.count_nonzero(is_kept):
            is_kept &= speeds <= self._config.max_speed_ratio * np.percentile(speeds[is_kept], 99.5)
            shares["speed"] = np.count_nonzero(is_kept) / count
            by_pair = (np.split(values, np.cumsum(counts)) for values in (filters.download(moved), is_kept))
            for pair, index, displacements, kept in zip(pairs, indices, *by_pair):
                vectors[pair].reshape(-1, 3)[index[kept]] = displacements.compress(kept, 0)
                self._mark_valid_and_fill_boundary(pair * flow.stride, index[kept], vectors[pair], valid[pair])
        shares["all"] = np.count_nonzero(is_kept) / sum(counts)
        return vectors, valid, {name: float(share) for name, share in shares.items()}

    def _compute_displacements(
        self, flow: Flow, pair: int, pixels: Int64[np.ndarray, " N"]
    ) -> tuple[Float32[Tensor, "N 3"], dict[str, Bool[Tensor, " N"]]]:
        """Lifts the optical flow of one frame pair to 3-D displacements in the world, at these flat pixel indices.

        Also returns which pixels pass each test of reliability, such as forward-backward consistency.
        """
        t = pair * flow.stride
        later = (pair + 1) * flow.stride
        height, width = self._z.shape[1:]
        upload = partial(filters.upload, device=self._device)
        index = upload(pixels)

        def at_start(image: np.ndarray) -> Tensor:
            return upload(image).flatten(0, 1).index_select(0, index)

        def at_end(image: np.ndarray, mode: Literal["bilinear", "nearest"] = "bilinear") -> Tensor:
            return warp.sample(upload(image).float().reshape(height, width, -1), ends, mode=mode).squeeze(-1)

        # Arithmetic on pairs of numbers is several times faster in column-major order.
        uv = torch.stack((index % width, index // width)).float().T + camera.CENTER
        forward = at_start(flow.forward[pair])
        ends = uv + forward
        tests = {
            "in_bounds": warp.in_bounds(ends, height, width),
            "cycle": warp.round_trip(forward, upload(flow.backward[pair]), uv).is_consistent(),
            "depth_here": at_start(self._has_depth[t]),
            "depth_there": at_end(self._has_depth[later]) > 0.999,  # at all four pixels around
            "edge_here": at_start(self._smooth[t]),
            "edge_there": at_end(self._smooth[later]) > 0.999,
            "moving_there": at_end(self._dynamic[later], "nearest") > 0,
        }
        if self._instances is not None:
            tests["instance"] = at_end(self._instances[later], "nearest") == at_start(self._instances[t])
        if flow.uncertainty is not None:
            tests["uncertainty"] = at_start(flow.uncertainty[pair]) < self._config.max_uncertainty

        if self._points is not None:
            start, end = at_start(self._points.p_cam[t]), at_end(self._points.p_cam[later])
        else:
            intrinsics = upload(self._cameras.intrinsics).float()
            start = camera.unproject(uv, at_start(self._z[t]), intrinsics[t])
            end = camera.unproject(ends, at_end(self._z[later]), intrinsics[later])
        poses = self._cameras.world_from_cam[[t, later]]
        poses[:, :3, 3] -= poses[0, :3, 3]  # single precision is too coarse far from the origin
        world_from_start, world_from_end = upload(poses).float()
        return camera.transform(world_from_end, end) - camera.transform(world_from_start, start), tests

    def _mark_valid_and_fill_boundary(
        self,
        t: int,
        index: Int64[np.ndarray, " N"],
        vectors: Float32[np.ndarray, "H W 3"],
        valid: Bool[np.ndarray, "H W"],
    ) -> None:
        """Marks the scene flow at the flat pixel indices `index` as valid, and extends it to object boundaries.

        A boundary pixel copies the nearest valid pixel, if that has about the same depth and belongs to the same
        instance. `vectors` and `valid` are changed in place.
        """
        passed = np.zeros(valid.shape, np.uint8)
        passed.reshape(-1)[index] = 1

        # Find the boundary pixels, and the nearest valid pixel of each.
        disk = np.hypot(*(np.indices((2 * BOUNDARY_PX + 1,) * 2) - BOUNDARY_PX))
        near = cv2.dilate(passed, (disk <= BOUNDARY_PX).view(np.uint8)) > passed
        v, u = np.divmod(np.flatnonzero(near & self._dynamic[t] & self._has_depth[t]), valid.shape[1])
        dv, du = np.unravel_index(np.argsort(disk, None, kind="stable")[: np.sum(disk <= BOUNDARY_PX)], disk.shape)
        nearest = np.pad(passed, BOUNDARY_PX)[v[:, None] + dv, u[:, None] + du].argmax(1)
        source = v + dv[nearest] - BOUNDARY_PX, u + du[nearest] - BOUNDARY_PX

        ratio = self._z[t][v, u] / self._z[t][source]
        same_surface = (ratio < self._config.max_depth_ratio) & (ratio > 1 / self._config.max_depth_ratio)
        if self._instances is not None:
            same_surface &= self._instances[t][v, u] == self._instances[t][source]
        vectors[v[same_surface], u[same_surface]] = vectors[source][same_surface]
        valid[v[same_surface], u[same_surface]] = True
        valid |= passed.view(bool)


def _exclude_depth_edges(
    z: Float32[np.ndarray, "H W"], mask: Bool[np.ndarray, "H W"], ratio: float
) -> Bool[np.ndarray, "H W"]:
    """Returns `mask` without the pixels whose 3x3 window spans a depth ratio of `ratio` or more.

    Only depths within the mask are compared, so its own boundary is no edge.
    """
    smooth = np.zeros(mask.shape, bool)
    if mask.any():
        box = box_of(mask)
        kernel = np.ones((3, 3), np.uint8)
        farthest = cv2.dilate(np.where(mask[box], z[box], 0), kernel)
        nearest = cv2.erode(np.where(mask[box], z[box], np.inf), kernel)
        smooth[box] = mask[box] & (farthest / ratio < nearest)
    return smooth

"""Turns a network's depth in some frames into that of a whole clip: first the static scene, then moving objects."""

from collections.abc import Sequence
from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float32

from ....shared.clip import AnnotatedClip
from ....shared.geometry import stacks
from ....shared.geometry.flow import nearest_values
from ....shared.geometry.nearest import nearest
from ...cameras.geometry.triangulate import Triangulation
from ...cameras.inputs.rough_depth import to_log
from ...flow.grid import FlowGrid
from ...flow.workspace import Workspace
from .. import scores as depth_scores
from ..views import Map, PosedFrames
from . import bodies, correction, static
from .trust import EDGE_STEP, HALO_SHARE, measure_blur


@dataclass(frozen=True, kw_only=True, eq=False)
class AssembledDepth:
    """The final depth of all frames of a clip, combined from the static scene and the moving objects."""

    z: Float32[np.ndarray, "T H W"]
    """Depth in the unit of the cameras; 0 where there is none."""
    sigma: Float32[np.ndarray, "T h w"]
    """The standard deviation of ln z, on the grid of the triangulation."""
    log_unit: float
    """The logarithm of the scale from the cameras' unit to the network's."""
    scores: dict[str, float]


def assemble_depth(
    clip: AnnotatedClip, network_z: Float32[np.ndarray, "K H W"], triangulation: Triangulation, workspace: Workspace
) -> AssembledDepth:
    """Builds temporally consistent depth for all frames of a clip, from a network's depth in some of them.

    The static scene is corrected by triangulation and fused across frames. Moving objects are then solved separately.
    `network_z` is the network's depth in `triangulation.frames`, with 0 where it gave none.
    """
    assert clip.cameras is not None
    assert clip.motion is not None
    assert clip.flow is not None
    frames = triangulation.frames
    grid = (triangulation.precision.shape[1], triangulation.precision.shape[2])
    size = clip.shape[1:]
    views = PosedFrames.of(workspace.frames, clip.cameras)

    # Separate the static scene from the moving objects.
    ids = bodies.label_moving_objects(clip.motion)
    empty = _find_pixels_without_depth(clip, network_z, frames)
    references = static.choose_reference_frames(len(frames))
    blur = measure_blur(to_log(network_z[references]), ids[frames][references])
    log_z = np.stack([_remove_flying_pixels(to_log(frame)) for frame in network_z])
    scene = np.stack([_extract_static_scene(frame, ids[t] > 0, empty[t], blur) for frame, t in zip(log_z, frames)])

    # Correct and fuse the static scene on a coarse grid.
    coarse = stacks.resized(scene, grid, cv2.INTER_NEAREST_EXACT)
    corrected = correction.correct_by_triangulation(
        coarse, frames, triangulation, views.resize((2 * grid[0], 2 * grid[1]))
    )
    coarse_views = views.resize(grid)
    scores, contradiction = depth_scores.score_multiview_consistency(corrected.log_z, frames, coarse_views)
    merged, flicker = static.fuse_depth_maps(corrected.log_z, frames, coarse_views)

    # Apply only the change at full resolution, which keeps the network's detail.
    changes = merged - coarse
    for k, change in enumerate(changes):
        scene[k] += cv2.resize(_fill_nans(change, float(corrected.scales[k])), size[::-1])
    propagated = static.propagate_depth(scene, frames, views, (ids == 0) & ~empty)
    z = np.fromiter(propagated, np.dtype((np.float32, size)), count=len(ids))  # a list would hold all maps twice

    # Add the moving objects, and convert log depth to depth.
    evidence = bodies.DepthEvidence(
        frames=frames, network=log_z, scales=corrected.scales, gains=changes, blur=blur, flicker=flicker
    )
    bodies.paint_object_depth(z, ids, evidence, clip)
    for t in range(len(z)):  # in place, and a frame at a time: it fits the processor's cache
        z[t] = np.fmax(np.exp(z[t]), 0) * ~empty[t]

    sigma = _propagate_sigma(np.maximum(corrected.sigma, contradiction), frames, workspace.follow(clip.flow))
    sigma[stacks.resized_mask(ids, grid) > 0] = correction.NETWORK_SIGMA
    return AssembledDepth(z=z, sigma=sigma, log_unit=-float(np.median(corrected.scales)), scores=scores)


def _find_pixels_without_depth(
    clip: AnnotatedClip, network_z: Float32[np.ndarray, "K H W"], frames: Sequence[int]
) -> Bool[np.ndarray, "T H W"]:
    """Marks the pixels that get no depth: the sky, overlays such as logos, and those that the network left invalid."""
    assert clip.motion is not None
    empty = np.zeros(clip.shape, bool)
    empty[frames] = network_z <= 0
    for masks in (clip.motion.sky, clip.overlay):
        if masks is not None:
            empty |= masks
    return empty


def _remove_flying_pixels(log_z: Map) -> Map:
    """Sharpens the edges of a log depth map in place, by snapping each flying pixel to the neighbor closer in depth."""
    for rows in (log_z, log_z.T):  # along one axis at a time, or the corners where three surfaces meet would count too
        near = np.minimum(rows[:-2], rows[2:])
        far = np.maximum(rows[:-2], rows[2:])
        between = rows[1:-1]
        is_flying = np.minimum(between - near, far - between) > EDGE_STEP / 2
        near, far = near[is_flying], far[is_flying]
        between[is_flying] = np.where(2 * between[is_flying] < near + far, near, far)
    return log_z


def _extract_static_scene(
    log_z: Map, moving: Bool[np.ndarray, "h w"], empty: Bool[np.ndarray, "h w"], blur: float
) -> Map:
    """Returns a log depth map of the static scene alone, with NaN on the `moving` objects and the `empty` pixels.

    The halo of background pixels that a blurry network pulls towards an object is removed too.
    `blur`, from 0 to 1, sets the halo's width.
    """
    kernel = np.ones((2 * round(blur * HALO_SHARE * max(log_z.shape)) + 1,) * 2, np.uint8)
    around = cv2.dilate(moving.view(np.uint8), kernel) > 0
    scene = np.where(moving | empty, np.float32(np.nan), log_z)
    halo, beyond = nearest(np.isfinite(scene) & ~around, np.isfinite(scene) & around)
    scene[halo] = np.where(scene[halo] < scene[beyond] - EDGE_STEP, np.nan, scene[halo])
    return scene


def _fill_nans(values: Map, default: float) -> Map:
    """Gives each NaN the nearest value, or the default if there is none."""
    missing, source = nearest(np.isfinite(values), np.isnan(values))
    values = values.copy()
    values[missing] = values[source]
    return np.nan_to_num(values, nan=default)


def _propagate_sigma(
    sigma: Float32[np.ndarray, "K h w"], frames: list[int], grid: FlowGrid
) -> Float32[np.ndarray, "T h w"]:
    """Propagates the standard deviation of log depth along the optical flow, from `frames` to all frames."""
    spread = np.full((len(grid.frames.rgb), *sigma.shape[1:]), correction.NETWORK_SIGMA, np.float32)
    spread[frames] = sigma

    size = sigma.shape[1], sigma.shape[2]
    for t, sides in grid.reduced().reduced(size).from_both_sides(frames, size):
        spread[t] = sum(share * nearest_values(spread[key], at) for key, share, at, _ in sides)
    return spread

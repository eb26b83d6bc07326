"""Turns a network's depth in some frames into the depth of a clip, layer by layer: the sky, the static scene and the instances."""

from collections.abc import Sequence
from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float32

from ....shared.clip import AnnotatedClip
from ....shared.geometry.nearest import nearest
from ...cameras.rough_depth import to_log
from ...cameras.triangulate import Triangulation
from ...flow import warping
from .. import scores as depth_scores
from ..views import Map, PosedFrames
from . import bodies, correction, static
from .trust import EDGE_STEP, HALO_SHARE, measure_blur


@dataclass(frozen=True, kw_only=True, eq=False)
class Layered:
    z: Float32[np.ndarray, "T H W"]
    """Depth in the unit of the cameras; 0 where there is none."""
    sigma: Float32[np.ndarray, "T h w"]
    """The standard deviation of ln z, on the grid of the triangulation."""
    log_unit: float
    """The logarithm of the scale from the cameras' unit to the network's."""
    scores: dict[str, float]


def build(clip: AnnotatedClip, seen: Float32[np.ndarray, "K H W"], found: Triangulation) -> Layered:
    """Builds the depth of all frames from `seen`: the network's z in the triangulated frames, 0 where it gave none."""
    assert clip.cameras is not None
    assert clip.motion is not None
    assert clip.flow is not None
    frames = found.frames
    grid = (found.precision.shape[1], found.precision.shape[2])
    size = clip.shape[1:]
    views = PosedFrames.of(clip)
    ids = bodies.find_ids(clip.motion)
    empty = _without_depth(clip, seen, frames)
    some = static.choose_anchors(len(frames))
    blur = measure_blur(to_log(seen[some]), ids[frames][some])
    log_z = np.stack([_sharpen(to_log(one)) for one in seen])
    scene = np.stack([_cut_out(one, ids[t] > 0, empty[t], blur) for one, t in zip(log_z, frames)])

    coarse = warping.resized(scene, grid, cv2.INTER_NEAREST_EXACT)
    corrected = correction.correct(coarse, frames, found, views.resize((2 * grid[0], 2 * grid[1])))
    coarse_views = views.resize(grid)
    scores, contradiction = depth_scores.compare_views(corrected.log_z, frames, coarse_views)
    merged, flicker = static.merge(corrected.log_z, frames, coarse_views)
    changes = merged - coarse
    for k, change in enumerate(changes):
        scene[k] += cv2.resize(_fill(change, float(corrected.scales[k])), size[::-1])
    z = np.stack(list(static.carry(scene, frames, views, (ids == 0) & ~empty)))

    evidence = bodies.Evidence(
        frames=frames, network=log_z, scales=corrected.scales, gains=changes, blur=blur, flicker=flicker
    )
    bodies.paint(z, ids, evidence, clip)
    for t in range(len(z)):  # in place, and a frame at a time: it fits the processor's cache
        z[t] = np.fmax(np.exp(z[t]), 0) * ~empty[t]
    sigma = _spread_sigma(np.maximum(corrected.sigma, contradiction), frames, clip)
    sigma[warping.resized_mask(ids, grid) > 0] = correction.NETWORK_SIGMA
    return Layered(z=z, sigma=sigma, log_unit=-float(np.median(corrected.scales)), scores=scores)


def _without_depth(
    clip: AnnotatedClip, seen: Float32[np.ndarray, "K H W"], frames: Sequence[int]
) -> Bool[np.ndarray, "T H W"]:
    """The sky, overlays, and the pixels to which the network gave no depth."""
    assert clip.motion is not None
    empty = np.zeros(clip.shape, bool)
    empty[frames] = seen <= 0
    for masks in (clip.motion.sky, clip.overlay):
        if masks is not None:
            empty |= masks
    return empty


def _sharpen(log_z: Map) -> Map:
    """Removes flying pixels at depth edges, in place: each takes the depth of the neighbor that is closer to it in depth."""
    for rows in (log_z, log_z.T):  # along one axis at a time, or the corners where three surfaces meet would count too
        near = np.minimum(rows[:-2], rows[2:])
        far = np.maximum(rows[:-2], rows[2:])
        between = rows[1:-1]
        floats = np.minimum(between - near, far - between) > EDGE_STEP / 2
        between[floats] = np.where(2 * between < near + far, near, far)[floats]
    return log_z


def _cut_out(log_z: Map, moving: Bool[np.ndarray, "h w"], empty: Bool[np.ndarray, "h w"], blur: float) -> Map:
    """The static scene alone: without the bodies, and without the halo of pixels that a network's blur pulls towards them."""
    kernel = np.ones((2 * round(blur * HALO_SHARE * max(log_z.shape)) + 1,) * 2, np.uint8)
    around = cv2.dilate(moving.view(np.uint8), kernel) > 0
    scene = np.where(moving | empty, np.float32(np.nan), log_z)
    halo, beyond = nearest(np.isfinite(scene) & ~around, np.isfinite(scene) & around)
    scene[halo] = np.where(scene[halo] < scene[beyond] - EDGE_STEP, np.nan, scene[halo])
    return scene


def _fill(values: Map, default: float) -> Map:
    """Gives each NaN the nearest value, or the default if there is none."""
    missing, source = nearest(np.isfinite(values), np.isnan(values))
    values = values.copy()
    values[missing] = values[source]
    return np.nan_to_num(values, nan=default)


def _spread_sigma(
    sigma: Float32[np.ndarray, "K h w"], frames: list[int], clip: AnnotatedClip
) -> Float32[np.ndarray, "T h w"]:
    """Propagates the standard deviation of ln z along the flow, from the seen frames to all frames."""
    assert clip.flow is not None
    spread = np.full((len(clip.rgb), *sigma.shape[1:]), correction.NETWORK_SIGMA, np.float32)
    spread[frames] = sigma
    flow = warping.reduced(warping.reduced(clip.flow), (sigma.shape[1], sigma.shape[2]))
    for t, sides in warping.from_both_sides(flow, frames, sigma.shape[1:]):
        spread[t] = sum(share * warping.nearest_values(spread[key], at) for key, share, at, _ in sides)
    return spread

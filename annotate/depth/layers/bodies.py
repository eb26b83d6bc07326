"""The layers of the instances that move. Each has a distance in every frame, and a shape around that distance.

A network knows where a body is far better than where its parts are, and along the boundary it mixes the body with the background.
So the distance is solved from all that speaks of it (see `distance`), and the shape is read from the interior only and steadied.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32
from scipy import ndimage

from annotate.depth.layers import distance
from annotate.depth.views import Map
from annotate.flow import warping
from annotate.flow.pairs import read
from annotate.instances.classes import DEFORMABLE
from shared import camera
from shared.clip import AnnotatedClip, Cameras, Flow, Motion
from shared.geometry.nearest import box_of, nearest
from shared.geometry.solver import cauchy_weight

MIN_PIXELS = 200
"""Dynamic pixels outside all instances make a body if so many of them hang together in space and time."""
RELIEF, DEFORMABLE_RELIEF = 1.5, 0.4
"""How far a part may be before or behind its body, in sizes of the body: the square root of its area."""
MEMORY_S, DEFORMABLE_MEMORY_S = 0.4, 3.0
"""The time over which a shape is steadied. A network follows the rotation of a car, but only guesses where a limb is."""

MAX_TOUCHING = 0.1
"""A body with other bodies along a larger share of its boundary may be covered by them."""
_STEPS = ((-2, 0), (2, 0), (0, -2), (0, 2))

Mask = Bool[np.ndarray, "h w"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Evidence:
    """What is known of depth before the instances have any. All is ln z."""

    frames: list[int]
    network: Float32[np.ndarray, "K H W"]
    """In these frames, in the network's unit."""
    scales: Float32[np.ndarray, " K"]
    """What brings each of them as a whole to the unit of the cameras."""
    gains: Float32[np.ndarray, "K h w"]
    """What the static layer gained over the network in all, on a coarse grid; NaN outside it."""
    scene: Float32[np.ndarray, "T H W"]
    """The static layer, at least outside the instances."""


def find_ids(motion: Motion) -> Int32[np.ndarray, "T H W"]:
    """The IDs of the instances that move at some time, and further ones for the dynamic pixels outside all instances."""
    ids = np.zeros(motion.dynamic.shape, np.int32)
    count = 0
    if motion.instances is not None:
        count = int(motion.instances.max())
        moves = np.bincount(motion.instances[motion.dynamic], minlength=count + 1) > 0
        ids = (np.arange(count + 1, dtype=np.int32) * moves)[motion.instances]
    if (loose := motion.dynamic & (ids == 0)).any():
        parts = np.zeros_like(ids)
        ndimage.label(loose, output=parts)
        parts = parts[loose]
        is_large = np.bincount(parts) >= MIN_PIXELS
        ids[loose] = ((count + np.cumsum(is_large)) * is_large)[parts]
    return ids


@dataclass(frozen=True, kw_only=True, eq=False)
class _Patch:
    """One body in one frame."""

    t: int
    number: int
    box: tuple[slice, slice]
    mask: Mask
    """Within the box."""


def paint(
    log_z: Float32[np.ndarray, "T H W"], ids: Int32[np.ndarray, "T H W"], known: Evidence, clip: AnnotatedClip
) -> None:
    """Writes the depth of all bodies over that of the static scene, in place."""
    assert clip.cameras is not None
    assert clip.flow is not None
    assert clip.motion is not None
    if not (patches := list(_find_patches(ids))):
        return
    deforms = np.zeros(max(ids.max(), len(clip.motion.classes)) + 1, bool)
    deforms[1 : len(clip.motion.classes) + 1] = [name in DEFORMABLE for name in clip.motion.classes]
    sightings: dict[int, dict[int, distance.Sighting]] = {}
    shapes = np.full(known.network.shape, np.nan, np.float32)
    for patch in patches:
        network = np.nan
        if patch.t in known.frames:
            k, size = known.frames.index(patch.t), np.sqrt(patch.mask.sum()) / clip.cameras.intrinsics[patch.t, 0]
            relief = size * (DEFORMABLE_RELIEF if deforms[patch.number] else RELIEF)
            network, shape = _read_network(known.network[k][patch.box], patch.mask, relief)
            network += _local_gain(known, k, network, patch.box)
            shapes[k][patch.box][patch.mask] = shape[patch.mask]
        sighting = _sight(patch, ids[patch.t], clip.motion.dynamic[patch.t], known.scene[patch.t], network)
        sightings.setdefault(patch.number, {})[patch.t] = sighting
    distances = _solve_distances(sightings, clip.cameras, clip.fps)
    memory = np.exp(-1 / (np.where(deforms, DEFORMABLE_MEMORY_S, MEMORY_S) * clip.fps)).astype(np.float32)
    steady = _steady(shapes, known.frames, ids, clip.flow, memory)
    small_ids = warping.resized_mask(ids, steady.shape[1:])
    for patch in patches:
        shape = _enlarge(steady[patch.t], small_ids[patch.t] == patch.number, patch, ids.shape[1:])
        log_z[patch.t][patch.box][patch.mask] = distances[patch.number][patch.t] + shape


def _solve_distances(
    sightings: dict[int, dict[int, distance.Sighting]], cameras: Cameras, fps: float
) -> dict[int, dict[int, float]]:
    """ln z of each body by frame. One that the network never saw, such as a ball, is as far as a body that it touches."""
    unseen = [number for number, seen in sightings.items() if all(np.isnan(one.network) for one in seen.values())]
    solved = {number: distance.solve(seen, cameras, fps) for number, seen in sightings.items() if number not in unseen}
    of_unseen = {}
    for number in unseen:
        seen = sightings[number]
        beside = {t: replace(one, network=solved[one.touches][t]) for t, one in seen.items() if one.touches in solved}
        of_unseen[number] = distance.solve(seen | beside, cameras, fps)
    return solved | of_unseen


def _find_patches(ids: Int32[np.ndarray, "T H W"]) -> Iterator[_Patch]:
    for t, frame in enumerate(ids):
        for number, box in enumerate(ndimage.find_objects(frame), 1):
            if box is not None:
                yield _Patch(t=t, number=number, box=box, mask=frame[box] == number)


def _read_network(log_z: Map, mask: Mask, relief: float) -> tuple[float, Map]:
    """The distance and the shape that a network gives a body, from the interior of its mask. The shape stays within `relief`."""
    inside = cv2.distanceTransform(np.pad(mask.view(np.uint8), 1), cv2.DIST_L2, 3)[1:-1, 1:-1]
    interior = (inside >= min(3.0, inside.max() / 2)) & np.isfinite(log_z)
    if not interior.any():
        return np.nan, np.full_like(log_z, np.nan)
    middle = float(np.median(log_z[interior]))
    shape = (relief * np.tanh((log_z - middle) / relief)).astype(np.float32)
    boundary, source = nearest(interior, mask & ~interior)
    shape[boundary] = shape[source]
    return middle, shape


def _local_gain(known: Evidence, k: int, log_z: float, box: tuple[slice, slice]) -> float:
    """What the static scene gained around a body and at its depth. The body gains the same, so that it stays on the ground."""
    gains, size = known.gains[k] - known.scales[k], known.network.shape[1:]
    (network,) = warping.resized(known.network[k : k + 1], gains.shape, cv2.INTER_NEAREST_EXACT)
    reach, step = max(side.stop - side.start for side in box) // 2 + 16, size[0] / len(gains)
    around = tuple(slice(int(max(side.start - reach, 0) / step), int((side.stop + reach) / step)) for side in box)
    weights = cauchy_weight((network[around] - log_z) ** 2, 0.15) ** 2 * np.isfinite(gains[around])
    return float(known.scales[k] + np.nansum(weights * gains[around]) / (np.nansum(weights) + 0.02 * weights.size))


def _sight(
    patch: _Patch, ids: Int32[np.ndarray, "h w"], dynamic: Mask, scene: Map, network: float
) -> distance.Sighting:
    """What one frame shows of a body's distance."""
    rows, columns = (indices + side.start for indices, side in zip(np.nonzero(patch.mask), patch.box))
    height, width = ids.shape
    is_cut = min(rows[0], columns.min()) < 2 or rows[-1] >= height - 2 or columns.max() >= width - 2
    beside = [ids[(rows + down).clip(0, height - 1), (columns + right).clip(0, width - 1)] for down, right in _STEPS]
    outside = np.concatenate(beside)
    outside = outside[outside != patch.number]
    is_covered = np.count_nonzero(outside) > MAX_TOUCHING * len(outside)
    lowest = columns[rows >= rows[-1] - 1]
    ground, slope = np.nan, np.nan
    if rows[-1] + 4 < height and not ids[rows[-1] + 4, lowest].any():
        ground, below = np.median(scene[rows[-1] + np.array([[1], [4]]), lowest], 1)
        slope = (ground - below) / 3
    behind = scene[rows, columns][::7]
    return distance.Sighting(
        center=np.array((columns.mean(), rows.mean())) + camera.CENTER,
        size_px=float(np.sqrt(len(rows))),
        is_whole=not is_cut and not is_covered,
        moves=bool(dynamic[rows, columns].any()),
        touches=int(np.bincount(outside[outside > 0]).argmax()) if is_covered else 0,
        network=network,
        ground=float(ground),
        ground_slope=float(slope),
        behind=float(np.nanmedian(behind)) if np.isfinite(behind).any() else np.nan,
    )


def _steady(
    shapes: Float32[np.ndarray, "K H W"],
    frames: list[int],
    ids: Int32[np.ndarray, "T H W"],
    flow: Flow,
    memory: Float32[np.ndarray, " I"],
) -> Float32[np.ndarray, "T h w"]:
    """The shapes in all frames, on the grid of the tracks: their mean along the flow, in which farther frames count less.

    `memory` is what a frame counts in the next one, by ID. A pixel that flow takes out of its body continues the
    track of the nearest one that stays inside.
    """
    flow = warping.reduced(flow)
    size = flow.forward.shape[1:3]
    ids, grid = warping.resized_mask(ids, size), warping.pixel_grid(size)
    small = warping.resized(shapes, size, cv2.INTER_NEAREST_EXACT)
    own = np.zeros((len(ids), *size, 2), np.float32)
    own[frames] = np.stack((np.nan_to_num(small), np.isfinite(small)), -1)
    total = own.copy()
    for sign in (1, -1):
        carried = np.zeros_like(own[0])
        for t in range(len(ids))[::sign][1:]:
            at = warping.moved(flow, t, -sign, grid)
            stays = warping.nearest_values(ids[t - sign], at) == ids[t]
            carried = warping.nearest_values(carried + own[t - sign], at) * (stays * memory[ids[t]])[..., None]
            for number in np.unique(ids[t][~stays & (ids[t] > 0)]):
                lost, source = nearest(stays & (ids[t] == number), ~stays & (ids[t] == number))
                carried[lost] = carried[source]
            total[t] += carried
    return total[..., 0] / (total[..., 1] + 1e-3)


def _enlarge(shape: Map, own: Mask, patch: _Patch, size: tuple[int, ...]) -> Float32[np.ndarray, " N"]:
    """A body's shape at the pixels of its mask, smoothed within the body. `own` is the body on the shape's grid."""
    if not own.any():
        return np.zeros(patch.mask.sum(), np.float32)
    crop = box_of(own, 4)
    weight = own[crop].astype(np.float32)
    total, weight = (cv2.GaussianBlur(one, (0, 0), 1.5) for one in (shape[crop] * weight, weight))
    v, u = (
        ((pixels + camera.CENTER) * small / large - camera.CENTER - side.start).astype(np.float32)
        for pixels, small, large, side in zip(np.mgrid[patch.box], own.shape, size, crop)
    )
    return read((total / (weight + 1e-6)).astype(np.float32), u, v)[patch.mask]

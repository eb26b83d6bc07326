"""The depth of bodies (dynamic instances). Each has a distance in every frame, and a shape relative to that distance.

A network estimates a body's distance far better than its shape. So the distance is solved from all measurements (see `distance`),
and the shape is smoothed along the flow (see `shape`). The more the network flickers, the more both are smoothed (see `trust`).
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import groupby

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32
from scipy import ndimage

from ....shared import camera
from ....shared.clip import AnnotatedClip, Cameras, Motion
from ....shared.geometry.nearest import nearest
from ....shared.geometry.solver import cauchy_weight
from ...flow import warping
from ...instances.classes import DEFORMABLE
from ..views import Map
from . import distance, trust
from .shape import smooth
from .steps import measure_step

MIN_PIXELS = 200
"""The fewest dynamic pixels outside all instances, connected in space and time, that count as a body."""
MAX_RELIEF = 0.4
"""The largest depth offset of a limb from its body, for a blurry network. The unit is the square root of the body's area."""
DRIFT_SIGMA = 0.06
"""The standard deviation of a part's motion in depth relative to its body, in body sizes after one second."""
JOINT_SIGMA = 0.045
"""The error that joints add to a step in ln z that flow measures. Limbs that spread look like an approach."""
BOUNDARY_PX = 4.0
"""The width, in pixels, over which a blurry network mixes a body with the background, and one part with the next."""
MAX_TOUCHING = 0.1
"""The share of a body's boundary along other bodies above which it may be occluded."""
_STEPS = ((-2, 0), (2, 0), (0, -2), (0, 2))

Mask = Bool[np.ndarray, "h w"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Evidence:
    """The measurements from which the depth of the bodies is solved. All depth is ln z."""

    frames: list[int]
    network: Float32[np.ndarray, "K H W"]
    """The network's ln z in `frames`, in its own unit."""
    scales: Float32[np.ndarray, " K"]
    """The offset of ln z that brings each seen frame to the unit of the cameras."""
    gains: Float32[np.ndarray, "K h w"]
    """The total correction of the network's ln z on the static scene, on a coarse grid; NaN elsewhere."""
    blur: float
    """How blurred the network's depth edges are, 0 to 1."""
    flicker: float
    """The standard deviation of the network's ln z on the static scene, from frame to frame."""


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
    """The body's pixels within `box`."""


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
    sizes = np.zeros((len(ids), len(deforms)), np.float32)
    for patch in patches:
        sizes[patch.t, patch.number] = np.sqrt(patch.mask.sum()) / clip.cameras.intrinsics[patch.t, 0]

    medians, measured = _read_bodies(patches, known, np.where(deforms, MAX_RELIEF * sizes.astype(float), np.inf))
    whole = np.stack([shape + medians[t][ids[t]] for t, shape in zip(known.frames, measured)])
    flicker = trust.measure_flicker(whole, known.frames, ids, clip, known.flicker)
    drift = (sizes * DRIFT_SIGMA) ** 2 / np.float32(clip.fps)
    shapes, shifts = smooth(dict(zip(known.frames, measured)), flicker.shape, drift, ids, clip.flow)

    sightings: dict[int, dict[int, distance.Sighting]] = {}
    for t, of_frame in groupby(patches, lambda patch: patch.t):
        shape = np.zeros(ids.shape[1:], np.float32)
        shape[ids[t] > 0] = shapes[t]
        for patch in of_frame:
            network = float(medians[t, patch.number] + shifts[t, patch.number])
            sighting = _sight(patch, ids[t], log_z[t], network)
            if t + 1 < len(ids):
                step, sigma = measure_step(clip, ids, t, patch.number, shape)
                sigma = float(np.hypot(sigma, JOINT_SIGMA * deforms[patch.number]))
                sighting = replace(sighting, step=step, step_sigma=sigma)
            sightings.setdefault(patch.number, {})[t] = sighting
    distances = np.full(sizes.shape, np.nan, np.float32)
    for number, solved in _solve_distances(sightings, clip.cameras, clip.fps, flicker.distance).items():
        distances[list(solved), number] = list(solved.values())
    for t, shape in enumerate(shapes):
        log_z[t][ids[t] > 0] = distances[t][ids[t][ids[t] > 0]] + shape


def _read_bodies(
    patches: list[_Patch], known: Evidence, reliefs: Float64[np.ndarray, "T I"]
) -> tuple[Float32[np.ndarray, "T I"], Float32[np.ndarray, "K H W"]]:
    """The network's distances by frame and ID, in the unit of the cameras, and its shapes; NaN where it gave no depth."""
    medians = np.full(reliefs.shape, np.nan, np.float32)
    shapes = np.full(known.network.shape, np.nan, np.float32)
    for patch in patches:
        if patch.t in known.frames:
            k = known.frames.index(patch.t)
            relief = float(reliefs[patch.t, patch.number])
            median, shape = _read_network(known.network[k][patch.box], patch.mask, relief, known.blur)
            medians[patch.t, patch.number] = median + _local_gain(known, k, median, patch.box)
            shapes[k][patch.box][patch.mask] = shape[patch.mask]
    return medians, shapes


def _solve_distances(
    sightings: dict[int, dict[int, distance.Sighting]], cameras: Cameras, fps: float, flicker: float
) -> dict[int, dict[int, float]]:
    """ln z of each body by frame. A body that the network never saw, such as a ball, takes the distance of one that it touches."""
    unseen = [number for number, seen in sightings.items() if all(np.isnan(one.network) for one in seen.values())]
    solved = {
        number: distance.solve(seen, cameras, fps, flicker)
        for number, seen in sightings.items()
        if number not in unseen
    }
    of_unseen = {}
    for number in unseen:
        seen = sightings[number]
        beside = {t: replace(one, network=solved[one.touches][t]) for t, one in seen.items() if one.touches in solved}
        of_unseen[number] = distance.solve(seen | beside, cameras, fps, trust.MAX_FLICKER)
    return solved | of_unseen


def _find_patches(ids: Int32[np.ndarray, "T H W"]) -> Iterator[_Patch]:
    for t, frame in enumerate(ids):
        for number, box in enumerate(ndimage.find_objects(frame), 1):
            if box is not None:
                yield _Patch(t=t, number=number, box=box, mask=frame[box] == number)


def _read_network(log_z: Map, mask: Mask, relief: float, blur: float) -> tuple[float, Map]:
    """The distance and the shape that a network gives a body.

    For a blurry network, only the interior is read, smoothed, and clamped to `relief`. For a sharp one, each pixel keeps its own
    depth, because the mask may be too large or too small.
    """
    inside = cv2.distanceTransform(np.pad(mask.view(np.uint8), 1), cv2.DIST_L2, 3)[1:-1, 1:-1]
    interior = (inside >= min(BOUNDARY_PX * blur, inside.max() / 2)) & np.isfinite(log_z)
    if not interior.any():
        return np.nan, np.full_like(log_z, np.nan)
    middle = float(np.median(log_z[interior]))
    shape = log_z - middle
    if blur > 0:
        if np.isfinite(limit := relief / blur**2):
            shape = limit * np.tanh(shape / limit)
        total, weight = (
            cv2.GaussianBlur(np.where(interior, one, np.float32(0)), (0, 0), BOUNDARY_PX * blur) for one in (shape, 1)
        )
        shape = total / (weight + 1e-9)
    boundary, source = nearest(interior, mask & ~interior)
    shape[boundary] = shape[source]
    return middle, shape


def _local_gain(known: Evidence, k: int, log_z: float, box: tuple[slice, slice]) -> float:
    """The correction of ln z of the static scene near a body. The body gets the same correction, so that it stays on the ground."""
    gains = known.gains[k] - known.scales[k]
    size = known.network.shape[1:]
    (network,) = warping.resized(known.network[k : k + 1], gains.shape, cv2.INTER_NEAREST_EXACT)
    reach = max(side.stop - side.start for side in box) // 2 + 16
    step = size[0] / len(gains)
    around = tuple(slice(int(max(side.start - reach, 0) / step), int((side.stop + reach) / step)) for side in box)
    weights = cauchy_weight((network[around] - log_z) ** 2, 0.15) ** 2 * np.isfinite(gains[around])
    return float(known.scales[k] + np.nansum(weights * gains[around]) / (np.nansum(weights) + 0.02 * weights.size))


def _sight(patch: _Patch, ids: Int32[np.ndarray, "h w"], scene: Map, network: float) -> distance.Sighting:
    """Collects one frame's measurements of a body's distance."""
    rows, columns = (indices + side.start for indices, side in zip(np.nonzero(patch.mask), patch.box))
    height, width = ids.shape
    is_cut = min(rows[0], columns.min()) < 2 or rows[-1] >= height - 2 or columns.max() >= width - 2
    beside = [ids[(rows + down).clip(0, height - 1), (columns + right).clip(0, width - 1)] for down, right in _STEPS]
    outside = np.concatenate(beside)
    outside = outside[outside != patch.number]
    is_covered = np.count_nonzero(outside) > MAX_TOUCHING * len(outside)
    lowest = columns[rows >= rows[-1] - 1]
    ground = np.nan
    slope = np.nan
    if rows[-1] + 4 < height and not ids[rows[-1] + 4, lowest].any():
        ground, below = np.median(scene[rows[-1] + np.array([[1], [4]]), lowest], 1)
        slope = (ground - below) / 3
    behind = scene[rows, columns][::7]
    return distance.Sighting(
        center=np.array((columns.mean(), rows.mean())) + camera.CENTER,
        size_px=float(np.sqrt(len(rows))),
        is_whole=not is_cut and not is_covered,
        touches=int(np.bincount(outside[outside > 0]).argmax()) if is_covered else 0,
        network=network,
        ground=float(ground),
        ground_slope=float(slope),
        behind=float(np.nanmedian(behind)) if np.isfinite(behind).any() else np.nan,
    )

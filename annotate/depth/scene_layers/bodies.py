"""Solves the depth of moving objects ("bodies"). Each has a distance in every frame, and a shape relative to it.

A network estimates a body's distance far better than its shape. So the distance is solved from all measurements (see
`distance`), and the shape is smoothed along the flow (see `shape`). The more the network flickers, the more both are
smoothed (see `trust`).
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import groupby

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32
from scipy import ndimage

from ....shared import camera
from ....shared.clip import AnnotatedClip, Motion
from ....shared.geometry import stacks
from ....shared.geometry.nearest import nearest
from ....shared.geometry.solver import cauchy_weight
from ...instances.classes import DEFORMABLE
from ..views import Map
from . import distance, trust
from .shape import smooth_shapes
from .steps import measure_distance_change

MIN_PIXELS = 200
"""The fewest dynamic pixels outside all instances, connected in space and time, that count as a body."""
MAX_RELIEF = 0.4
"""The largest depth offset of a limb from its body, for a blurry network.

The unit is the square root of the body's area.
"""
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
class DepthEvidence:
    """The inputs for estimating the depth of moving objects: a network's depth maps, and measures of their errors."""

    frames: list[int]
    network: Float32[np.ndarray, "K H W"]
    """The network's log depth in `frames`, at its own scale."""
    scales: Float32[np.ndarray, " K"]
    """The log depth offset that brings each of `frames` to the scale of the cameras."""
    gains: Float32[np.ndarray, "K h w"]
    """The total correction of the network's ln z on the static scene, on a coarse grid; NaN elsewhere."""
    blur: float
    """How blurred the network's depth edges are, 0 to 1."""
    flicker: float
    """The standard deviation of the network's ln z on the static scene, from frame to frame."""


def label_moving_objects(motion: Motion) -> Int32[np.ndarray, "T H W"]:
    """Returns the ID of the moving object at each pixel, with 0 for the static scene.

    An instance keeps its ID if it moves at any time. Large connected dynamic regions outside all instances get new IDs.
    """
    ids = np.zeros(motion.dynamic.shape, np.int32)
    count = 0
    if motion.instances is not None:
        count = int(motion.instances.max())
        moves = np.bincount(motion.instances[motion.dynamic], minlength=count + 1) > 0
        ids = (np.arange(count + 1, dtype=np.int32) * moves)[motion.instances]

    unassigned = motion.dynamic & (ids == 0)
    if unassigned.any():
        components = np.zeros_like(ids)
        ndimage.label(unassigned, output=components)
        components = components[unassigned]
        is_large = np.bincount(components) >= MIN_PIXELS
        ids[unassigned] = ((count + np.cumsum(is_large)) * is_large)[components]
    return ids


@dataclass(frozen=True, kw_only=True, eq=False)
class _ObjectMask:
    """The mask of one moving object in frame `t`, cropped to its bounding box. `number` is the object's ID."""

    t: int
    number: int
    box: tuple[slice, slice]
    mask: Mask
    """The body's pixels within `box`."""


def paint_object_depth(
    log_z: Float32[np.ndarray, "T H W"], ids: Int32[np.ndarray, "T H W"], evidence: DepthEvidence, clip: AnnotatedClip
) -> None:
    """Solves the log depth of all moving objects, and writes it over that of the static scene in `log_z`, in place.

    An object's log depth is the sum of one distance per frame and a per-pixel shape, which are smoothed separately.
    """
    assert clip.cameras is not None
    assert clip.motion is not None
    patches = list(_crop_object_masks(ids))
    if not patches:
        return

    deforms = np.zeros(max(ids.max(), len(clip.motion.classes)) + 1, bool)
    deforms[1 : len(clip.motion.classes) + 1] = [name in DEFORMABLE for name in clip.motion.classes]
    sizes = np.zeros((len(ids), len(deforms)), np.float32)
    for patch in patches:
        sizes[patch.t, patch.number] = np.sqrt(patch.mask.sum()) / clip.cameras.intrinsics[patch.t, 0]

    # Smooth the shapes over time, as strongly as the network flickers.
    medians, measured = _split_object_depths(
        patches, evidence, np.where(deforms, MAX_RELIEF * sizes.astype(float), np.inf)
    )
    object_log_z = np.stack([shape + medians[t][ids[t]] for t, shape in zip(evidence.frames, measured)])
    flicker = trust.measure_flicker(object_log_z, evidence.frames, ids, clip, evidence.flicker)
    drift = (sizes * DRIFT_SIGMA) ** 2 / np.float32(clip.fps)
    shapes, shifts = smooth_shapes(dict(zip(evidence.frames, measured)), flicker.shape, drift, ids, clip)

    # Collect all measurements of the distances.
    sightings: dict[int, dict[int, distance.Sighting]] = {}
    for t, frame_patches in groupby(patches, lambda patch: patch.t):
        shape = np.zeros(ids.shape[1:], np.float32)
        shape[ids[t] > 0] = shapes[t]
        for patch in frame_patches:
            network = float(medians[t, patch.number] + shifts[t, patch.number])
            sighting = _observe_object(patch, ids[t], log_z[t], network)
            if t + 1 < len(ids):
                step, sigma = measure_distance_change(clip, ids, t, patch.number, shape)
                sigma = float(np.hypot(sigma, JOINT_SIGMA * deforms[patch.number]))
                sighting = replace(sighting, step=step, step_sigma=sigma)
            sightings.setdefault(patch.number, {})[t] = sighting

    distances = np.full(sizes.shape, np.nan, np.float32)
    for object_id, solved in _solve_distances(sightings, clip, flicker.distance).items():
        distances[list(solved), object_id] = list(solved.values())
    for t, shape in enumerate(shapes):
        log_z[t][ids[t] > 0] = distances[t][ids[t][ids[t] > 0]] + shape


def _split_object_depths(
    patches: list[_ObjectMask], evidence: DepthEvidence, reliefs: Float64[np.ndarray, "T I"]
) -> tuple[Float32[np.ndarray, "T I"], Float32[np.ndarray, "K H W"]]:
    """Splits the network's log depth of every moving object into a distance (its median) and a shape (the remainder).

    Returns the distances by frame and ID, at the cameras' scale, and the shape maps of `evidence.frames`. Unknown
    values are NaN. `reliefs` limits each shape's depth range if the network is blurry.
    """
    medians = np.full(reliefs.shape, np.nan, np.float32)
    shapes = np.full(evidence.network.shape, np.nan, np.float32)
    for patch in patches:
        if patch.t in evidence.frames:
            k = evidence.frames.index(patch.t)
            relief = float(reliefs[patch.t, patch.number])
            median, shape = _split_distance_and_shape(evidence.network[k][patch.box], patch.mask, relief, evidence.blur)
            medians[patch.t, patch.number] = median + _average_nearby_correction(evidence, k, median, patch.box)
            shapes[k][patch.box][patch.mask] = shape[patch.mask]
    return medians, shapes


def _solve_distances(
    sightings: dict[int, dict[int, distance.Sighting]], clip: AnnotatedClip, flicker: float
) -> dict[int, dict[int, float]]:
    """Solves the log distance of each moving object from the camera, and returns it by object ID and frame.

    An object without any network depth, such as a briefly visible ball, borrows the distance of an object that it
    touches, or else that of the static scene below or behind it.
    """
    solved = {}
    without_depth = {}
    for object_id, track in sightings.items():
        if all(np.isnan(sighting.network) for sighting in track.values()):
            without_depth[object_id] = track
        else:
            solved[object_id] = distance.solve(track, clip, flicker)

    inferred = {}
    for object_id, track in without_depth.items():
        borrowed = {
            t: replace(sighting, network=solved[sighting.touches][t])
            for t, sighting in track.items()
            if sighting.touches in solved
        }
        inferred[object_id] = distance.solve(track | borrowed, clip, trust.MAX_FLICKER)
    return solved | inferred


def _crop_object_masks(ids: Int32[np.ndarray, "T H W"]) -> Iterator[_ObjectMask]:
    for t, frame in enumerate(ids):
        for object_id, box in enumerate(ndimage.find_objects(frame), 1):
            if box is not None:
                yield _ObjectMask(t=t, number=object_id, box=box, mask=frame[box] == object_id)


def _split_distance_and_shape(log_z: Map, mask: Mask, relief: float, blur: float) -> tuple[float, Map]:
    """Splits an object's predicted log depth into its distance (the median) and its shape (per-pixel offsets).

    `blur` says how much the depth network blurs edges, from 0 to 1. Above 0, pixels near the mask's boundary are
    ignored, and the offsets are softly clamped to `relief` / `blur`² and smoothed.
    """
    boundary_distance = cv2.distanceTransform(np.pad(mask.view(np.uint8), 1), cv2.DIST_L2, 3)[1:-1, 1:-1]
    interior = mask & (boundary_distance >= min(BOUNDARY_PX * blur, boundary_distance.max() / 2)) & np.isfinite(log_z)
    if not interior.any():
        return np.nan, np.full_like(log_z, np.nan)

    median = float(np.median(log_z[interior]))
    shape = log_z - median
    if blur > 0:
        limit = relief / blur**2
        if np.isfinite(limit):
            shape = limit * np.tanh(shape / limit)
        total, weight = (
            cv2.GaussianBlur(np.where(interior, values, np.float32(0)), (0, 0), BOUNDARY_PX * blur)
            for values in (shape, 1)
        )
        shape = total / (weight + 1e-9)

    boundary, source = nearest(interior, mask & ~interior)
    shape[boundary] = shape[source]
    return median, shape


def _average_nearby_correction(evidence: DepthEvidence, k: int, log_z: float, box: tuple[slice, slice]) -> float:
    """Estimates the offset that corrects an object's predicted log depth, from the background around it.

    The background of depth map `k` has already been corrected. The object gets the same offset, so that it stays on the
    ground. Background points count most if they are close to its log depth `log_z`.
    """
    gains = evidence.gains[k] - evidence.scales[k]
    size = evidence.network.shape[1:]
    (network,) = stacks.resized(evidence.network[k : k + 1], gains.shape, cv2.INTER_NEAREST_EXACT)

    reach = max(side.stop - side.start for side in box) // 2 + 16
    step = size[0] / len(gains)
    around = tuple(slice(int(max(side.start - reach, 0) / step), int((side.stop + reach) / step)) for side in box)
    weights = cauchy_weight((network[around] - log_z) ** 2, 0.15) ** 2 * np.isfinite(gains[around])
    return float(evidence.scales[k] + np.nansum(weights * gains[around]) / (np.nansum(weights) + 0.02 * weights.size))


def _observe_object(patch: _ObjectMask, ids: Int32[np.ndarray, "h w"], scene: Map, network: float) -> distance.Sighting:
    """Collects the cues to a moving object's distance in one frame: its size, and the depth below and behind it.

    `scene` is the log depth of the static scene, and `network` is the depth network's log distance of the object.
    """
    rows, columns = (indices + side.start for indices, side in zip(np.nonzero(patch.mask), patch.box))
    height, width = ids.shape
    is_cut = min(rows[0], columns.min()) < 2 or rows[-1] >= height - 2 or columns.max() >= width - 2

    # The object may be occluded if other objects line much of its boundary.
    beside = [ids[(rows + down).clip(0, height - 1), (columns + right).clip(0, width - 1)] for down, right in _STEPS]
    neighbor_ids = np.concatenate(beside)
    neighbor_ids = neighbor_ids[neighbor_ids != patch.number]
    is_covered = np.count_nonzero(neighbor_ids) > MAX_TOUCHING * len(neighbor_ids)

    # Read the ground just below the object's lowest pixels.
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
        touches=int(np.bincount(neighbor_ids[neighbor_ids > 0]).argmax()) if is_covered else 0,
        network=network,
        ground=float(ground),
        ground_slope=float(slope),
        behind=float(np.nanmedian(behind)) if np.isfinite(behind).any() else np.nan,
    )

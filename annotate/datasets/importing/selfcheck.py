"""Checks that the depth, cameras, tracks and flow of a scene are consistent before any of them is imported.

A few frames are enough to detect depth in another unit, inverted poses, ray lengths instead of z, or swapped flow
channels. The errors become scores of every clip. A scene that fails is rejected with a message that gives its error.
"""

from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from jaxtyping import Bool, Float, Float64
from torch import Tensor

from ....shared import camera
from ....shared.errors import InputError
from ....shared.geometry import warp
from ..dataset import Field, Frame, Scene
from .conventions import CORRECTIONS, Correction, Geometry

MAX_REPROJECTION_ERROR = 0.05
"""The largest relative depth error of static points that are reprojected into another frame.

It applies to the median error if the static pixels are known.
"""
MAX_TRACK_ERROR = 0.02
"""Maximum median relative difference between depth and visible tracks."""
MAX_FLOW_ERROR_PX, MAX_RELATIVE_FLOW_ERROR = 0.1, 0.1
"""Maximum difference between flow and rigid flow on static points, in pixels or as a fraction of the flow."""
MIN_STATIC_FRACTION = 0.25
"""Without instance masks, at least this fraction of the pixels is assumed static. In a close-up, most pixels move."""
ALTERNATIVE_RATIO = 2.0
"""A scene is rejected if another interpretation of its data fits this many times better."""
MAX_ALTERNATIVE_ERROR = 0.01
"""The largest median error of that other interpretation if some points may move, which it could fit by chance."""
NUM_SAMPLES = 4
"""Frame pairs are sampled at this many points in a scene."""
GAP_FRAMES = 8
_MAX_PIXELS = 8000
_MIN_PIXELS = 60


@dataclass(frozen=True, kw_only=True)
class FramePair:
    """Two frames whose labels are compared by reprojection, with the pixels that were sampled from the first."""

    picked: Bool[np.ndarray, "H W"]
    """The mask of the sampled pixels."""
    geometry: Geometry
    """The depth and cameras of the two frames. The second has no depth on objects that may move."""
    known_static: bool
    """False if some of the pixels may move."""


def check_scene(scene: Scene) -> dict[str, float]:
    """Checks on a few frames that a scene's depth, cameras, point tracks and optical flow agree with each other.

    Returns the measured errors by score name. Raises InputError if one of them is too large.
    """
    uri = scene.facts.uri
    numbers = np.concatenate(scene.facts.shots)
    scores: dict[str, float] = {}

    pairs = [pair for a, b in _choose_frames(scene) if (pair := _load_frame_pair(scene, a, b)) is not None]
    if pairs:
        scores |= _check_reprojection(uri, pairs)

    sampled_indices = np.linspace(0, len(numbers) - 1, min(NUM_SAMPLES, len(numbers))).astype(int)
    error = _measure_median_track_error(scene, numbers[sampled_indices])
    if error is not None:
        scores["selfcheck_tracks"] = error
        if error > MAX_TRACK_ERROR:
            raise InputError(
                f"{uri}: its depth is {error:.1%} away from its tracks (median), expected {MAX_TRACK_ERROR:.0%} at "
                "most. The depth maps and the 3-D point tracks disagree, so the scene is not imported."
            )

    error_px = _check_flow(scene)
    if error_px is not None:
        scores["selfcheck_flow_px"] = error_px
    return scores


def _choose_frames(scene: Scene) -> list[tuple[int, int]]:
    """Chooses the frame pairs for the reprojection check: up to `GAP_FRAMES` apart, and spread over the scene."""
    pairs = []
    for shot in scene.facts.shots[:: max(1, len(scene.facts.shots) // NUM_SAMPLES)][:NUM_SAMPLES]:
        gap = min(GAP_FRAMES, len(shot) - 1)
        starts = np.linspace(0, len(shot) - 1 - gap, max(1, NUM_SAMPLES // len(scene.facts.shots))).astype(int)
        pairs += [(int(shot[s]), int(shot[s + gap])) for s in dict.fromkeys(starts.tolist()) if gap > 0]
    return pairs


def _load_frame_pair(scene: Scene, a: int, b: int) -> FramePair | None:
    """Loads the frames `a` and `b` for a reprojection check, and samples a grid of pixels from `a`.

    Objects that may move are left out if the dataset has instance masks. Returns None if depth or a camera is missing,
    or if too few pixels have depth.
    """
    first = scene.frame(a)
    second = scene.frame(b)
    if (
        first.z is None
        or second.z is None
        or any(frame.world_from_cam is None or frame.intrinsics is None for frame in (first, second))
    ):
        return None

    can_move = _can_move(first)
    usable = first.z > 0
    second_z = second.z
    if can_move is not None:
        usable &= ~can_move
        if second.instances is not None:
            second_z = second_z * (second.instances == 0)
    picked = usable & _grid(usable)
    if picked.sum() < _MIN_PIXELS:
        return None

    geometry = Geometry(
        z=np.stack((first.z, second_z)),
        world_from_cam=np.array((first.world_from_cam, second.world_from_cam), np.float64),
        intrinsics=np.array((first.intrinsics, second.intrinsics), np.float64),
    )
    return FramePair(picked=picked, geometry=geometry, known_static=scene.facts.static or can_move is not None)


def _grid(usable: Bool[np.ndarray, "H W"]) -> Bool[np.ndarray, "H W"]:
    """Returns the mask of a regular pixel grid, spaced so that it contains about `_MAX_PIXELS` of the usable pixels."""
    step = max(1, round((usable.sum() / _MAX_PIXELS) ** 0.5))
    grid = np.zeros_like(usable)
    grid[step // 2 :: step, step // 2 :: step] = True
    return grid


def _can_move(frame: Frame) -> Bool[np.ndarray, "H W"] | None:
    """Returns the mask of pixels that may move; None if that is unknown, or if nearly all may."""
    assert frame.z is not None
    if frame.instances is None or ((frame.z > 0) & (frame.instances == 0)).sum() < _MIN_PIXELS:
        return None
    return frame.instances > 0


def _check_reprojection(uri: str, pairs: list[FramePair]) -> dict[str, float]:
    """Checks that depth reprojected from one frame matches the depth of another frame.

    Returns two scores, or none if too few points can be compared: the relative depth error, and the shift of the
    principal point (0 or ±0.5 px) that fits best. Raises InputError if the error is too large, or if another
    convention, such as inverted poses, fits much better.
    """
    quantile = _choose_quantile(pairs)
    errors = _measure_reprojection_errors(pairs)
    if errors is None:
        return {}

    corrected_errors = {
        description: _measure_reprojection_errors(pairs, correct) for (_, description), correct in CORRECTIONS.items()
    }
    thresholds = {quantile: 1.0} if quantile == 0.5 else {quantile: 1.0, 0.5: MAX_ALTERNATIVE_ERROR}
    for q, threshold in thresholds.items():
        fits = ((float(other.quantile(q)), name) for name, other in corrected_errors.items() if other is not None)
        best_error, name = min(fits, default=(np.inf, ""))
        if float(errors.quantile(q)) > ALTERNATIVE_RATIO * best_error + 0.003 and best_error < threshold:
            raise InputError(f"{_describe_error(uri, errors, q)}, and {best_error:.1%} if {name}")

    error = float(errors.quantile(quantile))
    if error > MAX_REPROJECTION_ERROR:
        raise InputError(f"{_describe_error(uri, errors, quantile)}, expected {MAX_REPROJECTION_ERROR:.0%} at most")

    error_by_shift = {0.0: error}
    for shift_px in (-0.5, 0.5):
        shifted = _measure_reprojection_errors(pairs, partial(_shift_center, shift_px=shift_px))
        error_by_shift[shift_px] = np.inf if shifted is None else float(shifted.quantile(quantile))
    return {
        "selfcheck_reprojection": error,
        "selfcheck_half_pixel_px": min(error_by_shift, key=lambda px: error_by_shift[px]),
    }


def _describe_error(uri: str, errors: Float[Tensor, " M"], quantile: float) -> str:
    error = float(errors.quantile(quantile))
    return (
        f"{uri}: static points of one frame are {error:.1%} away from the depth of another "
        f"({_describe_quantile(quantile)})"
    )


def _choose_quantile(pairs: list[FramePair]) -> float:
    """Chooses the error quantile to judge by: the median, or a lower one if some of the points may move."""
    return 0.5 if all(pair.known_static for pair in pairs) else MIN_STATIC_FRACTION


def _describe_quantile(quantile: float) -> str:
    return "median" if quantile == 0.5 else f"the best {MIN_STATIC_FRACTION:.0%}"


def _measure_reprojection_errors(
    pairs: list[FramePair], correct: Correction = lambda geometry: geometry
) -> Float[Tensor, " M"] | None:
    """Reprojects the sampled pixels of each frame pair into its second frame, and returns their relative depth errors.

    `correct` is first applied to the depth and cameras, to try another convention. Returns None if too few points land
    on known depth.
    """
    corrected = ((correct(pair.geometry), pair.picked) for pair in pairs)
    ratios = torch.cat([geometry.depth_ratios(1, *geometry.reproject(0, 1, picked)) for geometry, picked in corrected])
    num_points = sum(int(pair.picked.sum()) for pair in pairs)
    return (ratios - 1).abs() if len(ratios) >= max(_MIN_PIXELS, 0.1 * num_points) else None


def _shift_center(geometry: Geometry, shift_px: float) -> Geometry:
    """Shifts the principal points right and down."""
    return replace(geometry, intrinsics=geometry.intrinsics + np.array((0, 0, shift_px, shift_px)))


def _measure_median_track_error(scene: Scene, numbers: np.ndarray) -> float | None:
    """Returns the median relative difference between the depth maps and the depth of the visible 3-D point tracks.

    Returns None if the scene lacks tracks, depth or cameras, or if too few points can be compared.
    """
    tracks = scene.tracks(numbers)
    if tracks is None:
        return None

    errors = []
    for t, number in enumerate(numbers):
        frame = scene.frame(int(number))
        if frame.z is None or frame.world_from_cam is None or frame.intrinsics is None:
            return None
        errors.append(_measure_track_errors(frame, tracks.p_world[t][tracks.visible[t] & tracks.valid[t]]))
    errors = np.concatenate(errors)
    return float(np.median(errors)) if len(errors) >= _MIN_PIXELS else None


def _measure_track_errors(frame: Frame, p_world: Float64[np.ndarray, "N 3"]) -> np.ndarray:
    """Returns the relative difference between a frame's depth map and the depth of each 3-D point in view.

    The map is sampled both at the nearest pixel and by interpolation, and the smaller error counts. Interpolation is
    exact on planes, which matters because the depth of a floor can change by several percent within a pixel.
    """
    assert frame.z is not None
    p_cam = camera.transform(camera.invert(_tensor(frame.world_from_cam)), torch.from_numpy(p_world))
    p_cam = p_cam[p_cam[:, 2] > 1e-6]
    uv = camera.project(p_cam, _tensor(frame.intrinsics))
    inside = warp.in_bounds(uv, *frame.z.shape)
    uv = uv[inside]
    expected = p_cam[inside, 2]

    z = _tensor(frame.z)
    nearest = warp.sample(z[..., None], uv, mode="nearest")[:, 0]
    inverse, valid_weight = warp.sample(torch.stack((1 / z.clamp(min=1e-9), (z > 0).double()), -1), uv).unbind(-1)
    error, interpolated_error = ((sampled - expected).abs() / expected for sampled in (nearest, 1 / inverse))
    return torch.where(valid_weight > 0.999, torch.minimum(error, interpolated_error), error)[nearest > 0].numpy()


def _check_flow(scene: Scene) -> float | None:
    """Checks that the dataset's optical flow on static pixels matches the flow induced by its depth and cameras.

    Returns the endpoint error in pixels, or None if there is too little to compare. Raises InputError if it is large.
    """
    flows: list[tuple[Tensor, Tensor]] = []
    pairs: list[FramePair] = []
    for shot in scene.facts.shots[:NUM_SAMPLES]:
        if len(shot) < 2:
            continue
        for index in sorted({0, len(shot) - 2}):  # the first and the last pair of adjacent frames
            start, end = int(shot[index]), int(shot[index + 1])
            field = scene.flow(start, end)
            if field is None:
                continue
            pair = _load_frame_pair(scene, start, end)
            if pair is not None:
                flows.append(_flow_and_rigid_flow(field, pair))
                pairs.append(pair)
    if not flows:
        return None

    flow, rigid = (torch.cat(parts) for parts in zip(*flows))
    if len(flow) < _MIN_PIXELS:
        return None

    quantile = _choose_quantile(pairs)
    error = float((flow - rigid).norm(dim=-1).quantile(quantile))
    threshold = max(MAX_FLOW_ERROR_PX, MAX_RELATIVE_FLOW_ERROR * float(rigid.norm(dim=-1).median()))
    if error > threshold:
        problem = (
            f"its flow is {error:.2f} px away from the rigid flow of its depth and cameras "
            f"({_describe_quantile(quantile)})"
        )
        raise InputError(f"{scene.facts.uri}: {problem}, expected {threshold:.2f} at most")
    return error


def _flow_and_rigid_flow(field: Field, pair: FramePair) -> tuple[Tensor, Tensor]:
    """Returns the dataset's optical flow and the camera-induced flow, at the sampled pixels where both are valid."""
    has_flow = pair.picked & field.valid
    uv, z = pair.geometry.reproject(0, 1, has_flow)
    rigid_flow = uv - camera.pixel_centers(*has_flow.shape)[torch.from_numpy(has_flow)]
    return _tensor(field.values[has_flow])[z > 0], rigid_flow[z > 0]


def _tensor(array: np.ndarray | None) -> Tensor:
    assert array is not None
    return torch.from_numpy(np.asarray(array, np.float64))

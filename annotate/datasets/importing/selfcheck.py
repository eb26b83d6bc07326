"""Checks that the depth, cameras, tracks and flow of a scene are consistent before any of them is imported.

A few frames are enough to detect depth in another unit, inverted poses, ray lengths instead of z, or swapped flow channels.
The errors become scores of every clip. A scene that fails is rejected with a message that gives its error.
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
"""Maximum relative depth error of static points reprojected into another frame (the median, if static pixels are known)."""
MAX_TRACK_ERROR = 0.02
"""Maximum median relative difference between depth and visible tracks."""
MAX_FLOW_ERROR_PX, MAX_RELATIVE_FLOW_ERROR = 0.1, 0.1
"""Maximum difference between flow and rigid flow on static points, in pixels or as a fraction of the flow."""
MIN_STATIC_FRACTION = 0.25
"""Without instance masks, at least this fraction of the pixels is assumed static. In a close-up, most pixels move."""
ALTERNATIVE_RATIO = 2.0
"""A scene is rejected if another interpretation of its data fits this many times better."""
MAX_ALTERNATIVE_ERROR = 0.01
"""If some points may move, the other interpretation also needs a median error below this, or it could fit them by chance."""
NUM_SAMPLES = 4
"""Frame pairs are sampled at this many points in a scene."""
GAP_FRAMES = 8
_MAX_PIXELS = 8000
_MIN_PIXELS = 60


@dataclass(frozen=True, kw_only=True)
class Pair:
    """Sampled pixels of one frame (static ones, if those are known), and another frame that may show them."""

    picked: Bool[np.ndarray, "H W"]
    """The mask of the sampled pixels."""
    geometry: Geometry
    """The two frames. Where the second may move, it has no depth."""
    known_static: bool
    """False if some of the pixels may move."""


def check(scene: Scene) -> dict[str, float]:
    """Returns the scene's scores. Raises InputError if its labels are inconsistent."""
    uri = scene.facts.uri
    numbers = np.concatenate(scene.facts.shots)
    scores: dict[str, float] = {}
    pairs = [pair for a, b in _choose_frames(scene) if (pair := _pair(scene, a, b)) is not None]
    if pairs:
        scores |= _check_reprojection(uri, pairs)
    error = _track_error(scene, numbers[np.linspace(0, len(numbers) - 1, min(NUM_SAMPLES, len(numbers))).astype(int)])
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
    """Returns frame pairs, up to `GAP_FRAMES` apart, spread over the scene."""
    pairs = []
    for shot in scene.facts.shots[:: max(1, len(scene.facts.shots) // NUM_SAMPLES)][:NUM_SAMPLES]:
        gap = min(GAP_FRAMES, len(shot) - 1)
        starts = np.linspace(0, len(shot) - 1 - gap, max(1, NUM_SAMPLES // len(scene.facts.shots))).astype(int)
        pairs += [(int(shot[s]), int(shot[s + gap])) for s in dict.fromkeys(starts.tolist()) if gap > 0]
    return pairs


def _pair(scene: Scene, a: int, b: int) -> Pair | None:
    """Samples the pixels of a frame to compare with another frame. None if a label is missing or too few pixels have depth."""
    here = scene.frame(a)
    there = scene.frame(b)
    if (
        here.z is None
        or there.z is None
        or any(f.world_from_cam is None or f.intrinsics is None for f in (here, there))
    ):
        return None
    can_move = _can_move(here)
    good = here.z > 0
    z_there = there.z
    if can_move is not None:
        good &= ~can_move
        if there.instances is not None:
            z_there = z_there * (there.instances == 0)
    picked = good & _grid(good)
    if picked.sum() < _MIN_PIXELS:
        return None
    geometry = Geometry(
        z=np.stack((here.z, z_there)),
        world_from_cam=np.array((here.world_from_cam, there.world_from_cam), np.float64),
        intrinsics=np.array((here.intrinsics, there.intrinsics), np.float64),
    )
    return Pair(picked=picked, geometry=geometry, known_static=scene.facts.static or can_move is not None)


def _grid(good: Bool[np.ndarray, "H W"]) -> Bool[np.ndarray, "H W"]:
    """Returns a regular grid that contains about `_MAX_PIXELS` good pixels."""
    step = max(1, round((good.sum() / _MAX_PIXELS) ** 0.5))
    grid = np.zeros_like(good)
    grid[step // 2 :: step, step // 2 :: step] = True
    return grid


def _can_move(frame: Frame) -> Bool[np.ndarray, "H W"] | None:
    """Returns the mask of pixels that may move; None if that is unknown, or if nearly all may."""
    assert frame.z is not None
    if frame.instances is None or ((frame.z > 0) & (frame.instances == 0)).sum() < _MIN_PIXELS:
        return None
    return frame.instances > 0


def _check_reprojection(uri: str, pairs: list[Pair]) -> dict[str, float]:
    """Compares points of one frame with the depth of another, also under other interpretations of the same numbers."""
    quantile = _quantile(pairs)
    errors = _all_errors(pairs)
    if errors is None:
        return {}
    others = {description: _all_errors(pairs, correct) for (_, description), correct in CORRECTIONS.items()}
    thresholds = {quantile: 1.0} if quantile == 0.5 else {quantile: 1.0, 0.5: MAX_ALTERNATIVE_ERROR}
    for q, threshold in thresholds.items():
        fits = ((float(other.quantile(q)), name) for name, other in others.items() if other is not None)
        best, name = min(fits, default=(np.inf, ""))
        if float(errors.quantile(q)) > ALTERNATIVE_RATIO * best + 0.003 and best < threshold:
            raise InputError(f"{_describe_error(uri, errors, q)}, and {best:.1%} if {name}")
    error = float(errors.quantile(quantile))
    if error > MAX_REPROJECTION_ERROR:
        raise InputError(f"{_describe_error(uri, errors, quantile)}, expected {MAX_REPROJECTION_ERROR:.0%} at most")
    by_shift = {0.0: error}
    for shift_px in (-0.5, 0.5):
        shifted = _all_errors(pairs, partial(_shift_center, shift_px=shift_px))
        by_shift[shift_px] = np.inf if shifted is None else float(shifted.quantile(quantile))
    return {"selfcheck_reprojection": error, "selfcheck_half_pixel_px": min(by_shift, key=lambda px: by_shift[px])}


def _describe_error(uri: str, errors: Float[Tensor, " M"], quantile: float) -> str:
    error = float(errors.quantile(quantile))
    return f"{uri}: static points of one frame are {error:.1%} away from the depth of another ({_name(quantile)})"


def _quantile(pairs: list[Pair]) -> float:
    """The error quantile to judge by: the median, or if some points may move, one that is still static in a close-up."""
    return 0.5 if all(pair.known_static for pair in pairs) else MIN_STATIC_FRACTION


def _name(quantile: float) -> str:
    return "median" if quantile == 0.5 else f"the best {MIN_STATIC_FRACTION:.0%}"


def _all_errors(pairs: list[Pair], correct: Correction = lambda geometry: geometry) -> Float[Tensor, " M"] | None:
    """Relative depth errors of all points that are in view and not hidden in the other frame; None if these are too few."""
    corrected = ((correct(pair.geometry), pair.picked) for pair in pairs)
    ratios = torch.cat([geometry.depth_ratios(1, *geometry.reproject(0, 1, picked)) for geometry, picked in corrected])
    num_points = sum(int(pair.picked.sum()) for pair in pairs)
    return (ratios - 1).abs() if len(ratios) >= max(_MIN_PIXELS, 0.1 * num_points) else None


def _shift_center(geometry: Geometry, shift_px: float) -> Geometry:
    """Shifts the principal points right and down."""
    return replace(geometry, intrinsics=geometry.intrinsics + np.array((0, 0, shift_px, shift_px)))


def _track_error(scene: Scene, numbers: np.ndarray) -> float | None:
    """Median relative difference between depth and visible tracks; None without tracks."""
    tracks = scene.tracks(numbers)
    if tracks is None:
        return None
    errors = []
    for t, number in enumerate(numbers):
        frame = scene.frame(int(number))
        if frame.z is None or frame.world_from_cam is None or frame.intrinsics is None:
            return None
        errors.append(_track_errors(frame, tracks.p_world[t][tracks.visible[t] & tracks.valid[t]]))
    errors = np.concatenate(errors)
    return float(np.median(errors)) if len(errors) >= _MIN_PIXELS else None


def _track_errors(frame: Frame, p_world: Float64[np.ndarray, "N 3"]) -> np.ndarray:
    """Compares each track with the nearest pixel's depth and with interpolated depth, and returns the smaller error.

    Interpolated depth is exact on planes; the depth of a floor can change by several percent within a pixel.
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
    inverse, known = warp.sample(torch.stack((1 / z.clamp(min=1e-9), (z > 0).double()), -1), uv).unbind(-1)
    error, error_between = ((found - expected).abs() / expected for found in (nearest, 1 / inverse))
    return torch.where(known > 0.999, torch.minimum(error, error_between), error)[nearest > 0].numpy()


def _check_flow(scene: Scene) -> float | None:
    """Returns the distance in pixels between flow and rigid flow on static pixels. Raises InputError if it is too large."""
    flows: list[tuple[Tensor, Tensor]] = []
    pairs: list[Pair] = []
    for shot in scene.facts.shots[:NUM_SAMPLES]:
        for s in dict.fromkeys(np.linspace(0, max(len(shot) - 2, 0), 2).astype(int).tolist()):
            if len(shot) > 1 and (field := scene.flow(int(shot[s]), int(shot[s + 1]))) is not None:
                pair = _pair(scene, int(shot[s]), int(shot[s + 1]))
                if pair is not None:
                    flows.append(_flow_and_rigid_flow(field, pair))
                    pairs.append(pair)
    if not flows:
        return None
    flow, rigid = (torch.cat(parts) for parts in zip(*flows))
    if len(flow) < _MIN_PIXELS:
        return None
    quantile = _quantile(pairs)
    error = float((flow - rigid).norm(dim=-1).quantile(quantile))
    threshold = max(MAX_FLOW_ERROR_PX, MAX_RELATIVE_FLOW_ERROR * float(rigid.norm(dim=-1).median()))
    if error > threshold:
        found = f"its flow is {error:.2f} px away from the rigid flow of its depth and cameras ({_name(quantile)})"
        raise InputError(f"{scene.facts.uri}: {found}, expected {threshold:.2f} at most")
    return error


def _flow_and_rigid_flow(field: Field, pair: Pair) -> tuple[Tensor, Tensor]:
    """Returns the dataset's flow and the rigid flow at the pair's pixels with valid flow."""
    known = pair.picked & field.valid
    uv, z = pair.geometry.reproject(0, 1, known)
    rigid_flow = uv - camera.pixel_centers(*known.shape)[torch.from_numpy(known)]
    return _tensor(field.values[known])[z > 0], rigid_flow[z > 0]


def _tensor(array: np.ndarray | None) -> Tensor:
    assert array is not None
    return torch.from_numpy(np.asarray(array, np.float64))

"""Brings a clip's raw depth and its cameras into one unit, and corrects a network's depth by the geometry."""

from dataclasses import replace

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32

from ...shared.clip import IMPORTED, AnnotatedClip, Depth, RawDepth
from ...shared.geometry.align import lad_scale_shift
from ..annotator import FlowModel
from ..cameras import flags
from ..cameras.keyframes import with_keyframes
from ..cameras.triangulate import Triangulation, triangulate
from ..cameras.views import LONG_SIDE_PX
from ..flow import warping
from ..labels import Labels, Unit
from . import meters, scale_origin, sky, uncertainty
from . import scores as depth_scores
from .scene_layers import assemble
from .scores import MIN_POINTS

SPACING_PX = 4
"""The spacing of the grid on which depth is compared with triangulation, at the cameras' working size."""
_JUDGING_SPACING_PX = 6
"""A coarser grid suffices for depth that is only judged, and not corrected."""
MAX_REL_SIGMA = 0.1
"""The relative standard deviation up to which a triangulated point may serve to fit a scale."""


def align(clip: AnnotatedClip, flow: FlowModel) -> Labels:
    """Returns the clip's `depth`, which is invalid under overlays, and the `unit` that it shares with the cameras."""
    raw = clip.raw_depth
    cameras = clip.cameras
    assert raw is not None
    assert cameras is not None
    scores = {} if raw.focal_px is None else {"depth_focal_px": raw.focal_px}
    unit = Unit(scale=1.0, metric=cameras.metric)
    has_scale_of_cameras = raw.in_unit_of_cameras
    is_in_meters = raw.metric and cameras.metric and not raw.from_network
    can_triangulate = len(clip.rgb) > 1 and raw.valid.any()
    is_estimate = IMPORTED in clip.scores or (raw.from_network and raw.scale_source != "measured")
    needs_confidence = is_estimate and raw.confidence is None

    if raw.in_unit_of_cameras and needs_confidence and can_triangulate and not raw.inverse:
        depth, more = _add_confidence(clip, raw, flow)
        scores |= more
    elif raw.in_unit_of_cameras or is_in_meters or not can_triangulate:
        depth = _masked(raw.plain(), np.full(clip.shape, raw.inverse))
    else:
        pairs = with_keyframes(clip.rgb, flow, LONG_SIDE_PX)
        found = triangulate(pairs, cameras, clip.shape[1:], SPACING_PX, raw.frames)
        if raw.metric and cameras.metric:
            found = _defer_to_meters(clip, raw, found)
        depth, log_unit, more = (_corrected if raw.from_network else _rescaled)(clip, raw, found)
        has_scale_of_cameras = bool(found.precision.any()) if raw.from_network else "depth_scale" in more
        if depth.metric and not cameras.metric:
            unit = Unit(scale=float(np.exp(log_unit)), metric=True)
        depth = replace(depth, z=depth.z * np.float32(unit.scale), metric=unit.metric)
        scores |= more
        if raw.from_network and flags.WITHOUT_PARALLAX.isdisjoint(cameras.flags):
            scores |= depth_scores.compare_order(raw, found, certain(clip, found))
    if raw.in_unit_of_cameras and is_estimate and clip.motion is not None and clip.motion.sky is not None:
        depth = _masked(depth, clip.motion.sky)  # clouds can be triangulated
    depth = _down_weight_unknown(depth if clip.overlay is None else _masked(depth, clip.overlay), clip)
    has_imported_meters = IMPORTED in clip.scores and cameras.metric
    if not flags.FLAT.isdisjoint(cameras.flags) and not has_imported_meters:
        depth = replace(depth, metric=False)
        unit = replace(unit, metric=False)

    # The heights of people and cars can confirm or refute the meters that a depth network guessed.
    is_measured = scale_origin.is_measured(raw, cameras, has_scale_of_cameras=has_scale_of_cameras)
    has_meters_of_network = raw.from_network and depth.metric and not cameras.metric and not is_measured
    if has_meters_of_network and (ratio := meters.size_ratio(clip, depth)):
        metric = meters.is_plausible(ratio)
        scores["depth_size_ratio"] = ratio
        depth = replace(depth, metric=metric)
        unit = replace(unit, metric=metric)
    if depth.metric and scale_origin.SCORE not in clip.scores:  # an export brings its own
        scores[scale_origin.SCORE] = float(not is_measured and "depth_size_ratio" not in scores)
    return Labels(depth=depth, unit=unit, scores=scores)


def _add_confidence(clip: AnnotatedClip, raw: RawDepth, flow: FlowModel) -> tuple[Depth, dict[str, float]]:
    """Gives a confidence and scores to depth that was estimated together with the cameras. Only the sky is cleared."""
    assert clip.cameras is not None
    assert clip.motion is not None
    depth = raw.plain() if clip.motion.sky is None else _masked(raw.plain(), clip.motion.sky)
    pairs = with_keyframes(clip.rgb, flow, LONG_SIDE_PX)
    triangulation = triangulate(pairs, clip.cameras, clip.shape[1:], _JUDGING_SPACING_PX)

    sigma, scores = uncertainty.estimate_sigma(clip, depth, triangulation, _static(clip, triangulation))
    scores["depth_gap_frames"] = 1.0
    if flags.WITHOUT_PARALLAX.isdisjoint(clip.cameras.flags):
        scores |= depth_scores.compare_order(raw, triangulation, certain(clip, triangulation))
    return replace(depth, confidence=confidence(sigma, depth.valid)), scores


def _masked(depth: Depth, invalid: Bool[np.ndarray, "T H W"]) -> Depth:
    valid = depth.valid & ~invalid
    confidence = None if depth.confidence is None else depth.confidence * valid
    return replace(depth, z=depth.z * valid, valid=valid, confidence=confidence)


def _down_weight_unknown(depth: Depth, clip: AnnotatedClip) -> Depth:
    """Lowers the confidence of unknown pixels. They got the depth of the static scene, but may show a limb in front of it."""
    if depth.confidence is None or clip.motion is None or (unknown := clip.motion.unknown) is None:
        return depth
    low = np.float32(1 / (1 + depth_scores.MAX_ERROR / MAX_REL_SIGMA))
    return replace(depth, confidence=np.minimum(depth.confidence, low, out=depth.confidence.copy(), where=unknown))


def certain(clip: AnnotatedClip, found: Triangulation, rel_sigma: float = MAX_REL_SIGMA) -> Bool[np.ndarray, "T h w"]:
    """True at the static inliers whose triangulated inverse depth has a relative standard deviation below `rel_sigma`."""
    is_sharp = found.inverse_depth * np.sqrt(found.precision) > 1 / rel_sigma
    return is_sharp & ~found.is_outlier & _static(clip, found)


def confidence(
    rel_sigma: Float32[np.ndarray, "T h w"], valid: Bool[np.ndarray, "T H W"]
) -> Float32[np.ndarray, "T H W"]:
    """The confidence of depth, 1 / (1 + σ / 0.1), at the size of the clip. It has 16 levels, so that it is cheap to store."""
    levels = np.round(16 / (1 + rel_sigma / MAX_REL_SIGMA)).astype(np.float32) / 16
    enlarged = warping.resized(levels, valid.shape[1:], cv2.INTER_NEAREST_EXACT)
    return np.multiply(enlarged, valid, out=enlarged)


def _static(clip: AnnotatedClip, found: Triangulation) -> Bool[np.ndarray, "T h w"]:
    """Grid points that have no dynamic pixel and no overlay in their cell or beside it."""
    assert clip.motion is not None
    excluded = clip.motion.dynamic if clip.overlay is None else clip.motion.dynamic | clip.overlay
    cells = warping.resized(excluded[found.frames].view(np.uint8) * np.uint8(255), found.precision.shape[1:])
    return np.stack([cv2.dilate(one, np.ones((3, 3), np.uint8)) == 0 for one in cells])


def _log_ratios(raw: RawDepth, found: Triangulation, usable: Bool[np.ndarray, "K h w"]) -> Float32[np.ndarray, " N"]:
    """ln of the raw depth over the triangulated depth, at the usable grid points."""
    z = warping.resized(raw.z[found.frames], usable.shape[1:], cv2.INTER_NEAREST_EXACT)
    return np.log((z * found.inverse_depth)[usable & (z > 0)])


def _defer_to_meters(clip: AnnotatedClip, raw: RawDepth, found: Triangulation) -> Triangulation:
    """Keeps the errors of flow from rescaling depth that is in meters, as the cameras are.

    These errors are shared by all points and do not average out, so the scale is no more certain than a typical point.
    """
    usable = certain(clip, found)
    if usable.mean() < 0.1 or not len(log_ratios := _log_ratios(raw, found, usable)):
        return replace(found, precision=np.zeros_like(found.precision))
    # Noise makes the points that it brings nearer seem more certain, so the network's depth chooses them again.
    z = warping.resized(raw.z[found.frames], usable.shape[1:], cv2.INTER_NEAREST_EXACT)
    expected = np.exp(np.median(log_ratios)) * (z > 0) / (z + 1e-9)
    ratio = np.median((z * found.inverse_depth)[certain(clip, replace(found, inverse_depth=expected))])
    if abs(ratio - 1) * np.median((found.inverse_depth * np.sqrt(found.precision))[usable]) > 1:
        return found
    return replace(found, inverse_depth=found.inverse_depth / ratio, precision=found.precision * ratio**2)


def _rescaled(clip: AnnotatedClip, raw: RawDepth, found: Triangulation) -> tuple[Depth, float, dict[str, float]]:
    """Scales depth that needs no correction, such as a dataset's, by its median ratio to triangulation."""
    ratios = _log_ratios(raw, found, certain(clip, found))
    if len(ratios) < MIN_POINTS:
        return raw.plain(), 0.0, {}
    log_unit = float(np.median(ratios))
    scores = {
        "depth_scale": float(np.exp(log_unit)),
        "depth_scale_residual": float(np.median(np.abs(ratios - log_unit))),
    }
    return replace(raw.plain(), z=raw.z / np.float32(np.exp(log_unit))), log_unit, scores


def _corrected(clip: AnnotatedClip, raw: RawDepth, found: Triangulation) -> tuple[Depth, float, dict[str, float]]:
    """Corrects a network's depth by triangulation, layer by layer, and extends it to all frames."""
    seen = raw.z[found.frames]
    if raw.inverse:
        seen = _from_relative(seen, found.inverse_depth, certain(clip, found))
    if not seen.any():
        return _masked(raw.plain(), raw.valid), 0.0, {}
    layered = assemble.build(clip, seen, found)
    valid = layered.z > 0
    assert clip.motion is not None
    may_be_sky = warping.resized_mask(sky.find_uncertain(clip, raw) & ~clip.motion.dynamic, layered.sigma.shape[1:])
    sigma = np.maximum(layered.sigma, may_be_sky * np.float32(depth_scores.MAX_ERROR))
    facts = {"metric": raw.metric, "source": raw.source, "confidence": confidence(sigma, valid)}
    scores = layered.scores | {"depth_gap_frames": (len(valid) - 1) / max(len(seen) - 1, 1)}
    return Depth(z=layered.z, valid=valid, from_network=True, **facts), layered.log_unit, scores


def _from_relative(
    relative: Float32[np.ndarray, "K H W"],
    triangulated: Float32[np.ndarray, "K h w"],
    usable: Bool[np.ndarray, "K h w"],
) -> Float32[np.ndarray, "K H W"]:
    """z from inverse depth of unknown scale and shift, 0 where not valid. Frames with few points take the others' mean fit."""
    coarse = warping.resized(relative, usable.shape[1:], cv2.INTER_NEAREST_EXACT)
    fits = {}
    for k in np.flatnonzero(usable.sum((1, 2)) >= MIN_POINTS):
        scale, shift = lad_scale_shift(
            *(torch.from_numpy(maps[k][usable[k]]).double() for maps in (coarse, triangulated))
        )
        if scale > 0:
            fits[k] = float(scale), float(shift)
    if not fits:
        return np.zeros_like(relative)
    mean = np.mean(list(fits.values()), axis=0)
    scales, shifts = np.array([fits.get(k, mean) for k in range(len(relative))], np.float32).T[..., None, None]
    inverse = relative * scales + shifts
    least = np.median(inverse) / 1000
    return np.where(inverse > least, 1 / np.maximum(inverse, least), 0).astype(np.float32)

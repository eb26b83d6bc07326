"""Brings a clip's raw depth and its cameras into one unit, and corrects a network's depth by the geometry."""

from dataclasses import replace

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32

from ...shared.clip import AnnotatedClip, Depth, Motion, RawDepth
from ...shared.geometry import stacks
from ...shared.geometry.align import lad_scale_shift
from ...shared.labels.weights import UNCERTAIN_SKY_CONFIDENCE
from ...shared.origin import Origin
from ..annotator import FlowModel
from ..cameras import flags
from ..cameras.geometry.keyframes import with_keyframes
from ..cameras.geometry.triangulate import Triangulation, triangulate
from ..cameras.inputs.views import LONG_SIDE_PX
from ..flow.workspace import Workspace
from ..labels import Inputs, Labels
from . import scores as depth_scores
from . import sky, uncertainty
from .scene_layers import assemble
from .scores import MIN_POINTS
from .unit import ScaleFit, choose_unit, judge_meters
from .views import PosedFrames

SPACING_PX = 4
"""The spacing of the grid on which depth is compared with triangulation, at the cameras' working size."""
_JUDGING_SPACING_PX = 6
"""A coarser grid suffices for depth that is only judged, and not corrected."""
MAX_REL_SIGMA = 0.1
"""The relative standard deviation up to which a triangulated point may serve to fit a scale."""


def align(clip: Inputs, flow: FlowModel) -> Labels:
    """Makes a clip's depth maps consistent with its camera poses, using points triangulated from optical flow.

    Both are brought to one scale, and a depth network's errors are corrected. Depth that already has the cameras' scale
    keeps its values.

    Returns the depth, the factor by which to scale the cameras (`unit`), and scores. Depth is invalid under
    overlays such as logos.
    """
    clip = _apply_focal_length(clip)
    raw = clip.raw_depth
    assert raw is not None

    workspace = Workspace.of(clip.rgb, flow)
    depth, fit, fit_scores = _choose_depth(clip, raw, workspace)
    scaled = choose_unit(clip, depth, fit)
    assert scaled.depth is not None
    assert scaled.unit is not None
    judged = judge_meters(clip, _mask_and_weight(clip, raw, scaled.depth, workspace), scaled.unit, fit)

    focal_scores = {} if raw.focal_px is None else {"depth_focal_px": raw.focal_px}
    return replace(judged, scores={**focal_scores, **scaled.scores, **fit_scores, **judged.scores})


def _apply_focal_length(clip: Inputs) -> Inputs:
    """Rescales raw depth that assumes a focal length to that of the cameras, frame by frame, because they may zoom."""
    raw = clip.raw_depth
    if raw is None or raw.assumed_focal_px is None:
        return clip
    assert clip.cameras is not None
    factors = (clip.cameras.intrinsics[:, :2].mean(1) / raw.assumed_focal_px).astype(np.float32)
    return replace(clip, raw_depth=replace(raw, z=raw.z * factors[:, None, None], assumed_focal_px=None))


def _choose_depth(clip: Inputs, raw: RawDepth, workspace: Workspace) -> tuple[Depth, ScaleFit, dict[str, float]]:
    """Keeps, rescales or corrects the raw depth. Returns it at the cameras' scale if possible, the fit, and scores."""
    cameras = clip.cameras
    assert cameras is not None

    is_in_meters = raw.metric and cameras.metric and not raw.from_network
    can_triangulate = len(clip.rgb) > 1 and raw.valid.any()
    can_judge = can_triangulate and raw.confidence is None and not raw.inverse
    is_uncorrected_estimate = not raw.from_network and raw.origin is not Origin.MEASURED
    needs_confidence = _is_judged_as_estimate(clip, raw) if raw.in_unit_of_cameras else is_uncorrected_estimate
    if (raw.in_unit_of_cameras or is_in_meters) and needs_confidence and can_judge:
        depth, scores = _add_confidence(clip, raw, workspace)
        return depth, ScaleFit(has_scale_of_cameras=raw.in_unit_of_cameras), scores
    if raw.in_unit_of_cameras or is_in_meters or not can_triangulate:
        depth = _invalidate(raw.plain(), np.full(clip.shape, raw.inverse))
        return depth, ScaleFit(has_scale_of_cameras=raw.in_unit_of_cameras), {}

    pairs = with_keyframes(clip.rgb, workspace, LONG_SIDE_PX)
    triangulation = triangulate(pairs, cameras, clip.shape[1:], SPACING_PX, raw.frames)
    is_imported_with_cameras = cameras.origin is Origin.IMPORTED and raw.source == cameras.source
    if is_imported_with_cameras or (raw.metric and cameras.metric):
        triangulation = _preserve_scale(clip, raw, triangulation)

    if not raw.from_network:
        depth, log_unit, scores = _rescale_to_cameras(clip, raw, triangulation)
        if needs_confidence and can_judge:
            depth, _, judged_scores = judge(clip, depth, workspace)
            scores |= judged_scores
        return depth, ScaleFit(has_scale_of_cameras="depth_scale" in scores, log_unit=log_unit), scores

    depth, log_unit, scores = _correct_network_depth(clip, raw, triangulation, workspace)
    if flags.WITHOUT_PARALLAX.isdisjoint(cameras.flags):
        scores |= depth_scores.score_depth_order(raw, triangulation, find_reliable_points(clip, triangulation))
    return depth, ScaleFit(has_scale_of_cameras=bool(triangulation.precision.any()), log_unit=log_unit), scores


def _is_judged_as_estimate(clip: AnnotatedClip, raw: RawDepth) -> bool:
    """Returns whether depth may have errors of its own. Only measured meters vouch for the depth of a stage."""
    origins = clip.origins
    if origins.cameras is Origin.IMPORTED:
        return True
    return origins.raw_depth is Origin.ESTIMATED and raw.scale_source != "measured"


def _mask_and_weight(clip: Inputs, raw: RawDepth, depth: Depth, workspace: Workspace) -> Depth:
    """Removes the depth of the sky and of overlays, and lowers the confidence where other labels cast doubt on it."""
    sky_mask = None if clip.motion is None else clip.motion.sky
    if sky_mask is not None and raw.in_unit_of_cameras and _is_judged_as_estimate(clip, raw):
        depth = _invalidate(depth, sky_mask)  # clouds can be triangulated
    if clip.overlay is not None:
        depth = _invalidate(depth, clip.overlay)
    depth = _down_weight_by_network(depth, raw)
    if depth.confidence is None or clip.motion is None:
        return depth

    lowered = depth.confidence.copy()
    _down_weight_unknown(lowered, clip.motion)
    _down_weight_uncertain_sky(lowered, depth.valid, clip, workspace)
    return replace(depth, confidence=lowered)


def _add_confidence(clip: AnnotatedClip, raw: RawDepth, workspace: Workspace) -> tuple[Depth, dict[str, float]]:
    """Adds a per-pixel confidence to depth that was estimated together with the cameras, for example by ViPE.

    Returns the depth and its scores. The depth keeps its values, except that the sky becomes invalid.
    """
    assert clip.cameras is not None
    assert clip.motion is not None
    depth = raw.plain() if clip.motion.sky is None else _invalidate(raw.plain(), clip.motion.sky)
    depth, triangulation, scores = judge(clip, depth, workspace)
    scores["depth_gap_frames"] = 1.0
    if flags.WITHOUT_PARALLAX.isdisjoint(clip.cameras.flags):
        scores |= depth_scores.score_depth_order(raw, triangulation, find_reliable_points(clip, triangulation))
    return depth, scores


def judge(clip: AnnotatedClip, depth: Depth, workspace: Workspace) -> tuple[Depth, Triangulation, dict[str, float]]:
    """Tests depth in the unit of the cameras. Returns it with a new confidence, the triangulation, and scores."""
    assert clip.cameras is not None
    pairs = with_keyframes(clip.rgb, workspace, LONG_SIDE_PX)
    triangulation = triangulate(pairs, clip.cameras, clip.shape[1:], _JUDGING_SPACING_PX)
    views = PosedFrames.of(workspace.frames, clip.cameras)
    sigma, scores = uncertainty.estimate_sigma(views, depth, triangulation, _find_static_points(clip, triangulation))
    return replace(depth, confidence=confidence(sigma, depth.valid)), triangulation, scores


def _invalidate(depth: Depth, invalid: Bool[np.ndarray, "T H W"]) -> Depth:
    valid = depth.valid & ~invalid
    confidence = None if depth.confidence is None else depth.confidence * valid
    return replace(depth, z=depth.z * valid, valid=valid, confidence=confidence)


def _down_weight_by_network(depth: Depth, raw: RawDepth) -> Depth:
    """Lowers the depth confidence to the network's own. A confident network cannot overrule the geometry."""
    if raw.sigma is None:
        return depth

    limit = confidence(raw.sigma, depth.valid)
    return replace(depth, confidence=limit if depth.confidence is None else np.minimum(depth.confidence, limit))


def _down_weight_unknown(depth_confidence: Float32[np.ndarray, "T H W"], motion: Motion) -> None:
    """Lowers the depth confidence in place, where motion segmentation could not decide whether a pixel moves.

    Such a pixel was given the background's depth, which is wrong if it shows, say, an arm in front of the background.
    """
    if motion.unknown is not None:
        max_confidence = np.float32(1 / (1 + depth_scores.MAX_ERROR / MAX_REL_SIGMA))
        np.minimum(depth_confidence, max_confidence, out=depth_confidence, where=motion.unknown)


def _down_weight_uncertain_sky(
    depth_confidence: Float32[np.ndarray, "T H W"],
    has_depth: Bool[np.ndarray, "T H W"],
    clip: Inputs,
    workspace: Workspace,
) -> None:
    """Gives the regions that may be sky, in place, the confidence by which training recognizes them."""
    assert clip.motion is not None
    assert clip.raw_depth is not None

    # If the motion masks come from a model that marked no sky, nothing has looked for it yet.
    is_marked = clip.raw_depth.marks_sky or (clip.motion.sky is not None and clip.motion.sky.any())
    is_unsearched = clip.uncertain_sky is None and not is_marked
    for mask in sky.find_sky(clip, workspace) if is_unsearched else (clip.uncertain_sky,):
        if mask is not None and mask.any():
            depth_confidence[mask & has_depth & ~clip.motion.dynamic] = UNCERTAIN_SKY_CONFIDENCE


def find_reliable_points(
    clip: AnnotatedClip, triangulation: Triangulation, rel_sigma: float = MAX_REL_SIGMA
) -> Bool[np.ndarray, "T h w"]:
    """Marks the triangulated points that are static, are inliers, and have a relative uncertainty below `rel_sigma`."""
    is_precise = triangulation.inverse_depth * np.sqrt(triangulation.precision) > 1 / rel_sigma
    return is_precise & ~triangulation.is_outlier & _find_static_points(clip, triangulation)


def confidence(
    rel_sigma: Float32[np.ndarray, "T h w"], valid: Bool[np.ndarray, "T H W"]
) -> Float32[np.ndarray, "T H W"]:
    """Converts the relative standard deviation σ of depth to the confidence 1 / (1 + σ / 0.1), at full resolution.

    The confidence is quantized in steps of 1/16, so that it is cheap to store and never equals that of uncertain sky.
    """
    levels = np.round(16 / (1 + rel_sigma / MAX_REL_SIGMA)).astype(np.float32) / 16
    enlarged = stacks.resized(levels, valid.shape[1:], cv2.INTER_NEAREST_EXACT)
    return np.multiply(enlarged, valid, out=enlarged)


def _find_static_points(clip: AnnotatedClip, triangulation: Triangulation) -> Bool[np.ndarray, "T h w"]:
    """Marks the triangulation's grid points that have no dynamic pixel and no overlay in or beside their cell."""
    assert clip.motion is not None
    excluded = clip.motion.dynamic if clip.overlay is None else clip.motion.dynamic | clip.overlay
    cells = stacks.resized(
        excluded[triangulation.frames].view(np.uint8) * np.uint8(255), triangulation.precision.shape[1:]
    )
    return np.stack([cv2.dilate(frame, np.ones((3, 3), np.uint8)) == 0 for frame in cells])


def _log_ratios(
    raw: RawDepth, triangulation: Triangulation, usable: Bool[np.ndarray, "K h w"]
) -> Float32[np.ndarray, " N"]:
    """Returns the logarithm of raw depth / triangulated depth at the `usable` grid points."""
    z = stacks.resized(raw.z[triangulation.frames], usable.shape[1:], cv2.INTER_NEAREST_EXACT)
    return np.log((z * triangulation.inverse_depth)[usable & (z > 0)])


def _preserve_scale(clip: AnnotatedClip, raw: RawDepth, triangulation: Triangulation) -> Triangulation:
    """Keeps noisy triangulation from changing the scale of depth, when it already has the unit of the cameras.

    Returns the triangulation, rescaled to match the depth if their scales differ only by noise. If it has too few
    reliable points, its weights (`precision`) are set to 0 instead.
    """
    usable = find_reliable_points(clip, triangulation)
    log_ratios = _log_ratios(raw, triangulation, usable) if usable.mean() >= 0.1 else np.empty(0)
    if not len(log_ratios):
        return replace(triangulation, precision=np.zeros_like(triangulation.precision))

    # Points that noise brings nearer seem more certain. To avoid that bias, select them again by the raw depth.
    z = stacks.resized(raw.z[triangulation.frames], usable.shape[1:], cv2.INTER_NEAREST_EXACT)
    expected = np.exp(np.median(log_ratios)) * (z > 0) / (z + 1e-9)
    ratio = np.median(
        (z * triangulation.inverse_depth)[find_reliable_points(clip, replace(triangulation, inverse_depth=expected))]
    )

    # All points share the errors of the flow, so the triangulated scale is no more certain than a typical point.
    signal_to_noise = np.median((triangulation.inverse_depth * np.sqrt(triangulation.precision))[usable])
    if abs(ratio - 1) * signal_to_noise > 1:
        return triangulation
    return replace(
        triangulation, inverse_depth=triangulation.inverse_depth / ratio, precision=triangulation.precision * ratio**2
    )


def _rescale_to_cameras(
    clip: AnnotatedClip, raw: RawDepth, triangulation: Triangulation
) -> tuple[Depth, float, dict[str, float]]:
    """Scales depth that needs no correction, such as a dataset's, by its median ratio to the triangulated depth.

    Returns the scaled depth, the logarithm of that ratio, and the scores of the fit. If too few points could be
    triangulated, the depth is unchanged and there are no scores.
    """
    log_ratios = _log_ratios(raw, triangulation, find_reliable_points(clip, triangulation))
    if len(log_ratios) < MIN_POINTS:
        return raw.plain(), 0.0, {}

    log_unit = float(np.median(log_ratios))
    scores = {
        "depth_scale": float(np.exp(log_unit)),
        "depth_scale_residual": float(np.median(np.abs(log_ratios - log_unit))),
    }
    return replace(raw.plain(), z=raw.z / np.float32(np.exp(log_unit))), log_unit, scores


def _correct_network_depth(
    clip: AnnotatedClip, raw: RawDepth, triangulation: Triangulation, workspace: Workspace
) -> tuple[Depth, float, dict[str, float]]:
    """Corrects a network's depth by triangulation, and propagates it to the frames that the network skipped.

    Returns the depth at the cameras' scale, the log of the factor back to the network's scale, and scores.
    """
    network_z = raw.z[triangulation.frames]
    if raw.inverse:
        network_z = _convert_relative_depth(
            network_z, triangulation.inverse_depth, find_reliable_points(clip, triangulation)
        )
    if not network_z.any():
        return _invalidate(raw.plain(), raw.valid), 0.0, {}

    layered = assemble.assemble_depth(clip, network_z, triangulation, workspace)
    valid = layered.z > 0

    fields = {"metric": raw.metric, "source": raw.source, "confidence": confidence(layered.sigma, valid)}
    scores = layered.scores | {"depth_gap_frames": (len(valid) - 1) / max(len(network_z) - 1, 1)}
    return Depth(z=layered.z, valid=valid, from_network=True, **fields), layered.log_unit, scores


def _convert_relative_depth(
    relative: Float32[np.ndarray, "K H W"],
    triangulated: Float32[np.ndarray, "K h w"],
    usable: Bool[np.ndarray, "K h w"],
) -> Float32[np.ndarray, "K H W"]:
    """Converts affine-invariant inverse depth to depth, by fitting each frame's scale and shift to triangulation.

    A frame whose fit fails, as with too few `usable` points, takes the mean fit of the others. The depth is 0 at pixels
    that come out near or beyond infinity, and everywhere if all fits fail.
    """
    coarse = stacks.resized(relative, usable.shape[1:], cv2.INTER_NEAREST_EXACT)
    fits = {}
    for k in np.flatnonzero(usable.sum((1, 2)) >= MIN_POINTS):
        scale, shift = lad_scale_shift(
            *(torch.from_numpy(maps[k][usable[k]]).double() for maps in (coarse, triangulated))
        )
        if scale > 0:
            fits[k] = float(scale), float(shift)
    if not fits:
        return np.zeros_like(relative)

    mean_fit = np.mean(list(fits.values()), axis=0)
    scales, shifts = np.array([fits.get(k, mean_fit) for k in range(len(relative))], np.float32).T[..., None, None]
    inverse = relative * scales + shifts
    min_inverse = np.median(inverse) / 1000
    return np.where(inverse > min_inverse, 1 / np.maximum(inverse, min_inverse), 0).astype(np.float32)

"""Chooses the unit that a clip's depth and cameras share, and decides whether that unit is meters."""

from dataclasses import dataclass, replace

import numpy as np

from ...shared.clip import AnnotatedClip, Cameras, Depth
from ...shared.origin import Origin
from ..cameras import flags
from ..labels import Labels, Unit
from . import meters, scale_origin

_INVISIBLE_PARALLAX_PX = 0.25
"""Parallax of this size is lost in the noise of optical flow."""


@dataclass(frozen=True, kw_only=True)
class ScaleFit:
    """How the scale of a clip's depth relates to that of its cameras."""

    has_scale_of_cameras: bool
    """Whether the depth was computed from the cameras, or was scaled to fit them."""
    log_unit: float | None = None
    """The log of the factor from the cameras' unit to that of the raw depth; None if no fit was attempted."""


def choose_unit(clip: AnnotatedClip, depth: Depth, fit: ScaleFit) -> Labels:
    """Chooses between the unit of the cameras and the meters of the raw depth.

    Returns the depth in that unit, the factor that brings the cameras into it (`unit`), and scores.
    """
    raw = clip.raw_depth
    cameras = clip.cameras
    assert raw is not None
    assert cameras is not None

    unit = Unit(scale=1.0, metric=cameras.metric)
    if fit.log_unit is None:
        return Labels(depth=depth, unit=unit)

    # Cameras without a metric scale take it from the depth. But a network guesses other meters in every clip, so
    # imported cameras keep the unit that all clips of their file share.
    scores = {}
    if depth.metric and not cameras.metric:
        meters_per_unit = float(np.exp(fit.log_unit))
        if clip.origins.cameras is not Origin.IMPORTED or raw.scale_source == "measured":
            unit = Unit(scale=meters_per_unit, metric=True)
        elif "static_camera" in cameras.flags:
            network_z = depth.z * np.float32(meters_per_unit)  # the fitted scale is only noise
            depth = _push_beyond_parallax(replace(depth, z=network_z), cameras)
        elif fit.has_scale_of_cameras and flags.WITHOUT_PARALLAX.isdisjoint(cameras.flags):
            scores["depth_scale"] = meters_per_unit
    depth = replace(depth, z=depth.z * np.float32(unit.scale), metric=unit.metric)
    return Labels(depth=depth, unit=unit, scores=scores)


def judge_meters(clip: AnnotatedClip, depth: Depth, unit: Unit, fit: ScaleFit) -> Labels:
    """Withdraws the claim to meters if the scene refutes it, and records whether they are measured or guessed.

    Returns the depth and the unit, in which only `metric` may have changed, and scores.
    """
    raw = clip.raw_depth
    cameras = clip.cameras
    assert raw is not None
    assert cameras is not None

    has_imported_meters = clip.origins.cameras is Origin.IMPORTED and cameras.metric
    if not flags.FLAT.isdisjoint(cameras.flags) and not has_imported_meters:
        depth = replace(depth, metric=False)
        unit = replace(unit, metric=False)

    # The heights of known objects can confirm or refute the meters that a depth network guessed.
    scores = {}
    is_measured = scale_origin.is_measured(raw, cameras, has_scale_of_cameras=fit.has_scale_of_cameras)
    has_meters_of_network = raw.from_network and depth.metric and not cameras.metric and not is_measured
    if has_meters_of_network and (ratio := meters.measure_size_ratio(clip, depth)):
        metric = meters.is_plausible(ratio)
        scores["depth_size_ratio"] = ratio
        depth = replace(depth, metric=metric)
        unit = replace(unit, metric=metric)

    # A label file states where its meters come from. That does not hold for depth that could not be fitted to them.
    is_unfitted = not fit.has_scale_of_cameras and raw.scale_source in ("network", "arbitrary") and depth.valid.any()
    if depth.metric and (scale_origin.SCORE not in clip.scores or is_unfitted):
        scores[scale_origin.SCORE] = float(not is_measured and "depth_size_ratio" not in scores)
    return Labels(depth=depth, unit=unit, scores=scores)


def _push_beyond_parallax(depth: Depth, cameras: Cameras) -> Depth:
    """Enlarges the scene of a fixed camera, if necessary, until the trembling of its imported poses is invisible.

    That is all that the frames reveal about its depth in the unit of those poses, which may be a millimeter.
    """
    if not depth.valid.any():
        return depth
    travel = np.ptp(cameras.world_from_cam[:, :3, 3], axis=0).max()
    parallax_px = cameras.intrinsics[0, 0] * travel / np.median(depth.z[depth.valid])
    return replace(depth, z=depth.z * np.float32(max(parallax_px / _INVISIBLE_PARALLAX_PX, 1)))

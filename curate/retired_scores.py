"""Thresholds for the scores that only clips of earlier releases have. No conversion can replace them."""

from typing import ClassVar

from .check import GEOMETRY, Check, Thresholds, error_above


class Sampson(Check):
    """Checks that the optical flow follows the cameras' epipolar lines. Only clips labeled by older versions have
    these scores."""

    complaint: ClassVar[str] = "the cameras do not fit the flow"
    doubts: ClassVar = GEOMETRY
    is_confidence: ClassVar[bool] = True
    sampson_px: Thresholds | None = error_above(1.2)
    """The median distance of static points from their epipolar lines (the Sampson distance), between frames that are
    four apart. It is measured in pixels, with the image scaled to 720 pixels on its longer side."""
    sampson_p90_px: Thresholds | None = Thresholds(flag_above=10.0)
    """The 90th percentile of the Sampson distance of static points, in the same unit as `sampson_px`."""


class FormerRigidFlow(Check):
    """Thresholds for retired scores of the `rigid_flow` check, so that clips of older releases are still judged.

    These scores were retired because they did not predict the errors of real clips.
    """

    rigid_flow_p90_px: Thresholds | None = Thresholds(flag_above=10.0)
    """The 90th percentile of the reprojection error between consecutive frames. Only clips labeled by older versions
    have this score."""
    estimated_outliers: Thresholds | None = error_above(0.5)
    """The fraction of static pixels with a large reprojection error. Only clips labeled by older versions have this
    score."""
    estimated_patches: Thresholds | None = error_above(0.1)
    """The fraction of the image covered by patches of large reprojection error. Only clips labeled by older versions
    have this score."""


class FormerMask(Check):
    """Thresholds for retired motion mask scores, so that clips of older releases are still judged.

    These scores mistook occlusion and the rounding of boundaries for errors.
    """

    mask_flicker: Thresholds | None = error_above(0.12)
    """1 minus the IoU of consecutive masks, including boundaries and occlusions. Only clips labeled by older
    versions have this score."""
    mask_held_out: Thresholds | None = error_above(0.15)
    """1 minus the IoU of consecutive masks of tracked objects. Only clips labeled by older versions have this score."""


class FormerBodySize(Check):
    """The threshold for a retired score of object size, which only older stored recipes still set.

    The score mistook a person who bows for one who shrinks.
    """

    exceptions: ClassVar = {"size_error": "large_size_error"}
    body_size_error: Thresholds | None = None
    """The relative motion error that a change in the largest object's height implies. Only clips labeled by older
    versions have this score."""


class FormerHeldOut(Check):
    """The depth threshold for clips of older releases, which lack the score `depth_error`."""

    exceptions: ClassVar = {"depth_held_out": "depth_held_out_alone"}
    depth_held_out_alone: Thresholds | None = Thresholds(fail_above=0.105)
    """The same score as `depth_held_out`, but only for clips labeled by older versions, which lack `depth_error`.
    Setting `depth_held_out.fail_above` switches this score off."""

"""Turns the warnings of the camera estimation, such as a flat scene or lost tracking, into scores."""

from typing import TYPE_CHECKING, ClassVar

from ...shared.labels.exclusions import LOST_BETWEEN
from ...shared.origin import Origin
from ..check import FLOW, GEOMETRY, Check, NoteThresholds, Thresholds
from ..frame_ranges import reduce_by_frame_range

if TYPE_CHECKING:
    from ..label_grid import View

_REJECT = Thresholds(fail_above=0)
MIN_STATIC_SHARE = 0.03
"""The least share of the surfaces in view that must be known to be static, for cameras to be solved on them."""


class Degenerate(Check):
    """Checks for footage from which camera poses cannot be estimated reliably. Each score is 1 if its problem was
    found, and 0 otherwise."""

    complaint: ClassVar[str] = "the cameras are not well determined"
    complaints_by_score: ClassVar = {
        "is_drawn": "it shows a screen or a drawing",
        "is_planar": "the scene is flat",
        "is_tracking_lost": "the camera tracking was lost between two frames",
        "is_focal_weak": "the focal length is a guess",
    }
    content: ClassVar = {
        "is_static_camera": ("the camera moves", "the camera stands still"),
        "is_rotation_only": ("the camera does not just rotate", "the camera only rotates"),
        "is_low_parallax": ("the parallax is not low", "the parallax is low"),
    }
    doubts: ClassVar = GEOMETRY
    doubts_by_score: ClassVar = {"is_dynamic_dominated": ("dynamic", *GEOMETRY), "is_flow_unreliable": FLOW}
    is_drawn: Thresholds | None = _REJECT
    """1 if the clip shows a screen recording, a slide or a drawing, which has no real camera or depth."""
    is_planar: Thresholds | None = _REJECT
    """1 if the scene is flat, such as a wall or a sliding photograph. Many different camera paths explain such a
    video equally well."""
    is_poor_fit: Thresholds | None = _REJECT
    """1 if the reprojection error of the estimated cameras is much larger than the noise of the optical flow, or if
    the flow contradicts the path of given cameras."""
    is_dynamic_dominated: Thresholds | None = _REJECT
    """1 if moving objects fill so much of the image that the camera poses may have been fitted to an object instead
    of the background, or if the camera seems fixed although most of the image moves. Also 1 if almost no surface is
    known to be static, unless the cameras were measured."""
    is_flow_unreliable: Thresholds | None = _REJECT
    """1 if too little of the optical flow between keyframes passes the forward-backward test."""
    is_depth_ambiguous: Thresholds | None = _REJECT
    """1 if swapping near and far explains the optical flow equally well, so the depth may be inverted."""
    is_tracking_lost: Thresholds | None = _REJECT
    """1 if no optical flow links two parts of the clip, or the poses between them are interpolated and uncertain, as
    after a very fast turn or a long occlusion. The path from one part to the other is a guess, so the frame ranges
    between them fail. If the place is unknown, as in clips of earlier releases, all frames do."""
    is_static_camera: Thresholds | None = None
    """1 if the camera does not move. This is not an error, but you can set `fail_above` to 0 to drop such clips."""
    is_rotation_only: Thresholds | None = None
    """1 if the camera rotates without changing its position, as in a pan on a tripod."""
    is_low_parallax: Thresholds | None = None
    """1 if the camera travels very little compared with its distance from the scene."""
    is_focal_weak: NoteThresholds | None = NoteThresholds()
    """1 if the focal length is mostly a guess, or its sources contradict each other. This is typical of a camera that
    is fixed or drives straight ahead, unless the file states its lens or straight lines reveal it. The focal
    length then counts as untested, which lowers the quality score."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        if view.clip.cameras is None:
            return {}
        scores = {name: float(name.removeprefix("is_") in view.camera_flags) for name in Degenerate.model_fields}
        if view.clip.origins.cameras is not Origin.MEASURED and _lacks_static_surface(view):
            scores["is_dynamic_dominated"] = 1.0

        after, before = map(view.clip.scores.get, LOST_BETWEEN)
        if not scores["is_tracking_lost"] or after is None or before is None:
            return scores

        is_lost = (view.clip.frames[1:] > after) & (view.clip.frames[:-1] < before)
        return scores | reduce_by_frame_range("is_tracking_lost", is_lost.astype(float))


def _lacks_static_surface(view: "View") -> bool:
    """Returns whether nearly all that the clip shows, apart from the sky and overlays, moves or may move."""
    motion = view.clip.motion
    if motion is None:
        return False
    is_static = view.grid(motion.static())
    num_static = (view.static & is_static).sum()
    return bool(num_static < MIN_STATIC_SHARE * (num_static + (view.scene & ~is_static).sum()))

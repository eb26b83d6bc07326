"""The flags that annotation gave the cameras."""

from typing import TYPE_CHECKING, ClassVar

from ..check import FLOW, GEOMETRY, Check, NoteThresholds, Thresholds

if TYPE_CHECKING:
    from ..label_grid import View

_REJECT = Thresholds(fail_above=0)


class Degenerate(Check):
    """1 where the annotator raised a flag, else 0. Flags that mean wrong poses reject the clip."""

    complaint: ClassVar[str] = "the cameras are not well determined"
    complaints_by_score: ClassVar = {
        "is_drawn": "it shows a screen or a drawing",
        "is_planar": "the scene is flat",
        "is_focal_weak": "the focal length is a guess",
    }
    content: ClassVar = {
        "is_static_camera": ("the camera moves", "the camera stands still"),
        "is_rotation_only": ("the camera does not just rotate", "the camera only rotates"),
        "is_low_parallax": ("the parallax is not low", "the parallax is low"),
    }
    doubts: ClassVar = GEOMETRY
    doubts_by_score: ClassVar = {"is_dynamic_dominated": ("dynamic", *GEOMETRY), "is_flow_unreliable": FLOW}
    advice: ClassVar = dict.fromkeys(
        ("is_planar", "is_drawn"),
        "Clips of flat scenes, screens or drawings have no usable depth or cameras. "
        "To use their video and optical flow anyway, train with `--set partial_clips=true`.",
    )
    is_drawn: Thresholds | None = _REJECT
    """The frames show a screen, a slide or a drawing, which has no cameras and no depth."""
    is_planar: Thresholds | None = _REJECT
    """The scene is a plane or a sliding image: many cameras fit it, and its relief is invented."""
    is_poor_fit: Thresholds | None = _REJECT
    """The cameras leave much more error than the flow has noise."""
    is_dynamic_dominated: Thresholds | None = _REJECT
    """The cameras may follow an object instead of the background."""
    is_flow_unreliable: Thresholds | None = _REJECT
    """Too little of the flow between keyframes is consistent."""
    is_depth_ambiguous: Thresholds | None = _REJECT
    """The scene explains the flow as well when near and far are exchanged, so it may be inside out."""
    is_static_camera: Thresholds | None = None
    """The camera does not move. Like pure rotation and low parallax, this is no error: `coverage` rejects clips without depth."""
    is_rotation_only: Thresholds | None = None
    is_low_parallax: Thresholds | None = None
    is_focal_weak: NoteThresholds | None = NoteThresholds(note_above=0)
    """The focal length is little more than a guess, as that of a fixed camera or of a straight drive."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        if view.clip.cameras is None:
            return {}
        return {name: float(name.removeprefix("is_") in view.camera_flags) for name in Degenerate.model_fields}

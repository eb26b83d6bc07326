"""Exclusions: which label of a clip is unreliable, in which frames, and in which region. `curate` finds them."""

from collections.abc import Iterable
from typing import Literal, NamedTuple

LABELS = ("video", "flow", "cameras", "depth", "dynamic", "scene_flow")
"""The labels of a clip that `curate` accepts or excludes."""
ACROSS = "scene_flow_across"
"""The component of scene flow perpendicular to the viewing ray.

Optical flow observes it directly, so it may stay usable when `scene_flow` is excluded.
"""

DEPENDENTS = {
    "video": ("flow",),
    "flow": ("cameras", "dynamic"),
    "cameras": ("depth",),
    "depth": (ACROSS,),
    "dynamic": (ACROSS,),
    ACROSS: ("scene_flow",),
    "scene_flow": (),
}
"""Maps each label to the labels that are computed from it, and so are excluded with it."""

LOW_CONFIDENCE = 0.25
"""The confidence of depth below which a pixel is in the region `low_confidence`: a standard deviation of 30 %."""
LOST_BETWEEN = ("cameras_lost_after", "cameras_lost_before")
"""The scores in which the camera solver stores between which two frames of the source video it lost tracking."""


class Frames(NamedTuple):
    """A range of frame indices that includes both its first and its last frame."""

    first: int
    last: int

    @property
    def length(self) -> int:
        return self.last - self.first + 1


class Exclusion(NamedTuple):
    """Marks one label of a clip, such as depth, as too unreliable for training in a frame range and image region."""

    label: str
    frames: Frames | None = None
    """None stands for all frames."""
    region: Literal["all", "low_confidence", "behind_scene"] | int = "all"
    """A number is the ID of an instance; 0 stands for the dynamic pixels outside all instances."""

    def touches(self, window: Frames) -> bool:
        return self.frames is None or (self.frames.first <= window.last and window.first <= self.frames.last)


UNSURE_DEPTH = Exclusion("depth", region="low_confidence")
BEHIND_SCENE = Exclusion("depth", region="behind_scene")
"""Excludes the depth and scene flow of moving pixels that lie behind the static scene; see `occlusion.py`."""


def with_dependents(label: str) -> tuple[str, ...]:
    """Returns a label together with all labels that are computed from it, and so are excluded with it."""
    return (label, *dict.fromkeys(name for dependent in DEPENDENTS[label] for name in with_dependents(dependent)))


def other_frames(ranges: Iterable[Frames | None], num_frames: int) -> list[Frames]:
    """Returns the complement of these frame ranges in a clip of `num_frames` frames.

    A range of None covers the clip.
    """
    gaps = []
    start = 0
    for first, last in sorted(frame_range or (0, num_frames) for frame_range in ranges):
        gaps.append(Frames(start, first - 1))
        start = max(start, last + 1)
    return [gap for gap in (*gaps, Frames(start, num_frames - 1)) if gap.length > 0]


def frames_with(exclusions: Iterable[Exclusion], labels: tuple[str, ...], num_frames: int) -> list[Frames]:
    """Returns the frame ranges in which all these labels are usable. Exclusions of single regions do not count."""
    excluded_ranges = (
        exclusion.frames for exclusion in exclusions if exclusion.label in labels and exclusion.region == "all"
    )
    return other_frames(excluded_ranges, num_frames)

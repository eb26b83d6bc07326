"""Draws a clip's strip: one small image in which a person can judge the labels of its first, middle and last frame."""

from dataclasses import dataclass
from typing import NamedTuple


class Picture(NamedTuple):
    """One column of a strip."""

    name: str
    legend: str


PICTURES = (
    Picture("Motion mask", "Moving objects are colored, and overlays are yellow. Blue dots mean unknown motion."),
    Picture("Depth", "Red is near, and blue is far. A single color means a flat scene."),
    Picture("Scene flow", "White is static. The color gives the direction of the motion."),
    Picture("Camera path", "The scene from above, with the path in white and this frame's field of view."),
)
LEGEND = "Stripes mark what is excluded from training. Dark gray means that there is no label."
"""What holds for all pictures."""
MOMENTS = ("first", "middle", "last")
"""The frames that the rows of a strip show."""


@dataclass(frozen=True, kw_only=True)
class Strip:
    """A clip's image of equal tiles, with a row for each of the `MOMENTS` and a column for each of the `PICTURES`."""

    file: str
    """The image's path, relative to the report. A tile has the shape of the clip's frames."""
    frames: list[int]
    """The frame of the clip that each row shows."""
    notes: list[list[str]]
    """For each row and column, a few words such as `excluded` or `no depth`, or an empty string."""

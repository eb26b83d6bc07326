"""Scores of the frames themselves, from screening, from models or from columns of the input list.

They come with the clip and are judged here once more, so that their thresholds can change after annotation.
"""

from typing import ClassVar

from pydantic import ConfigDict

from ..check import Check, Thresholds


class Image(Check):
    """Image quality. The scores come with the clip; this check measures none. A column `score.NAME` of the list of videos
    can have thresholds here too: checks.image.NAME.fail_above=0.5."""

    model_config = ConfigDict(extra="allow")
    __pydantic_extra__: dict[str, Thresholds | None]  # pyright: ignore[reportIncompatibleVariableOverride]

    complaint: ClassVar[str] = "the image quality is poor"
    luminance: Thresholds | None = Thresholds(flag_below=20.0, flag_above=200.0)
    """Mean gray level."""
    contrast: Thresholds | None = None
    """Standard deviation of gray."""
    blur: Thresholds | None = None
    """Variance of the Laplacian: low is blurred."""
    motion: Thresholds | None = None
    """Mean flow over half a second, px at 640 x 360."""
    motion2: Thresholds | None = None
    """libvmaf's motion2 at 640 x 360. SpatialVID keeps 2 to 14, which refuses five of eight real clips that clearly move."""
    frozen: Thresholds | None = Thresholds(flag_above=0.5)
    """Share of steps that change nothing."""
    freeze: Thresholds | None = Thresholds(flag_above=0.0)
    """Share of steps in which a frame is held right before or after clear motion."""
    letterbox: Thresholds | None = Thresholds(flag_above=0.1)
    """Share of the frame under black borders."""
    cut: Thresholds | None = Thresholds(flag_above=5.0)
    """The largest change between frames, relative to the changes around it. A high value suggests a missed cut."""
    text_area: Thresholds | None = None
    """Share of the frame under text. Like `aesthetic` and `clip_score`, it comes only from a column of the list of videos."""
    aesthetic: Thresholds | None = None
    """Score of CLIP ViT-L/14 with the LAION head; SpatialVID keeps 4.0 and more."""
    clip_score: Thresholds | None = None
    bitrate: Thresholds | None = None
    upscale: Thresholds | None = Thresholds(flag_above=2.0)
    """The factor by which the frames were enlarged."""

    content: ClassVar = {
        "luminance": ("the frames are too dark", "the frames are too bright"),
        "contrast": ("the contrast is too low", "the contrast is too high"),
        "blur": ("the frames are blurred", "the frames are too sharp"),
        **dict.fromkeys(("motion", "motion2"), ("the image moves too slowly", "the image moves too fast")),
        "frozen": ("too few frames repeat", "many frames repeat"),
        "freeze": ("it has no freeze frame", "it has a freeze frame"),
        "letterbox": ("the black borders are too small", "the frames have black borders"),
        "cut": ("it has no cut", "it may contain a cut"),
        "text_area": ("it shows too little text", "it shows too much text"),
        **{name: (f"its {name} is too low", f"its {name} is too high") for name in ("clip_score", "bitrate")},
        "aesthetic": ("its aesthetic score is too low", "its aesthetic score is too high"),
        "upscale": ("the frames were not enlarged enough", "the frames were enlarged"),
    }


def is_listed_score(gate: str) -> bool:
    """Whether `check.score` names a score that only the user's list of videos defines."""
    check, _, score = gate.partition(".")
    return check == "image" and score not in ("", *Image.model_fields)

"""Scores of the frames themselves, from screening, from models or from columns of the input list.

They come with the clip and are judged here once more, so that their thresholds can change after annotation.
"""

from typing import ClassVar

from pydantic import ConfigDict

from ..check import Check, Thresholds


class Image(Check):
    """Checks the quality of the frames themselves.

    You can add your own scores. If your list of videos has a column `score.nsfw`, filter by it with `--set
    checks.image.nsfw.fail_above=0.5`. This also drops the clips that have no value in that column.
    """

    model_config = ConfigDict(extra="allow")
    __pydantic_extra__: dict[str, Thresholds | None]  # pyright: ignore[reportIncompatibleVariableOverride]

    complaint: ClassVar[str] = "the image quality is poor"
    luminance: Thresholds | None = Thresholds(flag_below=20.0, flag_above=200.0)
    """The mean gray level of the frames, from 0 (black) to 255 (white)."""
    contrast: Thresholds | None = None
    """The standard deviation of the gray levels, which range from 0 to 255."""
    blur: Thresholds | None = None
    """The sharpness of the frames, measured as the variance of the Laplacian. Low values mean blurred frames."""
    motion: Thresholds | None = None
    """The mean optical flow over half a second, in pixels at a resolution of 640x360."""
    motion2: Thresholds | None = None
    """The `motion2` score of VMAF at 640x360, which measures how much consecutive frames differ. The SpatialVID
    dataset keeps clips between 2 and 14."""
    frozen: Thresholds | None = Thresholds(flag_above=0.5)
    """The fraction of frames that are practically identical to the previous frame."""
    freeze: Thresholds | None = Thresholds(flag_above=0.0)
    """The fraction of the clip in which one frame is held, right before or after motion at full speed. A camera that
    slows to a halt does not count."""
    letterbox: Thresholds | None = Thresholds(flag_above=0.1)
    """The fraction of the image that black borders cover."""
    cut: Thresholds | None = Thresholds(flag_above=5.0)
    """The largest change between frames, relative to the changes around it. A high value suggests a missed cut."""
    text_area: Thresholds | None = None
    """The fraction of the image that text covers. worldreel does not measure it; supply it in a column
    `score.text_area` of your list of videos."""
    aesthetic: Thresholds | None = None
    """The LAION aesthetic score. worldreel does not measure it; supply it in a column `score.aesthetic` of your list
    of videos."""
    clip_score: Thresholds | None = None
    """The CLIP similarity of the video and its caption. worldreel does not measure it; supply it in a column
    `score.clip_score` of your list of videos."""
    bitrate: Thresholds | None = None
    """The bit rate of the source video, in bits per pixel. Low values mean strong compression."""
    upscale: Thresholds | None = Thresholds(flag_above=2.0)
    """The factor by which the source video was enlarged to reach the clip's resolution."""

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
    """Returns whether a name such as `image.nsfw` is a custom score, which the user's list of videos supplies."""
    check, _, score = gate.partition(".")
    return check == "image" and score not in ("", *Image.model_fields)


def is_about_footage(gate: str) -> bool:
    """Returns whether a score judges what a clip shows, as `nsfw` does. Its filter then drops all copies too.

    Only the user's custom scores do. Those that worldreel knows describe one file or one caption, and a copy may be
    better. These are the fields of the checks, and the scores that come with Panda-70M and SpatialVID.
    """
    return is_listed_score(gate) and not gate.startswith(("image.panda_matching", "image.spatialvid_"))


def is_supplied_score(gate: str) -> bool:
    """Returns whether only the user can supply a score: a custom one, or one that worldreel never measures."""
    return is_listed_score(gate) or gate in ("image.text_area", "image.aesthetic", "image.clip_score")

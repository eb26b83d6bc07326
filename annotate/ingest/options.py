"""The options `cut` of a recipe."""

from typing import Annotated, Literal

from pydantic import Field

from ...shared.config import Config
from ...shared.video import FOLDER_FPS, Decoder
from .layout import LayoutOptions


class Cut(Config):
    """How long, how fast and how large clips are, and where shots end."""

    frames: Annotated[int, Field(ge=1)] = 49
    """Length of a clip. The video encoder of the model needs 4k + 1."""
    min_frames: Annotated[int, Field(ge=1)] = 17
    """A shot with fewer frames than `frames`, even at its own rate, gives a clip of 4k + 1 frames, down to this many."""
    keep_rest: bool = False
    """Also make a shorter clip of the frames after a shot's last full clip, if they are at least `min_frames`. It is off because
    a training on samples of `frames` frames cannot use such clips."""
    fps: Annotated[float, Field(gt=0)] = 8.0
    """The lowest rate. Clips take every n-th frame, so that their steps are even: a source of 30 frames/s gives 10. A shot that is
    short or moves fast is sampled faster; each clip has its rate. A slower source keeps its own, because no frame is used twice."""
    max_fps: Annotated[float, Field(gt=0)] | None = None
    """The highest rate; None: the source's. If it equals `fps`, every clip has that rate, with uneven steps if need be,
    and slower sources are screened out."""
    height: Annotated[int, Field(ge=16)] = 240
    """Height of a landscape clip in pixels."""
    width: Annotated[int, Field(ge=16)] = 368
    """Width of a landscape clip. Portrait video gives portrait clips, and a source of a very different shape gives clips of its own
    shape with the same area. If the size is square or portrait, every clip has it."""
    detector: Literal["adaptive", "content"] = "adaptive"
    """PySceneDetect's detector: `adaptive` compares a change with those around it, `content` with a fixed threshold."""
    threshold: Annotated[float, Field(gt=0)] = 3.0
    """The change that is a cut: as a multiple of the changes around it (adaptive), or as it is (content; 27 is usual)."""
    min_content: Annotated[float, Field(ge=0)] = 15.0
    """Smallest change of hue, saturation and brightness that can be a cut (adaptive only). Gray or dim footage needs less."""
    min_shot_frames: Annotated[int, Field(ge=1)] = 5
    """Shortest shot: a cut that follows another within fewer frames is ignored."""
    transitions: bool | None = None
    """End shots at dissolves, fades and wipes too, and leave their frames out. None: yes, unless OUT was begun without."""
    edits: bool | None = None
    """Find split screens, changes of rate and webcam insets within a video. None: yes, unless OUT was begun without."""
    trim_frames: Annotated[int, Field(ge=0)] = 1
    """Source frames left out on both sides of a cut, except where a shot would be too short without them."""
    max_clips_per_shot: Annotated[int, Field(ge=1)] | None = None
    """At most this many clips, spread over the shot; None: as many as fit."""
    decoder: Decoder = "pyav"
    """`decord` is faster on some files, but contains an ffmpeg of 2021: use it only for files that you trust."""
    folder_fps: Annotated[float, Field(gt=0)] = FOLDER_FPS
    """The rate of a folder of numbered frames, unless a list gives it in a column `fps`."""
    layout: LayoutOptions = LayoutOptions()

    @property
    def finds_edits(self) -> bool:
        return self.edits is not False

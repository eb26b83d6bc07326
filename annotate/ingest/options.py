"""The recipe's section `cut`, which configures how videos are cut into clips."""

from typing import Annotated, Literal

from pydantic import Field

from ...shared.config import Config
from ...shared.video import Decoder
from .layout import LayoutOptions
from .rules import FIRST_VERSIONS, LATEST, Rule

RestMode = bool | Literal["all"]


class Cut(Config):
    """How videos are divided into shots, and the length, frame rate and size of the clips that are cut from each
    shot."""

    frames: Annotated[int, Field(ge=1)] = 49
    """Number of frames in a clip. Training shortens a clip to one of its `sizes`, whose lengths are 1 more than a
    multiple of 8. Choose such a length, for example 17, 49 or 81."""
    min_frames: Annotated[int, Field(ge=1)] = 17
    """Smallest number of frames in a clip. A shot that is too short for `frames` gives a shorter clip, and a shot
    with fewer frames than this is skipped."""
    keep_rest: RestMode | None = None
    """What to do with the leftover frames at the end of a shot. `false` drops them. `true` makes a shorter clip of
    4k + 1 frames from them, if there are at least `min_frames`. `all` uses all of them, and shortens the previous clip
    if they are too few for a clip. It also turns on the rule `whole_shots`. With null, an existing dataset folder keeps
    its setting, and a new one gets `true`, unless that rule is off or `max_clips_per_shot` is set.
    The recipes `open` and `paper` set it to `false`, because training skips clips that are shorter than its samples."""
    fps: Annotated[float, Field(gt=0)] = 8.0
    """Lowest frame rate to which videos are subsampled, in fps. Clips take every n-th frame, so with a value of 8, a
    30 fps video gives 10 fps clips. Shots get a higher rate, up to the video's own, if they move fast or would
    otherwise be too short for a clip. A slower video keeps its own rate."""
    max_fps: Annotated[float, Field(gt=0)] | None = None
    """Highest frame rate of a clip, in fps. With null, the video's own rate is the limit. Set it equal to `fps` to
    give every clip exactly that rate. Slower videos are then skipped, and frames are unevenly spaced unless the video's
    rate is a multiple of `fps`."""
    height: Annotated[int, Field(ge=16)] = 240
    """Height of a landscape clip in pixels."""
    width: Annotated[int, Field(ge=16)] = 368
    """Width of a landscape clip in pixels. Width and height are swapped for portrait videos, and a video of a very
    different shape keeps its aspect ratio. If you set a square or portrait size, every clip gets exactly that size."""
    detector: Literal["adaptive", "content"] = "adaptive"
    """How PySceneDetect finds cuts. `adaptive` compares the change between two frames with the changes around them,
    and `content` compares it with a fixed threshold."""
    threshold: Annotated[float, Field(gt=0)] = 3.0
    """How large a change between two frames counts as a cut. For the `adaptive` detector, it is a multiple of the
    surrounding changes. For `content`, it is an absolute value, usually 27."""
    min_content: Annotated[float, Field(ge=0)] = 15.0
    """Smallest change of hue, saturation and brightness (0 to 255) that the `adaptive` detector accepts as a cut.
    Lower it for gray or dim footage."""
    min_shot_frames: Annotated[int, Field(ge=1)] = 5
    """A change that follows a cut by fewer frames, such as the end of a flash, is a cut only if the frames before and
    after it have nothing in common."""
    rules: Annotated[int, Field(ge=1, le=LATEST)] | None = None
    """Version of the cutting rules. With null, a new dataset folder gets the latest, and an existing one keeps its
    own, so that its clips keep their IDs."""
    rules_off: tuple[Rule, ...] | None = None
    """[Cutting rules](inputs.md#cutting-rules) to switch off, such as `[transitions]` if changes of light are mistaken
    for fades. With null, an existing dataset folder keeps its setting."""
    import_labels: bool | None = None
    """Whether to import the label files that a list names in its column `poses`, and pose files beside videos. With
    null, they are imported, except into a dataset folder that an earlier release began without them."""
    trim_frames: Annotated[int, Field(ge=0)] = 1
    """Number of frames to drop on each side of a cut. They are kept if the shot would otherwise be too short for a
    clip."""
    max_clips_per_shot: Annotated[int, Field(ge=1)] | None = None
    """Largest number of clips to take from one shot; they are spread evenly over it. With null, a shot gives as many
    clips as fit."""
    decoder: Decoder = "pyav"
    """Library that decodes videos. `decord` is faster than `pyav` on some files, but contains an FFmpeg from 2021,
    so use it only for files that you trust. PyAV still reads remote videos, and those in which decord is not exact."""
    folder_fps: Annotated[float, Field(gt=0)] | None = None
    """Frame rate of folders of numbered images, in fps. Such a folder is refused without it, unless a list gives its
    rate in the column `fps`, which takes precedence. With null, an existing dataset folder keeps its setting."""
    layout: LayoutOptions = LayoutOptions()

    def applies(self, rule: Rule) -> bool:
        """Tells whether the version of the rules has this one, and it is not switched off."""
        return FIRST_VERSIONS[rule] <= (self.rules or LATEST) and rule not in (self.rules_off or ())

    def without(self, *rules: Rule) -> "Cut":
        return self.changed(rules_off=(*(self.rules_off or ()), *rules))

    @property
    def keeps_shots_whole(self) -> bool:
        return self.applies("whole_shots") or self.keep_rest == "all"

    @property
    def bridges_drops(self) -> bool:
        """Whether a clip may span dropped frames. It could then not have exactly the rate that `max_fps` may demand."""
        return self.applies("bridge_drops") and self.max_fps != self.fps

    @property
    def required_frames(self) -> int:
        """The number of frames that a shot must give. If it gives fewer, its frame rate is raised."""
        if not self.applies("keep_fps") or not self.rest_mode:
            return self.frames
        return min(self.min_frames + (1 - self.min_frames) % 4, self.frames)  # a shorter clip has 4k + 1 frames

    @property
    def rest_mode(self) -> RestMode:
        """The value of `keep_rest`, with null replaced by what it stands for."""
        if self.keep_rest is not None:
            return self.keep_rest
        return self.keeps_shots_whole and not self.max_clips_per_shot

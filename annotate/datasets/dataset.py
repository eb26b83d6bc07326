"""The interface of a dataset: it lists its scenes, and each scene returns its frames in the conventions of `shared`.

Each reader converts its dataset's conventions in its own file. Frames have the pixel origin in the corner, z along the
optical axis, OpenCV's axes and `world_from_cam`. To add a dataset, write its file and add a line to
`pipelines/sources/datasets.py`.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import ClassVar, Protocol, runtime_checkable

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32, Int64, UInt8

from ...shared import limits, tables
from ...shared.clip import AnnotatedClip
from ...shared.config import Config
from ...shared.errors import InputError
from ...shared.geometry import poses
from ...shared.label_files.captions import clean_caption
from ...shared.origin import Origin
from ...shared.video import Video


@dataclass(frozen=True, kw_only=True)
class About:
    """The description of a dataset that `worldreel tools datasets` prints: its download address, size and contents."""

    title: str
    where: str
    size: str
    layout: str
    brings: str
    """The labels that the dataset provides."""


class Exclusion(Config):
    """Scenes to exclude, and the reason."""

    scenes: tuple[str, ...] = ()
    """Folders of the scenes to exclude, relative to the dataset's root, such as `a` or `a/b`. A `*` matches any
    characters within a name."""
    why: str
    """The reason, which the index records for these scenes."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Facts:
    """The metadata of one scene of a dataset, such as its resolution, its frame rate and its frame numbers."""

    uri: str
    licence: str
    fps: float | None
    """The frame rate; None if undocumented. Every frame is then used, and the clip gets the recipe's frame rate."""
    height: int
    width: int
    shots: tuple[Int64[np.ndarray, " _"], ...]
    """Numbers of the existing frames, in ascending order. A clip lies within one shot; a missing number is a gap."""
    metric: bool = False
    """True if lengths are in meters. Otherwise their unit is arbitrary."""
    is_scale_guessed: bool = False
    """True if the meters are an estimate, as in an export of estimated labels."""
    is_measured: bool = False
    """True if a renderer or calibrated sensors gave the cameras and the depth. Otherwise they count as another tool's
    estimates, which are checked like worldreel's own."""
    depth_origin: Origin | None = None
    """The origin of the depth, if it differs from that of the cameras."""
    focal_source: str | None = None
    """See `Cameras.focal_source`. With None, the focal length is `given` only if the cameras are measured."""
    focal_rel_ci: float | None = None
    degenerate: str | None = None
    """The flags that the cameras come with. See `Cameras.degenerate`."""
    refines_depth: bool = False
    """True if triangulation may correct the estimated depth."""
    trusts_poses: bool = True
    """True if estimated poses that seem not to fit the frames cause only a warning, and are left to `curate`."""
    is_turned: bool = False
    """True if the frames were rotated upright. Their clips then get other IDs than without the rotation."""
    static: bool = False
    """True if nothing in the scene moves."""
    step: int = 1
    """Difference between the numbers of adjacent frames."""
    max_tracks: int = 0
    """Maximum number of tracks kept per clip."""
    unused: str = ""
    """A warning about the frames that are left out because they lack an image or a label; empty if there are none."""
    recording: str = ""
    """A name that all scenes of one recording share, such as both cameras of a stereo pair. They get the same split."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Frame:
    """One frame of a dataset's scene, with its depth, masks and camera. Labels that the dataset lacks are None."""

    rgb: UInt8[np.ndarray, "H W 3"]
    z: Float32[np.ndarray, "H W"] | None = None
    """Depth; 0 where it is unknown."""
    sky: Bool[np.ndarray, "H W"] | None = None
    instances: Int32[np.ndarray, "H W"] | None = None
    """Instance IDs. 0 is the static background; `dynamics` decides which of the other instances actually move."""
    world_from_cam: Float64[np.ndarray, "4 4"] | None = None
    """The camera pose in the scene's own world frame."""
    intrinsics: Float64[np.ndarray, " 4"] | None = None

    def pointmap(self) -> Float64[np.ndarray, "H W 3"]:
        """Returns the world coordinates of all pixels. The frame must have depth and a camera."""
        assert self.z is not None
        assert self.intrinsics is not None
        assert self.world_from_cam is not None
        return poses.transform(self.world_from_cam, poses.unproject(self.z, self.intrinsics))


@dataclass(frozen=True, kw_only=True, eq=False)
class Field:
    """Optical flow (C = 2) or scene flow (C = 3) from every pixel of one frame to another frame; 0 where invalid."""

    values: Float32[np.ndarray, "H W C"]
    valid: Bool[np.ndarray, "H W"]
    hidden: Bool[np.ndarray, "H W"] | None = None
    """True where the point is occluded or out of view in the other frame. None if the dataset does not say."""

    @classmethod
    def masked(
        cls, values: np.ndarray, valid: Bool[np.ndarray, "H W"], hidden: Bool[np.ndarray, "H W"] | None = None
    ) -> "Field":
        """Creates a field of float32 values that are 0 where invalid."""
        values = np.where(valid[..., None], values, 0).astype(np.float32, copy=False)
        return cls(values=values, valid=valid, hidden=hidden)

    @property
    def visible(self) -> Bool[np.ndarray, "H W"]:
        """True where the field is valid and the point is not known to be occluded in the other frame."""
        return self.valid if self.hidden is None else self.valid & ~self.hidden


@dataclass(frozen=True, kw_only=True, eq=False)
class Tracks:
    """The 3-D positions of tracked points in the scene's world frame."""

    p_world: Float64[np.ndarray, "T N 3"]
    visible: Bool[np.ndarray, "T N"]
    """True where the point is valid, in view and not occluded."""
    valid: Bool[np.ndarray, "T N"]
    """True where the position is known."""


class Scene(ABC):
    """One sequence of a labeled dataset, opened for reading. Each dataset reader has its own subclass.

    Small tables such as the cameras are kept in memory, and images are read on demand. A damaged file causes an
    InputError that names the file.
    """

    facts: Facts

    @abstractmethod
    def frame(self, number: int) -> Frame: ...

    def flow(self, start: int, end: int) -> Field | None:
        """Returns the optical flow between two frames in pixels, or None if the dataset has none for this pair."""
        return None

    def scene_flow(self, start: int, end: int, frame: Frame) -> Field | None:
        """Returns each pixel's 3-D displacement from frame `start` to frame `end`, or None if the dataset has none.

        The vectors are in the scene's world frame. `frame` is the frame `start`, which the caller has already read.
        """
        return None

    def tracks(self, numbers: Int64[np.ndarray, " T"]) -> Tracks | None:
        return None

    def caption(self, numbers: Int64[np.ndarray, " T"]) -> str:
        return ""


class Listed(Protocol):
    """The interface for listing and filtering a dataset's scenes, shared by labeled datasets and video datasets."""

    about: ClassVar[About]
    licence: ClassVar[str]

    @property
    def kind(self) -> str: ...

    def takes(self, root: str, uri: str) -> bool:
        """Returns whether the user's options select the scene `uri` of the dataset in the folder `root`."""
        ...

    def scenes(self, root: str) -> Iterator[str]:
        """Yields the URIs of all scenes below a folder or bucket in a fixed order, without opening them.

        Videos that failed to download are included.
        """
        ...

    def refuse_excluded(self, uri: str, place: str) -> None:
        """Raises InputError with the reason if the scene at this relative path (see `place_below`) is excluded."""
        ...


@runtime_checkable
class Dataset(Listed, Protocol):
    """A dataset whose scenes have labels."""

    def open(self, uri: str) -> Scene:
        """Opens a scene for reading. Raises InputError with the reason if the scene is incomplete or unreliable."""
        ...


@dataclass(frozen=True, kw_only=True, eq=False)
class Note:
    """The caption and scores that a video dataset provides for one whole video."""

    caption: str = ""
    scores: Mapping[str, float] = field(default_factory=dict)
    recording: str = ""
    """A name that all excerpts of one recording share, such as the ID of a YouTube video. They get the same split."""

    def __post_init__(self) -> None:
        # A plug-in may not have checked its caption.
        object.__setattr__(self, "caption", clean_caption("the video's metadata", self.caption or ""))


@runtime_checkable
class Footage(Listed, Protocol):
    """The interface of a dataset of real videos, such as SpatialVID or Panda-70M.

    Its videos are cut into clips and filtered like any other video, and the dataset's labels are added afterwards.
    Because the labels cover whole frames, black bars and lens distortion are kept, unless the class sets
    `labels_whole_frames = False`.
    """

    def describe(self, uri: str) -> Note:
        """Returns the video's caption and scores. Raises InputError with the reason if the video is excluded."""
        ...

    def complete(self, clip: AnnotatedClip, video: Video) -> AnnotatedClip:
        """Returns the clip with the dataset's labels added."""
        ...


class Choice(Config):
    """The base class of dataset readers, with the options that include or exclude scenes."""

    licence: ClassVar[str] = ""
    """The licence of the dataset; empty if it is not known."""

    only: tuple[str, ...] = ()
    """Use only these folders or scenes, given relative to the dataset's root, such as `train` or `train/a*`. If the
    list is empty, all scenes are used."""
    exclude: tuple[Exclusion, ...] = ()
    """Scenes to exclude, with the reason. Setting this replaces the dataset's default list."""
    exclude_list: str | None = None
    """A text file with more scenes to exclude, one `a` or `a/b` per line; # starts a comment."""

    def takes(self, root: str, uri: str) -> bool:
        """Returns whether the option `only` selects the scene `uri` of the dataset in the folder `root`."""
        return not self.only or any(_matches(uri.removeprefix(root), name) for name in self.only)

    def refuse_excluded(self, uri: str, place: str) -> None:
        """Raises InputError with the reason if an exclusion pattern matches `place`, the scene's relative path."""
        for exclusion in (*self.exclude, *_read_exclusions(self.exclude_list)):
            for name in exclusion.scenes:
                if _matches(place, name):
                    raise InputError(f"{uri}: excluded ({name}: {exclusion.why})")


def place_below(root: str, uri: str) -> str:
    """Returns the part of a scene's path that is compared with the patterns for excluding scenes.

    This is the path below the dataset's folder `root`, so the pattern `closeup` does not exclude all of
    /data/closeup/bedlam/. If `root` is the scene itself or its parent, the name of `root` is included.
    """
    root = root.rstrip("/")
    relative_path = uri.removeprefix(root).strip("/")
    if "/" in relative_path:
        return relative_path
    root_name = root.rpartition("/")[2]
    return f"{root_name}/{relative_path}".rstrip("/")


def scene_numbers(kind: str, text: str) -> range:
    """Parses which scenes to generate: `1000` is 0 to 999, `100-199` is 100 to 199."""
    first, _, last = text.rpartition("-")
    if not re.fullmatch(r"(\d{0,18}-)?\d{1,18}", text):
        raise InputError(f"{kind}:{text}: expected a number of scenes, or a range such as 100-199")

    numbers = range(int(first), int(last) + 1) if first else range(int(last))
    if len(numbers) > limits.MAX_SYNTHETIC_SCENES:
        raise InputError(f"{kind}:{text}: is {len(numbers):,} scenes, expected at most {limits.MAX_SYNTHETIC_SCENES:,}")
    return numbers


def _matches(path: str, pattern: str) -> bool:
    """Returns whether consecutive folder names in the path match a glob pattern, such as `a*` or `a/b`."""
    folders = path.strip("/").split("/")
    length = pattern.strip("/").count("/") + 1
    runs = ("/".join(folders[i : i + length]) for i in range(len(folders) - length + 1))
    return any(fnmatchcase(run, pattern.strip("/")) for run in runs)


def _read_exclusions(uri: str | None) -> tuple[Exclusion, ...]:
    if uri is None:
        return ()
    names = (name.partition("#")[0].strip().replace("\\", "/") for _, name in tables.names(uri))
    return (Exclusion(scenes=tuple(names), why=f"listed in {uri}"),)

"""What every data set provides: a data set lists its scenes, and a scene gives its frames, in the conventions of `shared`.

Each data set converts its own conventions in its own file. Its frames have the pixel origin in the corner, z along the optical
axis, OpenCV's axes and `world_from_cam`. To add a data set, write its file and add a line to `pipelines/sources/datasets.py`.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import ClassVar, Protocol, runtime_checkable

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32, Int64, UInt8

from annotate.datasets import poses
from shared import tables
from shared.clip import AnnotatedClip
from shared.config import Config
from shared.video import Video


@dataclass(frozen=True, kw_only=True)
class About:
    """What people need to know before they download a data set."""

    title: str
    where: str
    size: str
    layout: str
    brings: str
    """The labels that come with it."""


class Exclusion(Config):
    """Scenes that are left out, and the reason."""

    scenes: tuple[str, ...] = ()
    """Folder names below SOURCE, `a` or `a/b`; * matches any characters within a name."""
    why: str
    """The reason, which the index records for these scenes."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Facts:
    """Properties of a whole scene."""

    uri: str
    licence: str
    fps: float | None
    """None: not documented. Then every frame is taken, and the clip gets the recipe's rate."""
    height: int
    width: int
    shots: tuple[Int64[np.ndarray, " N"], ...]
    """Numbers of the existing frames, in ascending order. A clip lies within one shot; a missing number is a gap."""
    metric: bool = True
    static: bool = False
    """True: nothing in it moves."""
    step: int = 1
    """Difference between the numbers of adjacent frames."""
    max_tracks: int = 0
    """Most tracks that are kept of a clip."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Frame:
    """One frame at the data set's own size. Labels that the data set does not have are None."""

    rgb: UInt8[np.ndarray, "H W 3"]
    z: Float32[np.ndarray, "H W"] | None = None
    """Depth, 0 where it is not known."""
    sky: Bool[np.ndarray, "H W"] | None = None
    instances: Int32[np.ndarray, "H W"] | None = None
    """0: cannot move. Other instances can move; whether they do is decided by `movers`."""
    world_from_cam: Float64[np.ndarray, "4 4"] | None = None
    """In the scene's own world."""
    intrinsics: Float64[np.ndarray, " 4"] | None = None

    def pointmap(self) -> Float64[np.ndarray, "H W 3"]:
        """World points of all pixels, for frames with depth and camera."""
        assert self.z is not None
        assert self.intrinsics is not None
        assert self.world_from_cam is not None
        return poses.transform(self.world_from_cam, poses.unproject(self.z, self.intrinsics))


@dataclass(frozen=True, kw_only=True, eq=False)
class Field:
    """Flow (C = 2) or scene flow (C = 3) from every pixel of one frame to another frame; 0 where not valid."""

    values: Float32[np.ndarray, "H W C"]
    valid: Bool[np.ndarray, "H W"]
    hidden: Bool[np.ndarray, "H W"] | None = None
    """True where the point is occluded in the other frame, or outside of it; None: not known."""

    @classmethod
    def masked(
        cls, values: np.ndarray, valid: Bool[np.ndarray, "H W"], hidden: Bool[np.ndarray, "H W"] | None = None
    ) -> "Field":
        """The values as float32, set to 0 where not valid."""
        values = np.where(valid[..., None], values, 0).astype(np.float32, copy=False)
        return cls(values=values, valid=valid, hidden=hidden)

    @property
    def visible(self) -> Bool[np.ndarray, "H W"]:
        """Valid, and not known to be occluded in the other frame."""
        return self.valid if self.hidden is None else self.valid & ~self.hidden


@dataclass(frozen=True, kw_only=True, eq=False)
class Tracks:
    """Positions of tracked points, in the scene's world."""

    p_world: Float64[np.ndarray, "T N 3"]
    visible: Bool[np.ndarray, "T N"]
    """In view, not occluded, and valid."""
    valid: Bool[np.ndarray, "T N"]
    """The position is known."""


class Scene(ABC):
    """An open scene: its tables are in memory, its pictures are read when needed. Errors are ValueErrors that name the file."""

    facts: Facts

    @abstractmethod
    def frame(self, number: int) -> Frame: ...

    def flow(self, start: int, end: int) -> Field | None:
        """Optical flow from one frame to another in pixels; None: the data set has none for this pair."""
        return None

    def scene_flow(self, start: int, end: int, frame: Frame) -> Field | None:
        """Displacement of each pixel's point from `start` to `end`, in the scene's world. `frame` is the one at `start`."""
        return None

    def tracks(self, numbers: Int64[np.ndarray, " T"]) -> Tracks | None:
        return None

    def caption(self, numbers: Int64[np.ndarray, " T"]) -> str:
        return ""


class Listed(Protocol):
    """What labeled scenes and real videos have in common: options with a `kind`, and a list of scenes."""

    about: ClassVar[About]
    licence: ClassVar[str]

    @property
    def kind(self) -> str: ...

    def takes(self, root: str, uri: str) -> bool:
        """Whether the options select this scene below the root."""
        ...

    def scenes(self, root: str) -> Iterator[str]:
        """Uris of all scenes below a folder or bucket, in a fixed order, without opening them. Videos that could not be
        downloaded are included."""
        ...

    def refuse_excluded(self, uri: str, place: str) -> None:
        """Raises ValueError with the reason if the scene at this place (see `place_below`) is excluded."""
        ...


@runtime_checkable
class Dataset(Listed, Protocol):
    """A data set whose scenes have labels."""

    def open(self, uri: str) -> Scene:
        """Raises ValueError with the reason for a scene that is incomplete or cannot be trusted."""
        ...


@dataclass(frozen=True, kw_only=True, eq=False)
class Note:
    """What a data set of real videos says about one video as a whole."""

    caption: str = ""
    scores: Mapping[str, float] = field(default_factory=dict)


@runtime_checkable
class Footage(Listed, Protocol):
    """A data set of real videos: they are cut and screened like any video, then the data set's labels are added to the clips.

    Its videos are not cropped, because its labels cover their whole frames, unless it sets `labels_whole_frames = False`.
    """

    def describe(self, uri: str) -> Note:
        """Raises ValueError with the reason for a video that is left out."""
        ...

    def complete(self, clip: AnnotatedClip, video: Video) -> AnnotatedClip:
        """The clip of this video with the labels that the data set has."""
        ...


class Choice(Config):
    """Options that select scenes of a data set."""

    only: tuple[str, ...] = ()
    """Folders or scenes below the root that are taken, written like exclusions: train, train/a*. Empty: all."""
    exclude: tuple[Exclusion, ...] = ()
    """Scenes that are left out, with the reason. Setting it replaces the data set's own list."""
    exclude_list: str | None = None
    """A text file with more scenes to leave out, one `a` or `a/b` on each line; # starts a comment."""

    def takes(self, root: str, uri: str) -> bool:
        """Whether the options select this scene below the root."""
        return not self.only or any(_matches(uri.removeprefix(root), name) for name in self.only)

    def refuse_excluded(self, uri: str, place: str) -> None:
        """Raises ValueError with the reason if one of the exclusions names the scene at this place below SOURCE."""
        for exclusion in (*self.exclude, *_read_exclusions(self.exclude_list)):
            for name in exclusion.scenes:
                if _matches(place, name):
                    raise ValueError(f"{uri}: excluded ({name}: {exclusion.why})")


def place_below(root: str, uri: str) -> str:
    """The scene's folders below SOURCE, by which it can be excluded.

    If there is only one or none, SOURCE's own name is put before it, because SOURCE may be the scene or its folder. Folders
    above SOURCE do not count: scenes below /data/closeup/ are not close-ups.
    """
    below = uri.removeprefix(root.rstrip("/")).strip("/")
    return below if "/" in below else f"{root.rstrip('/').rpartition('/')[2]}/{below}".rstrip("/")


def scene_numbers(kind: str, text: str) -> range:
    """Numbers of the scenes to generate: `1000` is 0 to 999, `100-199` is 100 to 199."""
    first, _, last = text.rpartition("-")
    if not (first or "0").isdigit() or not last.isdigit():
        raise ValueError(f"{kind}:{text}: expected a number of scenes, or the first and the last: 100-199")
    return range(int(first), int(last) + 1) if first else range(int(last))


def _matches(place: str, pattern: str) -> bool:
    """Whether consecutive folders of the place match the pattern `a` or `a/b`."""
    folders, length = place.strip("/").split("/"), pattern.strip("/").count("/") + 1
    runs = ("/".join(folders[i : i + length]) for i in range(len(folders) - length + 1))
    return any(fnmatchcase(run, pattern.strip("/")) for run in runs)


def _read_exclusions(uri: str | None) -> tuple[Exclusion, ...]:
    if uri is None:
        return ()
    names = (name.partition("#")[0].strip().replace("\\", "/") for _, name in tables.names(uri))
    return (Exclusion(scenes=tuple(names), why=f"listed in {uri}"),)

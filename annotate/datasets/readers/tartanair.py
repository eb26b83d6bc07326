"""TartanAir, first version: flights through static scenes. Its poses have x forward, y right and z down."""

import re
from abc import abstractmethod
from collections.abc import Iterator
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from jaxtyping import Float32, Float64
from pydantic import Field as Option

from ....shared import files, tables
from ....shared.errors import InputError
from ....shared.geometry import poses
from .. import reading
from ..dataset import About, Choice, Exclusion, Field, Frame, Scene

SKY_M = 1000.0
CAM_FROM_BODY = np.array([[0.0, 1, 0, 0], [0, 0, 1, 0], [1, 0, 0, 0], [0, 0, 0, 1]])


class TartanAir(Choice):
    """Reads TartanAir; each trajectory is a scene."""

    kind: Literal["tartanair"] = "tartanair"
    licence: ClassVar[str] = "CC-BY-4.0"
    about: ClassVar[About] = About(
        title="TartanAir",
        where="https://theairlab.org/tartanair-dataset",
        size="flights through many environments at 640 x 480",
        layout="ENV/{Easy,Hard}/P000/: image_left/000000_left.png, depth_left/000000_left_depth.npy, pose_left.txt, "
        "flow/000000_000001_{flow,mask}.npy",
        brings="metric depth, cameras, flow; static scenes",
    )
    fps: Annotated[float, Option(gt=0)] | None = None
    """Frame rate of the images. The dataset has none, as github.com/castacks/tartanair_tools/issues/1 explains.
    With null, every frame is used at the rate `cut.fps`, and the clips get the score `is_fps_guessed`."""
    exclude: tuple[Exclusion, ...] = (Exclusion(scenes=("amusement",), why="the depth of its sky is corrupt"),)

    def scenes(self, root: str) -> Iterator[str]:
        return reading.scenes_below(root, lambda names: "pose_left.txt" in names)

    def open(self, uri: str) -> Scene:
        """Opens the left camera of a TartanAir trajectory by locating its images, depth maps, flow and poses."""
        return _TrajectoryV1(
            uri,
            self,
            images=reading.frame_files(files.join(uri, "image_left"), r"(\d+)_left\.(png|jpg)"),
            depths=reading.frame_files(files.join(uri, "depth_left"), r"(\d+)_left_depth\.npy"),
            flows=files.join(uri, "flow"),
            trajectory=files.join(uri, "pose_left.txt"),
        )


class TartanAirTrajectory(Scene):
    """The base class that reads the images, depth and poses of one trajectory of TartanAir or TartanAir-V2.

    `flows` is the folder of the optical flow files, and `trajectory` the text file of the poses.
    """

    def __init__(
        self, uri: str, config: Any, *, images: dict[int, str], depths: dict[int, str], flows: str, trajectory: str
    ) -> None:
        """Reads the poses, and keeps the frames that have an image, depth and a pose."""
        self._images = images
        self._depths = depths
        self._flows = _flow_files(flows)
        self._world_from_cam = _read_trajectory(trajectory)
        frames = (images, depths, range(len(self._world_from_cam)))
        numbers = reading.common_frames(uri, "an image, depth and a pose", *frames)
        self.facts = reading.build_facts(
            uri, config, images, numbers, labeled=depths, static=True, metric=True, is_measured=True
        )

    @abstractmethod
    def read_depth(self, uri: str) -> Float32[np.ndarray, "H W"]: ...

    def frame(self, number: int) -> Frame:
        """Reads a TartanAir frame with its depth, sky mask and camera, whose horizontal field of view is 90 degrees."""
        z = self.read_depth(self._depths[number])
        sky = ~(z < SKY_M)
        height, width = self.facts.height, self.facts.width
        return Frame(
            rgb=reading.read_rgb(self._images[number]),
            z=np.where(sky | ~(z > 0), 0, z).astype(np.float32),
            sky=sky,
            world_from_cam=self._world_from_cam[number],
            intrinsics=np.array([width / 2, width / 2, width / 2, height / 2]),
        )


class _TrajectoryV1(TartanAirTrajectory):
    """A trajectory of the first TartanAir version, which stores depth and optical flow as .npy files."""

    def read_depth(self, uri: str) -> Float32[np.ndarray, "H W"]:
        return reading.read_array(uri).astype(np.float32)

    def flow(self, start: int, end: int) -> Field | None:
        """Reads the optical flow between two frames, or returns None if the dataset has none for this pair.

        Pixels in the dataset's mask are invalid. It marks occlusions, and the few objects that move.
        """
        uris = self._flows.get((start, end), {})
        if "flow.npy" not in uris:
            return None
        values = reading.read_array(uris["flow.npy"]).astype(np.float32)
        valid = np.all(np.isfinite(values), axis=-1)
        if "mask.npy" in uris:
            valid &= reading.read_array(uris["mask.npy"]) == 0
        return Field.masked(values, valid)

    def scene_flow(self, start: int, end: int, frame: Frame) -> Field | None:
        """Returns zero scene flow, because the scenes are static. It is valid wherever the optical flow is."""
        field = self.flow(start, end)
        return None if field is None else Field(values=np.zeros((*field.valid.shape, 3), np.float32), valid=field.valid)


def _flow_files(folder: str) -> dict[tuple[int, int], dict[str, str]]:
    """Indexes flow files by frame pair and suffix: `000003_000004_flow.npy` is `flow.npy` of (3, 4)."""
    uris: dict[tuple[int, int], dict[str, str]] = {}
    for name in reading.folder(folder):
        if match := re.match(r"^(\d+)_(\d+)_(\w+\.\w+)$", name):
            uris.setdefault((int(match[1]), int(match[2])), {})[match[3]] = files.join(folder, name)
    return uris


def _read_trajectory(uri: str) -> Float64[np.ndarray, "N 4 4"]:
    """Reads TartanAir's lines `tx ty tz qx qy qz qw` (NED axes) as camera-to-world poses with OpenCV's camera axes."""
    rows = tables.numbers(uri)
    if rows.shape[1] != 7:
        raise InputError(f"{uri}: this pose file has rows of shape {rows.shape}, expected 7 numbers per line")
    return poses.from_quaternions(uri, rows[:, [6, 3, 4, 5]], rows[:, :3]) @ CAM_FROM_BODY.T

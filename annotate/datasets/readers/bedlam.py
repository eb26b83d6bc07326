"""BEDLAM: clothed people, rendered with Unreal, with depth, cameras and a mask of every person.

Depth is z along the optical axis, in centimeters, as EXR. Unreal's world is left-handed, x forward, y right, z up, in
centimeters; angles are yaw, pitch and roll in degrees.
"""

import re
from collections.abc import Iterator
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from jaxtyping import Float32, Float64, Int32
from pydantic import Field

from ....shared import files, tables
from ....shared.errors import InputError
from ....shared.geometry import poses
from .. import reading
from ..dataset import About, Choice, Exclusion, Frame, Scene

EDGE_RATIO = 1.1
"""Neighboring pixels whose depth ratio exceeds this lie on different surfaces, unless they are on one steep plane."""
BACKGROUND = -1
"""The person ID under which the background mask is kept."""

_COLUMNS = ("x", "y", "z", "yaw", "pitch", "roll", "focal_length", "sensor_width", "sensor_height")
"""The columns of the camera table."""

EXCLUDED = (
    Exclusion(
        scenes=(
            "20221010_3_1000_batch01hand",
            "20221017_3_1000_batch01hand",
            "20221018_3-8_250_batch01hand",
            "20221019_3_250_highbmihand",
        ),
        why="the background is an image at infinity, without geometry",
    ),
    Exclusion(scenes=("*closeup*",), why="its frames are portrait images that are stored rotated"),
)


class Bedlam(Choice):
    """Reads BEDLAM; each sequence is a scene."""

    kind: Literal["bedlam"] = "bedlam"
    licence: ClassVar[str] = "BEDLAM (non-commercial research, no redistribution)"
    about: ClassVar[About] = About(
        title="BEDLAM",
        where="https://bedlam.is.tue.mpg.de",
        size="sequences at 1280 x 720; depth at 30 or 6 frames/s",
        layout="SCENE/: png/seq_000000/seq_000000_0000.png, depth/seq_000000/seq_000000_0000_depth.exr, "
        "masks/seq_000000/*.png, ground_truth/camera/seq_000000_camera.csv",
        brings="metric depth, cameras, person masks, motion masks",
    )
    fps: Annotated[float, Field(gt=0)] = 30.0
    """Frame rate of the images."""
    max_range_m: Annotated[float, Field(gt=0)] = 200.0
    """Depth beyond this distance in meters is marked invalid."""
    edge_px: Annotated[int, Field(ge=0)] = 1
    """Depth within this many pixels of a depth edge is marked invalid, because the images have motion blur and the
    depth has none."""
    exclude: tuple[Exclusion, ...] = EXCLUDED

    def scenes(self, root: str) -> Iterator[str]:
        for scene in reading.scenes_below(root, lambda names: "png/" in names and "ground_truth/" in names):
            yield from sequences(scene, "png")

    def open(self, uri: str) -> Scene:
        """Opens the BEDLAM sequence `SCENE/seq_000000` by locating its images, depth maps, masks and camera table."""
        scene, _, name = uri.rpartition("/")
        depth = files.join(scene, "depth", name)
        depths = reading.frame_files(depth, rf"{name}_(\d+)_depth\.exr")
        if not depths:
            raise InputError(f"{depth}: contains no {name}_*_depth.exr, expected the depth maps of the sequence")
        return BedlamSequence(
            uri,
            self,
            images=reading.frame_files(files.join(scene, "png", name), rf"{name}_(\d+)\.(png|jpg)"),
            depths=depths,
            masks=files.join(scene, "masks", name),
            cameras=files.join(scene, "ground_truth/camera", f"{name}_camera.csv"),
            edge_px=self.edge_px,
        )


def sequences(scene: str, folder: str) -> Iterator[str]:
    """Yields the URIs of a scene's sequences: `scene/seq_000000` and so on."""
    for name in reading.folder(files.join(scene, folder)):
        if name.startswith("seq_") and name.endswith("/"):
            yield files.join(scene, name[:-1])


class BedlamSequence(Scene):
    """A sequence of BEDLAM or BEDLAM2. `masks` is the folder of its person masks, and `cameras` its CSV file."""

    def __init__(
        self,
        uri: str,
        config: Any,
        *,
        images: dict[int, str],
        depths: dict[int, str],
        masks: str,
        cameras: str,
        edge_px: int,
    ) -> None:
        """Finds the sequence's frames that have both an image and depth, lists their masks, and reads the cameras."""
        self._images = images
        self._depths = depths
        self._edge_px = edge_px
        self._max_range_m = config.max_range_m
        self._masks = list_person_masks(masks)
        if self._masks and not any(BACKGROUND in frame_masks for frame_masks in self._masks.values()):
            self._masks = {number: {} for number in images} | self._masks  # then a frame without people has no mask

        numbers = reading.common_frames(uri, "both an image and depth", images, depths)
        step = max(np.gcd.reduce(np.diff(numbers)), 1)  # depth is published for every frame, or for every fifth
        expected = {number: image for number, image in images.items() if (number - numbers[0]) % step == 0}
        self.facts = reading.build_facts(uri, config, expected, numbers, labeled=depths, metric=True, is_measured=True)

        self._cameras = cameras
        self._rows = list(tables.rows(cameras, _COLUMNS))
        if numbers[-1] >= len(self._rows):
            raise InputError(f"{cameras}: has {len(self._rows)} rows, so the camera of frame {numbers[-1]} is missing")
        self._parse_camera(int(numbers[0]))  # a malformed table raises an error here already

    def frame(self, number: int) -> Frame:
        """Reads a BEDLAM frame with its camera, its person masks, and its depth without the pixels near depth edges."""
        z = read_depth(self._depths[number], self._max_range_m)
        world_from_cam, intrinsics = self._parse_camera(number)
        return Frame(
            rgb=reading.read_rgb(self._images[number]),
            z=invalidate_depth_edges(z, self._edge_px),
            instances=read_persons(self._masks[number], z.shape) if number in self._masks else None,
            world_from_cam=world_from_cam,
            intrinsics=intrinsics,
        )

    def _parse_camera(self, number: int) -> tuple[Float64[np.ndarray, "4 4"], Float64[np.ndarray, " 4"]]:
        """Parses a frame's row of the camera table into a camera-to-world pose and intrinsics (fx, fy, cx, cy)."""
        with reading.expect(self._cameras, f"numbers {', '.join(_COLUMNS)} in row {number}"):
            values = [self._rows[number].number(name) for name in _COLUMNS]
            if not np.isfinite(values).all():
                raise InputError(f"row {number} holds {values}")
        focal, sensor_width, sensor_height = values[6:]
        height, width = self.facts.height, self.facts.width
        intrinsics = np.array([focal / sensor_width * width, focal / sensor_height * height, width / 2, height / 2])
        return unreal_pose(np.array(values[:3]), *np.radians(values[3:6])), intrinsics


def unreal_pose(
    position_cm: Float64[np.ndarray, " 3"], yaw: float, pitch: float, roll: float
) -> Float64[np.ndarray, "4 4"]:
    """Converts an Unreal Engine camera position and angles (radians) to an OpenCV camera-to-world pose in meters.

    The world axes become (y, -z, x) of Unreal's, which makes them right-handed.
    """
    cy, sy, cp, sp, cr, sr = (f(a) for a in (yaw, pitch, roll) for f in (np.cos, np.sin))
    forward = np.array([cp * cy, cp * sy, sp])
    right = np.array([sr * sp * cy - cr * sy, sr * sp * sy + cr * cy, -sr * cp])
    up = np.array([-cr * sp * cy - sr * sy, sr * cy - cr * sp * sy, cr * cp])
    cam_from_world = np.stack([_right_handed(right), -_right_handed(up), _right_handed(forward)])
    return poses.pose(cam_from_world.T, _right_handed(position_cm) / 100)


def _right_handed(p: Float64[np.ndarray, " 3"]) -> Float64[np.ndarray, " 3"]:
    return np.array([p[1], -p[2], p[0]])


def read_depth(uri: str, max_range_m: float) -> Float32[np.ndarray, "H W"]:
    """Reads an EXR depth map and converts it to meters. Invalid depth and depth beyond `max_range_m` become 0."""
    z = reading.read_exr_channel(uri, ("Depth", "R", "Z")).astype(np.float32) / np.float32(100)
    return np.where(np.isfinite(z) & (z > 0) & (z <= max_range_m), z, 0).astype(np.float32)


def invalidate_depth_edges(z: Float32[np.ndarray, "H W"], edge_px: int) -> Float32[np.ndarray, "H W"]:
    """Sets depth to 0 within `edge_px` pixels of a depth discontinuity.

    Edges are found by the second difference of inverse depth, which is 0 on any plane, however steep.
    """
    if not edge_px:
        return z
    import cv2

    inverse = cv2.copyMakeBorder(np.where(z > 0, 1 / np.maximum(z, 1e-6), 0), 1, 1, 1, 1, cv2.BORDER_REPLICATE)
    height, width = z.shape
    center = inverse[1:-1, 1:-1]
    edges = np.zeros(z.shape, bool)
    for down, right in ((0, 1), (1, 0), (1, 1), (1, -1)):
        before = inverse[1 - down : 1 - down + height, 1 - right : 1 - right + width]
        after = inverse[1 + down : 1 + down + height, 1 + right : 1 + right + width]
        nearest = np.maximum(np.maximum(before, after), center)
        edges |= np.abs(before + after - 2 * center) > (1 - 1 / EDGE_RATIO) * nearest

    box = np.ones((2 * edge_px - 1, 2 * edge_px - 1), np.uint8)
    return np.where(cv2.dilate(edges.astype(np.uint8), box) > 0, 0, z).astype(np.float32)


def list_person_masks(folder: str) -> dict[int, dict[int, list[str]]]:
    """Lists BEDLAM's mask files (body, clothing and hair) by frame number and then by person ID.

    Files are named `seq_000000_FRAME_PERSON_body.png`, and `seq_000000_FRAME_env.png` for the background. A person who
    is out of view has no masks.
    """
    masks: dict[int, dict[int, list[str]]] = {}
    name = folder.rpartition("/")[2]
    for file in reading.folder(folder):
        if match := re.fullmatch(rf"{name}_(\d+)_(?:(\d+)_(?:body|clothing|hair)|env)\.(?i:png)", file):
            person = BACKGROUND if match[2] is None else int(match[2])
            masks.setdefault(int(match[1]), {}).setdefault(person, []).append(files.join(folder, file))
    return masks


def read_persons(masks: dict[int, list[str]], shape: tuple[int, int]) -> Int32[np.ndarray, "H W"]:
    """Merges a frame's person mask files into one instance map: the person ID plus one, and 0 for the background.

    If the frame has only a background mask, all people get the ID 1.
    """
    if list(masks) == [BACKGROUND]:
        return (~reading.read_mask(masks[BACKGROUND][0], above=127)).astype(np.int32)

    ids = np.zeros(shape, np.int32)
    for person, uris in sorted(masks.items()):
        if person == BACKGROUND:
            continue
        for uri in uris:
            ids[reading.read_mask(uri, above=127)] = person + 1
    return ids

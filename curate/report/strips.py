"""Draws a clip's strip: one small image in which a person can judge the labels of its first, middle and last frame."""

import math
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, UInt8

from ...shared import camera, files, shards
from ...shared.clip import AnnotatedClip, Cameras, Depth, Motion
from ...shared.errors import InputError
from ...shared.labels import visualize, weights
from ...shared.labels.exclusions import ACROSS, LABELS, Frames
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.labels.weights import LabelWeights, WindowExclusions
from ...shared.shards import codecs, exclusion_columns, kept, members
from ...shared.shards.row_types import SelectionRow
from ..verdicts import explain
from . import top_view

Image = UInt8[np.ndarray, "h w 3"]

TILE_PIXELS = 300 * 200
"""The area of a picture, which keeps the size of a strip the same for all shapes of frames."""
MAX_BYTES = 100_000
"""The size above which a strip gets the next lower of the `JPEG_QUALITIES`, as with noisy labels."""
JPEG_QUALITIES = (80, 65, 50, 35, 20)
FLAT_RATIO = 1.25
"""The ratio of far to near below which a depth map is called almost flat."""
PARTS = weights.PARTS | {"rgb", "motion.instances", "motion.scene_flow"}
"""The arrays that a strip is drawn from."""
_STRIPE_PERIOD_PX = 36


class Picture(NamedTuple):
    """One column of a strip."""

    name: str
    legend: str


SCENE_FLOW_COLORS = (
    "White is at rest. As the first camera sees it, green moves right, purple left, blue down, olive up, red away, "
    "and teal toward the camera."
)
PICTURES = (
    Picture("Motion mask", "Moving objects are colored, and overlays are yellow. A checkerboard means unknown motion."),
    Picture("Depth", "Red is near, and blue is far. A single color means a flat scene."),
    Picture("Scene flow", SCENE_FLOW_COLORS),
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
    """The frame that each row shows, by its number in the source video."""
    has_geometry: bool
    """Whether the clip has the cameras and the depth that a 3-D view needs."""
    notes: list[list[str]]
    """For each row and column, a few words such as `excluded` or `no depth`, or an empty string."""


class _Tile(NamedTuple):
    image: Image
    note: str = ""


class _Moment(NamedTuple):
    """One of the frames that a strip shows."""

    frame: int
    rgb: UInt8[np.ndarray, "H W 3"]
    pair: AnnotatedClip
    """The labels of this frame and the next, or of the last two frames. Its scene flow is the one that is shown."""
    position: int
    """Which frame of the pair this is."""
    exclusions: WindowExclusions
    weights: LabelWeights


def draw(dataset_folder: str, row: SelectionRow, pixels: PixelFilter) -> tuple[bytes, dict[str, Any]]:
    """Draws the strip of a curated clip, and returns its JPEG file and the other fields of its `Strip`.

    Raises InputError if the clip cannot be read.
    """
    moments, cameras = _read_moments(dataset_folder, row, pixels)
    painter = _Painter(moments)
    depths = painter.draw_depths(exclusion_columns.excludes_behind_scene(row))
    columns = (painter.draw_masks(), depths, painter.draw_scene_flows(), painter.draw_paths(cameras))

    image = np.hstack([np.vstack([tile.image for tile in column]) for column in columns])
    has_depth = any(moment.pair.depth is None or moment.pair.depth.valid.any() for moment in moments)
    return _encode(image), {
        "frames": [int(moment.pair.frames[moment.position]) for moment in moments],
        "has_geometry": cameras is not None and has_depth and not exclusion_columns.lacks_label(row, "depth"),
        "notes": [[tile.note for tile in tiles] for tiles in zip(*columns)],
    }


def _encode(image: Image) -> bytes:
    bgr = cv2.cvtColor(image, cv2.COLOR_RGB2BGR)
    jpeg = b""
    for quality in JPEG_QUALITIES:
        jpeg = cv2.imencode(".jpg", bgr, (cv2.IMWRITE_JPEG_QUALITY, quality, cv2.IMWRITE_JPEG_OPTIMIZE, 1))[1].tobytes()
        if len(jpeg) <= MAX_BYTES:
            break
    return jpeg


def _read_moments(dataset_folder: str, row: SelectionRow, pixels: PixelFilter) -> tuple[list[_Moment], Cameras | None]:
    """Decodes only the frames that a strip shows, and the cameras of the whole clip."""
    frames = [0, row["num_frames"] // 2, row["num_frames"] - 1]
    starts = [max(0, min(frame, row["num_frames"] - 2)) for frame in frames]
    stored = shards.read_members(dataset_folder, row, PARTS | pixels.parts)
    try:
        pairs = members.decode_pairs(row["clip_id"], stored, starts)
        video = stored.get("rgb.mp4")  # without it the frames are black, as for any reader
        images = codecs.decode_rgb(video, frames) if video else [pair.rgb[0] for pair in pairs]
        cameras = members.decode(
            row["clip_id"], {name: stored[name] for name in stored.keys() & {"json", "cameras.npz"}}
        )
    except InputError as error:
        raise InputError(f"{files.join(dataset_folder, row['shard'])}: {error}") from None

    moments = []
    for frame, start, rgb, pair in zip(frames, starts, images, pairs):
        exclusions = kept.exclusions_in(row, Frames(frame, frame), pixels)
        if explain.verdict_of(row) == explain.DROPPED or "video" in exclusions.labels:
            exclusions = WindowExclusions(labels=frozenset({*LABELS, ACROSS}))
        moments.append(_Moment(frame, rgb, pair, frame - start, exclusions, LabelWeights(pair, exclusions)))
    return moments, cameras.cameras


class _Painter:
    """Draws the columns of one strip. The frames of a column share their range of colors."""

    def __init__(self, moments: list[_Moment]) -> None:
        self._moments = moments
        height, width = moments[0].rgb.shape[:2]
        scale = math.sqrt(TILE_PIXELS / (height * width))
        self._size = max(1, round(scale * width)), max(1, round(scale * height))
        self._rows = ((np.arange(self._size[1]) + 0.5) * height / self._size[1]).astype(int)
        self._columns = ((np.arange(self._size[0]) + 0.5) * width / self._size[0]).astype(int)

        self._rgb = np.stack([cv2.resize(moment.rgb, self._size, interpolation=cv2.INTER_AREA) for moment in moments])
        self._motion = self._collect_motion()
        self._depth = self._collect_depth()

    def draw_masks(self) -> list[_Tile]:
        overlay = self._per_frame([moment.pair.overlay for moment in self._moments])
        images = visualize.masks(self._rgb, self._motion, overlay)
        if self._motion is None:
            return [_Tile(image, "no masks") for image in images]

        tiles = []
        for image, dynamic, moment in zip(images, self._motion.dynamic, self._moments):
            if "dynamic" in moment.exclusions.labels:
                tiles.append(_Tile(_stripe(image), "excluded"))
            else:
                tiles.append(_Tile(image, "" if dynamic.any() else "nothing moves"))
        return tiles

    def draw_depths(self, excludes_behind_scene: bool) -> list[_Tile]:
        if self._depth is None:
            return self._blank("no depth")

        tiles = []
        images = visualize.depth(self._depth.z, self._depth.valid)
        for image, z, valid, moment in zip(images, self._depth.z, self._depth.valid, self._moments):
            if not valid.any():
                tiles.append(_Tile(image, "no depth"))
                continue
            near, far = np.percentile(z[valid], (2, 98))
            is_used = self._shrink(moment.weights.depth()[moment.position]) > 0
            notes = {
                "almost flat": far < FLAT_RATIO * near,
                "excluded": not is_used.any(),
                # Finding these pixels takes all frames, so only the viewer shows them.
                "objects behind the scene excluded": excludes_behind_scene and is_used.any(),
            }
            tiles.append(_Tile(_stripe(image, valid & ~is_used), ", ".join(filter(notes.get, notes))))
        return tiles

    def draw_scene_flows(self) -> list[_Tile]:
        if self._motion is None or not self._motion.scene_flow_valid.any():
            return self._blank("no scene flow")

        tiles = []
        # The last row shows the flow that leads to its frame, which belongs to the mask of the frame before.
        masks = [self._shrink(moment.pair.motion.dynamic[0]) for moment in self._moments if moment.pair.motion]
        images = visualize.scene_flow(replace(self._motion, dynamic=np.stack(masks)))
        for image, valid, dynamic, moment in zip(images, self._motion.scene_flow_valid, masks, self._moments):
            across, along = (self._shrink(weight[0]) > 0 for weight in moment.weights.scene_flow())
            note = ""
            if not valid.any():
                note = "no scene flow"
            elif not across.any():
                note = "excluded"
            elif not moment.weights.has_object_motion and (valid & dynamic).any():
                note = "objects excluded"
            elif "scene_flow" in moment.exclusions.labels or moment.exclusions.instances:
                note = "motion in depth excluded" if (across & ~along).any() else ""
            tiles.append(_Tile(_stripe(image, valid & ~across), note))
        return tiles

    def draw_paths(self, cameras: Cameras | None) -> list[_Tile]:
        if cameras is None:
            return self._blank("no cameras")

        frames = [moment.frame for moment in self._moments]
        intrinsics = camera.resized(cameras.intrinsics, self._moments[0].rgb.shape, self._rgb.shape[1:])
        view = top_view.TopView(replace(cameras, intrinsics=intrinsics), frames, self._depth, self._size)
        return [
            _Tile(_stripe(image), "excluded")
            if "cameras" in moment.exclusions.labels
            else _Tile(image, view.describe())
            for image, moment in zip(view.draw(), self._moments)
        ]

    def _collect_depth(self) -> Depth | None:
        depths = [moment.pair.depth for moment in self._moments]
        z = self._per_frame([depth and depth.z for depth in depths])
        return None if z is None else Depth(z=z, valid=z > 0, metric=False, source="")

    def _collect_motion(self) -> Motion | None:
        """Returns the small masks of the frames, each with its scene flow."""
        motions = [moment.pair.motion for moment in self._moments if moment.pair.motion]
        dynamic = self._per_frame([motion.dynamic for motion in motions])
        if dynamic is None:
            return None

        scene_flow = np.zeros((*dynamic.shape, 3), np.float32)
        valid = np.zeros_like(dynamic)
        for index, motion in enumerate(motions):
            if len(motion.scene_flow):  # a single image has none
                scene_flow[index] = self._shrink(motion.scene_flow[0])
                valid[index] = self._shrink(motion.scene_flow_valid[0])
        return Motion(
            dynamic=dynamic,
            scene_flow=scene_flow,
            scene_flow_valid=valid,
            unknown=self._per_frame([motion.unknown for motion in motions]),
            instances=self._per_frame([motion.instances for motion in motions]),
            source="",
        )

    def _per_frame(self, of_pairs: list[np.ndarray | None]) -> np.ndarray | None:
        """Stacks the small images of the shown frames, given a label's array in each pair, or None for no label."""
        images = [self._shrink(pair[m.position]) for pair, m in zip(of_pairs, self._moments) if pair is not None]
        return np.stack(images) if images else None

    def _shrink(self, image: np.ndarray) -> np.ndarray:
        """Resizes a label to a tile, without mixing the values of neighbors."""
        return image.take(self._rows, axis=0).take(self._columns, axis=1)

    def _blank(self, note: str) -> list[_Tile]:
        return [_Tile(np.broadcast_to(visualize.UNKNOWN, image.shape), note) for image in self._rgb]


def _stripe(image: Image, where: Bool[np.ndarray, "h w"] | bool = True) -> Image:
    """Draws soft gray stripes, which show on any color, leave the label readable, and compress well."""
    phase = np.arange(_STRIPE_PERIOD_PX) * (np.pi / _STRIPE_PERIOD_PX)
    profile = (0.6 * np.sin(phase) ** 8).astype(np.float32)
    opacity = (profile[np.indices(image.shape[:2]).sum(axis=0) % _STRIPE_PERIOD_PX] * where)[..., None]
    return (image * (1 - opacity) + 90 * opacity).astype(np.uint8)

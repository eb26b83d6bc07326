"""The vertices of a clip's 3-D view, in one buffer that the page only has to draw.

Points of the static world are averaged over voxels that grow with the distance from the camera: a pixel stays about one dot.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64

from shared.clip import AnnotatedClip, Cameras
from shared.labels.instances import Instance, dynamic_instances
from shared.labels.visualize import instance_color

VERTEX = np.dtype([("p", "<u2", 3), ("size", "<u2"), ("color", "u1", 4)])
"""Position and dot size in units of `Cloud.step`."""
Range = tuple[int, int]
"""The first vertex, and the number of vertices."""

FAR = 12.0
"""Points farther from the camera than this many median depths are not shown: their noise would make the rest tiny."""
WORLD_PIXELS = 1_500_000
"""About this many pixels of a clip are averaged."""
SPECKLE = 0.04
"""Blocks of 4 x 4 x 4 voxels with less than this share of the pixels of a surface are noise."""
LARGEST_CARD = 0.3
"""A dynamic region without depth that covers more of the frame than this is fog or water, not an object on the ground."""
DYNAMIC_DOTS, FLOW_LINES, TRACKS = 5_000, 80, 400
"""The largest numbers of dots and flow lines in a frame, and of tracks in a clip."""
FLOW_SECONDS, TRACK_FRAMES = 0.25, 8
"""A line of scene flow shows the motion of this time, and a track that of this many preceding frames."""
MAX_INSTANCES, TINT = 12, 0.4
"""The largest instances get switches of their own. Their points take this share of the switch's color."""
PATH, FRUSTUM, FLOW = (255, 176, 64), (240, 240, 245), (90, 225, 255)


@dataclass(frozen=True, kw_only=True)
class Layer:
    """What one switch of the page shows or hides."""

    name: str
    mode: Literal["dots", "cards", "lines", "image"]
    ranges: list[Range]
    """The vertices of each frame."""
    instance: int = 0
    """The ID of the instance that it shows, if that has switches of its own; otherwise 0."""
    color: str = ""
    """The color of that instance's switches."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Cloud:
    """What the page needs to draw a clip."""

    vertices: np.ndarray
    layers: tuple[Layer, ...]
    low: Float32[np.ndarray, "3"]
    """World position of the coordinates 0, 0, 0."""
    step: float
    """World units of one step of a coordinate."""
    distance: float
    """The clip's median depth: it sets the first view."""


@dataclass(frozen=True, kw_only=True, eq=False)
class _Frame:
    """The pixels of one frame as points."""

    p_cam: Float32[np.ndarray, "H W 3"]
    rays: Float32[np.ndarray, "H W 3"]
    """Points at depth 1."""
    known: Bool[np.ndarray, "H W"]
    """True where depth is valid and not at an edge between two surfaces."""
    moves: Bool[np.ndarray, "H W"]


def cloud(clip: AnnotatedClip) -> Cloud | None:
    """None if the clip has no cameras, or no pixel with a depth."""
    if clip.cameras is None or (depth := _median_depth(clip)) is None:
        return None
    vertices = _VertexBuffer(clip.cameras.world_from_cam[:, :3, 3], FAR * depth)
    world = vertices.add(*_world(clip, depth))
    instances = dynamic_instances(clip)[:MAX_INSTANCES]
    ids = [0, *(one.id for one in instances)]
    dots: dict[int, list[Range]] = {instance: [] for instance in ids}
    cards: dict[int, list[Range]] = {instance: [] for instance in ids}
    flow: list[Range] = []
    for t, frame in enumerate(_frames(clip)):
        for instance in ids:
            own = frame.moves & _pixels_of(clip, t, instance, ids)
            dots[instance].append(vertices.add(*_tinted(_dots(clip, t, frame.p_cam, frame.known & own), instance)))
            cards[instance].append(vertices.add(*_tinted(_dots(clip, t, *_cards(frame, own)), instance)))
        flow.append(vertices.add(_flow_lines(clip, t, frame), np.array(FLOW)))
    layers = [
        Layer(name="world", mode="dots", ranges=[world] * len(clip.rgb)),
        *(_instance_layer("dynamic", "dots", ranges, instance) for instance, ranges in dots.items()),
        *(_instance_layer("guess", "cards", ranges, instance) for instance, ranges in cards.items()),
        *(_instance_layer("dynamic", "lines", [_path(one, vertices)] * len(clip.rgb), one.id) for one in instances),
        Layer(name="flow", mode="lines", ranges=flow),
        *_camera_layers(clip.cameras, clip.shape, 0.16 * depth, vertices),
    ]
    if clip.tracks is not None:
        layers.append(_tracks(clip, vertices))
    layers = [layer for layer in layers if any(count for _, count in layer.ranges)]
    return Cloud(
        vertices=np.concatenate(vertices.parts),
        layers=tuple(layers),
        low=vertices.low,
        step=vertices.step,
        distance=depth,
    )


def _pixels_of(clip: AnnotatedClip, t: int, instance: int, shown: list[int]) -> Bool[np.ndarray, "H W"]:
    """The pixels of an instance; for the ID 0, those of all instances that have no layer of their own."""
    if clip.motion is None or clip.motion.instances is None:
        return np.ones(clip.shape[1:], bool)
    ids = clip.motion.instances[t]
    return ids == instance if instance else ~np.isin(ids, [one for one in shown if one])


def _instance_layer(name: str, mode: Literal["dots", "cards", "lines"], ranges: list[Range], instance: int) -> Layer:
    color = "#{:02x}{:02x}{:02x}".format(*instance_color(instance)) if instance else ""
    return Layer(name=name, mode=mode, ranges=ranges, instance=instance, color=color)


def _tinted(
    dots: tuple[np.ndarray, np.ndarray, np.ndarray], instance: int
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Mixes the instance's color into the dots."""
    p_world, color, size = dots
    return p_world, (1 - TINT) * color + TINT * instance_color(instance) if instance else color, size


def _path(instance: Instance, vertices: "_VertexBuffer") -> Range:
    """The trajectory of an instance, as lines between its known centers."""
    centers = np.array([center for center in instance.path if center is not None]).reshape(-1, 3)
    return vertices.add(np.repeat(centers, 2, axis=0)[1:-1], instance_color(instance.id))


class _VertexBuffer:
    """Vertices in a box around the camera centers. Positions outside are moved to its border."""

    def __init__(self, centers: Float64[np.ndarray, "T 3"], reach: float) -> None:
        self.low = (centers.min(0) - reach).astype(np.float32)
        self.step = float((centers.max(0) - centers.min(0)).max() + 2 * reach) / 65535
        self.parts: list[np.ndarray] = []
        self._count = 0

    def add(self, p_world: np.ndarray, color: np.ndarray, size: np.ndarray | float = 0) -> Range:
        part = np.zeros(len(p_world), VERTEX)
        part["p"] = np.rint((p_world - self.low) / self.step).clip(0, 65535)
        part["size"] = np.rint(np.asarray(size) / self.step).clip(0, 65535)
        part["color"][:, :3], part["color"][:, 3] = color, 255
        self.parts.append(part)
        self._count += len(part)
        return self._count - len(part), len(part)


def _median_depth(clip: AnnotatedClip) -> float | None:
    if clip.depth is not None:
        z, valid = clip.depth.z, clip.depth.valid
    elif clip.points is not None:
        z, valid = clip.points.p_cam[..., 2], clip.points.valid
    else:
        return None
    z = z[::4, ::4, ::4][valid[::4, ::4, ::4]]
    return float(np.median(z[z > 0])) if (z > 0).any() else None


def _frames(clip: AnnotatedClip) -> Iterator[_Frame]:
    assert clip.cameras is not None
    _, height, width = clip.shape
    v, u = np.mgrid[:height, :width].astype(np.float32) + 0.5
    for t, (fx, fy, cx, cy) in enumerate(clip.cameras.intrinsics.astype(np.float32)):
        rays = np.stack(((u - cx) / fx, (v - cy) / fy, np.ones_like(u)), axis=-1)
        if clip.points is not None:
            p_cam, valid = clip.points.p_cam[t], clip.points.valid[t] & (clip.points.p_cam[t, ..., 2] > 0)
        else:
            assert clip.depth is not None
            p_cam, valid = rays * clip.depth.z[t, ..., None], clip.depth.valid[t]
        moves = clip.motion.dynamic[t] if clip.motion else np.zeros_like(valid)
        yield _Frame(p_cam=p_cam, rays=rays, known=valid & ~_edges(p_cam[..., 2], valid), moves=moves)


def _edges(z: Float32[np.ndarray, "H W"], valid: Bool[np.ndarray, "H W"]) -> Bool[np.ndarray, "H W"]:
    """True where depth jumps within 5 x 5 pixels: points between two surfaces would join them."""
    log_z = np.log(np.where(valid, z, 1))
    near, far = np.where(valid, log_z, np.float32(99)), np.where(valid, log_z, np.float32(-99))
    window = np.ones((5, 5), np.uint8)
    return cv2.dilate(far, window) - cv2.erode(near, window) > 0.12


def _world(clip: AnnotatedClip, depth: float) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """(Position, color, size) of the static world: one point for each voxel in a block that is well filled."""
    assert clip.cameras is not None
    num_frames = len(clip.rgb)
    every = max(1, round(clip.rgb[..., 0].size / WORLD_PIXELS))
    points, colors = [], []
    for t, frame in enumerate(_frames(clip)):
        static = frame.known & ~frame.moves & (frame.p_cam[..., 2] < FAR * depth)
        if clip.motion is not None and clip.motion.sky is not None:
            static &= ~clip.motion.sky[t]
        pixels = np.flatnonzero(static)[t % every :: every]
        points.append(_to_world(clip.cameras, t, frame.p_cam.reshape(-1, 3)[pixels]))
        colors.append(clip.rgb[t].reshape(-1, 3)[pixels])
    p, color = np.concatenate(points), np.concatenate(colors)
    centers = clip.cameras.world_from_cam[[0, num_frames // 2, -1], :3, 3].astype(np.float32)
    nearest = np.min([np.linalg.norm(p - center, axis=1) for center in centers], axis=0)
    pixel_size = nearest / float(clip.cameras.intrinsics[0, 0])
    level = np.rint(2 * np.log2(np.maximum(1.5 * pixel_size, 1e-4 * depth)))  # two voxel sizes an octave
    size = np.exp2(level / 2).astype(np.float32)
    cell = np.floor(p / size[:, None]).astype(np.int64)
    _, first, voxel, count = np.unique(_key(level, cell), return_index=True, return_inverse=True, return_counts=True)
    _, block = np.unique(_key(level[first], cell[first] >> 2), return_inverse=True)
    filled = np.flatnonzero(np.bincount(block, count)[block] > SPECKLE * 16 * num_frames / every)
    filled = np.random.default_rng(0).permutation(filled)  # so that the page can draw the first part as a thinner cloud

    def mean(values: np.ndarray) -> np.ndarray:
        sums = [np.bincount(voxel, values[:, axis]) for axis in range(3)]
        return (np.stack(sums, axis=1) / count[:, None])[filled]

    return mean(p), mean(color), 1.5 * size[first][filled]


def _key(level: np.ndarray, cell: np.ndarray) -> np.ndarray:
    """One number for each cell of each level."""
    x, y, z = (cell & 0x7FFFF).T
    return (((level.astype(np.int64) & 0x3F) << 19 | x) << 19 | y) << 19 | z


def _dots(
    clip: AnnotatedClip, t: int, p_cam: Float32[np.ndarray, "H W 3"], shown: Bool[np.ndarray, "H W"]
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """(Position, color, size) of a frame's pixels, on a grid that is as fine as `DYNAMIC_DOTS` allows."""
    assert clip.cameras is not None
    stride = max(1, int(np.ceil(np.sqrt(shown.sum() / DYNAMIC_DOTS))))
    grid = np.s_[::stride, ::stride]
    p, color = p_cam[grid][shown[grid]], clip.rgb[t][grid][shown[grid]]
    return _to_world(clip.cameras, t, p), color, 1.5 * stride * p[:, 2] / clip.cameras.intrinsics[t, 0]


def _cards(frame: _Frame, own: Bool[np.ndarray, "H W"]) -> tuple[Float32[np.ndarray, "H W 3"], Bool[np.ndarray, "H W"]]:
    """Guesses the position of each dynamic region without depth: a flat card at the depth of the ground just below it."""
    height, width = frame.known.shape
    count, label, stats, _ = cv2.connectedComponentsWithStats(own.astype(np.uint8))
    z, ground = np.zeros((height, width), np.float32), frame.known & ~frame.moves
    for number in range(1, count):
        left, top, box_width, box_height, area = stats[number]
        bottom, right = top + box_height, left + box_width
        here = label[top:bottom, left:right] == number
        if top == 0 or not 40 <= area <= LARGEST_CARD * label.size:
            continue
        if (frame.p_cam[top:bottom, left:right, 2][here] > 0).mean() > 0.2:
            continue  # it has a depth
        below = np.s_[bottom : bottom + max(6, height // 16), left:right]
        around = np.s_[max(top - 6, 0) : bottom + 6, max(left - 6, 0) : right + 6]
        for region in (below, around):
            if ground[region].sum() >= 10:
                z[top:bottom, left:right][here] = np.median(frame.p_cam[region][ground[region]][:, 2])
                break
    return frame.rays * z[..., None], z > 0


def _flow_lines(clip: AnnotatedClip, t: int, frame: _Frame) -> Float32[np.ndarray, "N 3"]:
    """Pairs of points: a pixel's position, and where its scene flow carries it in `FLOW_SECONDS`."""
    if clip.motion is None or t >= len(clip.motion.scene_flow):
        return np.zeros((0, 3), np.float32)
    assert clip.cameras is not None
    scene_flow = clip.motion.scene_flow[t]
    shown = frame.known & clip.motion.scene_flow_valid[t] & scene_flow.any(-1)
    stride = max(1, int(np.ceil(np.sqrt(shown.sum() / FLOW_LINES))))
    grid = np.s_[stride // 2 :: stride, stride // 2 :: stride]
    p = _to_world(clip.cameras, t, frame.p_cam[grid][shown[grid]])
    return np.stack((p, p + FLOW_SECONDS * clip.fps * scene_flow[grid][shown[grid]]), axis=1).reshape(-1, 3)


def _camera_layers(
    cameras: Cameras, shape: tuple[int, int, int], size: float, vertices: _VertexBuffer
) -> Iterator[Layer]:
    """The trajectory, and each frame's frustum with the image on its far side."""
    num_frames, height, width = shape
    centers = cameras.world_from_cam[:, :3, 3]
    path = vertices.add(np.repeat(centers, 2, axis=0)[1:-1], np.array(PATH))
    frustums, images = [], []
    for t, (fx, fy, cx, cy) in enumerate(cameras.intrinsics):
        corners = [((u - cx) / fx * size, (v - cy) / fy * size, size) for v in (0, height) for u in (0, width)]
        p = _to_world(cameras, t, np.array(corners, np.float32))
        ends = [*((centers[t], corner) for corner in p), *((p[a], p[b]) for a, b in ((0, 1), (1, 3), (3, 2), (2, 0)))]
        frustums.append(vertices.add(np.concatenate(ends), np.array(FRUSTUM)))
        images.append(vertices.add(p, np.array(FRUSTUM)))
    yield Layer(name="camera", mode="lines", ranges=[path] * num_frames)
    yield Layer(name="camera", mode="lines", ranges=frustums)
    yield Layer(name="camera", mode="image", ranges=images)


def _tracks(clip: AnnotatedClip, vertices: _VertexBuffer) -> Layer:
    """The steps of all tracks, ordered by frame, so that those of the last few frames are one range."""
    assert clip.tracks is not None
    every = max(1, clip.tracks.valid.shape[1] // TRACKS)
    p, valid = clip.tracks.p_world[:, ::every], clip.tracks.valid[:, ::every]
    hue = np.linspace(0, 180, valid.shape[1], endpoint=False).astype(np.uint8)
    hsv = np.stack((hue, np.full_like(hue, 110), np.full_like(hue, 255)), axis=-1)
    colors = cv2.cvtColor(hsv[None], cv2.COLOR_HSV2RGB)[0]
    steps = [(0, 0)]
    for t in range(len(p) - 1):
        both = valid[t] & valid[t + 1]
        ends = np.stack((p[t, both], p[t + 1, both]), axis=1).reshape(-1, 3)
        steps.append(vertices.add(ends, np.repeat(colors[both], 2, axis=0)))
    ranges = []
    for t in range(len(steps)):
        recent = steps[max(t - TRACK_FRAMES + 1, min(t, 1)) : t + 1]
        ranges.append((recent[0][0], sum(count for _, count in recent)))
    return Layer(name="tracks", mode="lines", ranges=ranges)


def _to_world(cameras: Cameras, t: int, p_cam: Float32[np.ndarray, "N 3"]) -> Float32[np.ndarray, "N 3"]:
    pose = cameras.world_from_cam[t].astype(np.float32)
    return p_cam @ pose[:3, :3].T + pose[:3, 3]

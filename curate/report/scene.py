"""The 3-D view of a clip as vertices and triangles that the page only has to draw."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, UInt32

from ...shared.clip import AnnotatedClip, Tracks, depth_maps
from ...shared.labels.instances import Instance, dynamic_instances
from ...shared.labels.tracks.tracker import find_trails
from ...shared.labels.visualize import instance_color
from . import static_scene
from .mesh import MAX_DEPTH_IN_MEDIANS, Mesh, View, triangulate

VERTEX = np.dtype([("p", "<u2", 3), ("padding", "<u2"), ("color", "u1", 4)])
"""The layout of a vertex in the page's buffer. Positions are in units of `Scene.step`."""
Range = tuple[int, int]
"""The first index and the count: of vertices in the mode `lines`, and of triangles in the others."""
Mode = Literal["surfaces", "hatched", "sky", "lines"]

LARGEST_CARD = 0.3
"""The largest share of the frame that is drawn as a billboard. Larger regions are taken for fog or water."""
DYNAMIC_VERTICES, FLOW_LINES, TRACKS = 400_000, 60, 400
"""The rough budgets for the vertices of a clip's moving objects, the flow lines of a frame, and a clip's tracks."""
FLOW_SECONDS, TRACK_FRAMES = 0.25, 8
"""The duration of motion that a line of scene flow shows, in seconds, and the length of a track's tail, in frames."""
FEW_TRACKS = 8
"""The most tracks that a frame shows until the user asks for more. Dozens would hide a distant person."""
MAX_INSTANCES = 12
"""The number of instances, largest first, that get a trajectory and switches of their own."""
PATH = (255, 176, 64)
FLOW = (90, 225, 255)
TRACK = (157, 255, 168)


@dataclass(frozen=True, kw_only=True)
class Layer:
    """A part of the 3-D view that the user can show or hide, such as the sky, an object or the camera path."""

    name: str
    mode: Mode
    ranges: list[Range]
    """What is drawn in each frame."""
    coarse: Range | None = None
    """The triangles that a slow machine draws instead while the view moves."""
    instance: int = 0
    """The ID of the layer's instance, if that has switches of its own; otherwise 0."""
    color: str = ""
    """The color of the instance's switches."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Scene:
    """A clip's 3-D geometry for the HTML viewer: quantized vertices, triangles, and the layers that draw them."""

    vertices: np.ndarray
    triangles: UInt32[np.ndarray, "M 3"]
    layers: tuple[Layer, ...]
    low: Float32[np.ndarray, "3"]
    """World position of the coordinates 0, 0, 0."""
    step: float
    """World units of one step of a coordinate."""
    distance: float
    """The clip's median depth, which sets the viewer's initial distance from the scene."""
    up: Float32[np.ndarray, "3"] | None
    """The normal of the ground; None if no ground was found."""

    def layer_vertices(self, layer: Layer, t: int) -> np.ndarray:
        """Returns the vertices that a layer draws in frame `t`."""
        first, count = layer.ranges[t]
        if layer.mode == "lines":
            return self.vertices[first : first + count]
        return self.vertices[np.unique(self.triangles[first : first + count])]

    def positions(self, vertices: np.ndarray) -> Float32[np.ndarray, "*batch 3"]:
        """Returns the world positions of vertices."""
        return vertices["p"] * np.float32(self.step) + self.low


def build_scene(clip: AnnotatedClip, *, with_motion: bool = True) -> Scene | None:
    """Builds the 3-D view of a clip: its static scene, sky, moving objects, cameras and point tracks.

    Without `with_motion`, no lines show how the objects move. Returns None if the clip lacks cameras or depth.
    """
    if clip.cameras is None or (median_depth := _median_depth(clip)) is None:
        return None

    num_frames = len(clip.rgb)
    instances = dynamic_instances(clip)
    dynamic_ids = [instance.id for instance in instances]
    buffers = _Buffers(clip.cameras.world_from_cam[:, :3, 3], 1.5 * MAX_DEPTH_IN_MEDIANS * median_depth)
    views = [View.from_clip(clip, t, median_depth, dynamic_ids) for t in static_scene.choose_frames(num_frames)]
    sky = static_scene.build_sky_mesh(views, MAX_DEPTH_IN_MEDIANS * median_depth)

    layers = [
        _static_layer("world", "surfaces", static_scene.build_static_mesh(views), num_frames, buffers),
        _static_layer("sky", "sky", replace(sky, p_world=sky.p_world + buffers.center), num_frames, buffers),
        *_build_dynamic_layers(clip, median_depth, dynamic_ids, buffers),
        *(_build_trajectory_layer(instance, num_frames, buffers) for instance in instances[:MAX_INSTANCES]),
        *_build_camera_layers(clip, 0.035 * median_depth, buffers),
    ]
    tracks = clip.tracks or find_trails(clip)
    if tracks is not None and tracks.valid.any():
        layers += _build_track_layers(tracks, buffers)
    if not with_motion:
        layers = [layer for layer in layers if layer.mode != "lines" or layer.name == "camera"]

    return Scene(
        vertices=np.concatenate(buffers.vertices),
        triangles=np.concatenate(buffers.triangles),
        layers=tuple(layer for layer in layers if any(count for _, count in layer.ranges)),
        low=buffers.low,
        step=buffers.step,
        distance=median_depth,
        up=static_scene.find_up(views),
    )


class _Buffers:
    """Collects the vertex and triangle buffers of the 3-D viewer.

    Positions are quantized to 16 bits in a cube around the camera centers, and clamped to it.
    """

    def __init__(self, centers: Float64[np.ndarray, "T 3"], reach: float) -> None:
        """Creates empty mesh buffers, with 16-bit positions in a cube that extends `reach` beyond the cameras."""
        side = float(np.ptp(centers, axis=0).max() + 2 * reach)
        self.low = (centers.min(0) - reach).astype(np.float32)
        self.step = side / 65535
        self.center = self.low + np.float32(side / 2)
        self.vertices: list[np.ndarray] = []
        self.triangles: list[np.ndarray] = []
        self._num_vertices = self._num_triangles = 0

    def add_vertices(self, p_world: np.ndarray, color: np.ndarray) -> Range:
        """Quantizes colored world points and appends them. Returns the index of the first one, and their count."""
        vertices = np.zeros(len(p_world), VERTEX)
        vertices["p"] = np.rint((p_world - self.low) / self.step).clip(0, 65535)
        vertices["color"][:, :3] = color
        vertices["color"][:, 3] = 255
        self.vertices.append(vertices)
        self._num_vertices += len(vertices)
        return self._num_vertices - len(vertices), len(vertices)

    def add_triangles(self, triangles: np.ndarray, first_vertex: int) -> Range:
        self.triangles.append((triangles + first_vertex).astype("<u4"))
        self._num_triangles += len(triangles)
        return self._num_triangles - len(triangles), len(triangles)

    def add_mesh(self, mesh: Mesh) -> Range:
        first, _ = self.add_vertices(mesh.p_world, mesh.color)
        return self.add_triangles(mesh.triangles, first)


def _median_depth(clip: AnnotatedClip) -> float | None:
    """Returns the median of a subsample of the clip's valid depths, or None if there are none."""
    depth = depth_maps(clip)
    if depth is None:
        return None
    z, valid = depth
    z = z[::4, ::4, ::4][valid[::4, ::4, ::4]]
    return float(np.median(z[z > 0])) if (z > 0).any() else None


def _static_layer(name: str, mode: Mode, mesh: Mesh, num_frames: int, buffers: _Buffers) -> Layer:
    first, _ = buffers.add_vertices(mesh.p_world, mesh.color)
    fine, coarse = (buffers.add_triangles(triangles, first) for triangles in (mesh.triangles, mesh.coarse))
    return Layer(name=name, mode=mode, ranges=[fine] * num_frames, coarse=coarse)


def _build_dynamic_layers(
    clip: AnnotatedClip, median_depth: float, dynamic_ids: list[int], buffers: _Buffers
) -> Iterator[Layer]:
    """Yields the 3-D viewer's layers with a mesh of each moving object in every frame, and with scene flow lines.

    The largest objects get layers of their own, and the others share the ID 0. Objects without depth become billboards.
    """
    if (motion := clip.motion) is None:
        return

    largest_ids = dynamic_ids[:MAX_INSTANCES]
    surfaces: dict[int, list[Range]] = {instance: [] for instance in (0, *largest_ids)}
    billboards: dict[int, list[Range]] = {instance: [] for instance in surfaces}
    flow: list[Range] = []

    for t in range(len(clip.rgb)):
        view = View.from_clip(clip, t, median_depth, dynamic_ids)
        ids = np.zeros(view.z.shape, np.int32) if motion.instances is None else motion.instances[t]
        ids = np.where(np.isin(ids, largest_ids), ids, 0)
        stride = max(1, int(np.ceil(np.sqrt(view.moves.sum() * len(clip.rgb) / DYNAMIC_VERTICES))))
        for instance in surfaces:
            mask = view.moves & (ids == instance)
            surfaces[instance].append(buffers.add_mesh(triangulate(view, mask, stride)))
            billboards[instance].append(buffers.add_mesh(_build_billboards(view, mask, stride)))
        flow.append(buffers.add_vertices(_flow_lines(clip, t, view), np.array(FLOW)))

    yield from (_instance_layer("dynamic", "surfaces", ranges, instance) for instance, ranges in surfaces.items())
    yield from (_instance_layer("guess", "hatched", ranges, instance) for instance, ranges in billboards.items())
    yield Layer(name="flow", mode="lines", ranges=flow)


def _instance_layer(name: str, mode: Mode, ranges: list[Range], instance: int) -> Layer:
    color = "#{:02x}{:02x}{:02x}".format(*instance_color(instance)) if instance else ""
    return Layer(name=name, mode=mode, ranges=ranges, instance=instance, color=color)


def _build_trajectory_layer(instance: Instance, num_frames: int, buffers: _Buffers) -> Layer:
    """Builds the viewer's layer that draws an object's trajectory, as lines between its known 3-D centers."""
    centers = np.array([center for center in instance.path if center is not None]).reshape(-1, 3)
    lines = buffers.add_vertices(np.repeat(centers, 2, axis=0)[1:-1], instance_color(instance.id))
    return _instance_layer("paths", "lines", [lines] * num_frames, instance.id)


def _build_billboards(view: View, mask: Bool[np.ndarray, "H W"], stride: int) -> Mesh:
    """Builds flat stand-ins for the moving regions of `mask` that have no depth, so that the viewer can show them.

    Each is placed at the depth of the ground just below it, or else of the static scene around it. Regions that are
    tiny or huge, or that touch the top of the frame, get none.
    """
    if view.z[mask].all():
        return Mesh()

    count, label, stats, _ = cv2.connectedComponentsWithStats(mask.astype(np.uint8))
    z = np.zeros_like(view.z)
    ground = (view.z > 0) & ~view.moves
    for number in range(1, count):
        left, top, box_width, box_height, area = stats[number]
        bottom, right = top + box_height, left + box_width
        component = label[top:bottom, left:right] == number
        if top == 0 or not 40 <= area <= LARGEST_CARD * label.size:
            continue
        if (view.z[top:bottom, left:right][component] > 0).mean() > 0.2:
            continue  # it has a depth

        below = np.s_[bottom : bottom + max(6, len(z) // 16), left:right]
        around = np.s_[max(top - 6, 0) : bottom + 6, max(left - 6, 0) : right + 6]
        for region in (below, around):
            if ground[region].sum() >= 10:
                z[top:bottom, left:right][component] = np.median(view.z[region][ground[region]])
                break
    return triangulate(replace(view, z=z), mask, stride)


def _flow_lines(clip: AnnotatedClip, t: int, view: View) -> Float32[np.ndarray, "N 3"]:
    """Returns the endpoints of line segments that show the scene flow of some moving pixels of frame `t`.

    Each runs from a pixel's world position to where its scene flow carries it in `FLOW_SECONDS`.
    """
    if clip.motion is None or t >= len(clip.motion.scene_flow):
        return np.zeros((0, 3), np.float32)

    shown = view.moves & (view.z > 0) & clip.motion.scene_flow_valid[t]
    stride = max(1, int(np.ceil(np.sqrt(shown.sum() / FLOW_LINES))))
    grid = np.s_[stride // 2 :: stride, stride // 2 :: stride]
    scene_flow = clip.motion.scene_flow[t][grid]
    shown = shown[grid] & scene_flow.any(-1)

    p = view.to_world(view.rays[grid][shown] * view.z[grid][shown][:, None])
    step_fps = clip.fps / float(np.diff(clip.frame_times)[t])
    return np.stack((p, p + FLOW_SECONDS * step_fps * scene_flow[shown]), axis=1).reshape(-1, 3)


def _build_camera_layers(clip: AnnotatedClip, size: float, buffers: _Buffers) -> Iterator[Layer]:
    """Yields the 3-D viewer's layers for the camera: its trajectory, and each frame's frustum."""
    assert clip.cameras is not None
    num_frames, height, width = clip.shape
    centers = clip.cameras.world_from_cam[:, :3, 3]
    path = buffers.add_vertices(np.repeat(centers, 2, axis=0)[1:-1], np.array(PATH))

    frustums = []
    for pose, center, (fx, fy, cx, cy) in zip(clip.cameras.world_from_cam, centers, clip.cameras.intrinsics):
        rays = np.array([((u - cx) / fx, (v - cy) / fy, 1) for v in (0, height) for u in (0, width)])
        p = size * rays @ pose[:3, :3].T + center
        ends = [*((center, corner) for corner in p), *((p[a], p[b]) for a, b in ((0, 1), (1, 3), (3, 2), (2, 0)))]
        frustums.append(buffers.add_vertices(np.concatenate(ends), np.array(PATH)))

    yield Layer(name="camera", mode="lines", ranges=[path] * num_frames)
    yield Layer(name="camera", mode="lines", ranges=frustums)


def _build_track_layers(tracks: Tracks, buffers: _Buffers) -> Iterator[Layer]:
    """Yields a layer with many tracks in different colors, and one with the few that the viewer shows at first."""
    every = max(1, tracks.valid.shape[1] // TRACKS)
    p = tracks.p_world[:, ::every]
    valid = tracks.valid[:, ::every]
    hue = np.linspace(0, 180, valid.shape[1], endpoint=False).astype(np.uint8)
    hsv = np.stack((hue, np.full_like(hue, 110), np.full_like(hue, 255)), axis=-1)
    yield _build_trails("tracks", p, valid, cv2.cvtColor(hsv[None], cv2.COLOR_HSV2RGB)[0], buffers)

    few = _choose_few_tracks(p, valid, buffers.step)
    yield _build_trails("few_tracks", p[:, few], valid[:, few], np.tile(TRACK, (len(few), 1)), buffers)


def _choose_few_tracks(p: Float32[np.ndarray, "T N 3"], valid: Bool[np.ndarray, "T N"], min_step: float) -> list[int]:
    """Chooses tracks at random, so that no frame has more than `FEW_TRACKS`, and returns their indices.

    It prefers tracks that leave a whole trail, by moving more than `min_step` in at least `TRACK_FRAMES` frames.
    """
    moves = valid[:-1] & valid[1:] & (np.linalg.norm(np.diff(p, axis=0), axis=-1) > min_step)
    trail_length = moves.sum(0).clip(max=TRACK_FRAMES)
    shuffled = np.random.default_rng(0).permutation(len(trail_length)).tolist()

    chosen = []
    for track in sorted(shuffled, key=lambda track: -trail_length[track]):
        if valid[:, [*chosen, track]].sum(1).max() <= FEW_TRACKS:
            chosen.append(track)
    return chosen


def _build_trails(
    name: str, p: Float32[np.ndarray, "T N 3"], valid: Bool[np.ndarray, "T N"], colors: np.ndarray, buffers: _Buffers
) -> Layer:
    """Builds a layer that draws point tracks as trails over the last `TRACK_FRAMES` frames."""
    # The segments are stored by frame, so that those of the last few frames are one range of vertices.
    steps = [(0, 0)]
    for t in range(len(p) - 1):
        both = valid[t] & valid[t + 1]
        ends = np.stack((p[t, both], p[t + 1, both]), axis=1).reshape(-1, 3)
        steps.append(buffers.add_vertices(ends, np.repeat(colors[both], 2, axis=0)))

    ranges = []
    for t in range(len(steps)):
        recent = steps[max(t - TRACK_FRAMES + 1, min(t, 1)) : t + 1]
        ranges.append((recent[0][0], sum(count for _, count in recent)))
    return Layer(name=name, mode="lines", ranges=ranges)

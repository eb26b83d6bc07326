"""Ray-cast rooms with up to three moving objects, a moving camera, a caption of the motion, and exact labels.

`rooms:1000` is a thousand rooms, each generated from its number alone. The first frame and the caption determine all
motion: the camera height and the distances traveled are fixed, and whatever the caption does not mention is static.
A tour is a room whose camera follows a random path, which the caption does not describe.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Literal

import numpy as np
from pydantic import Field as Option

from ....shared.clip import AnnotatedClip
from ..dataset import About, Choice, Facts, Field, Frame, Scene, scene_numbers
from .raycast import (
    FPS,
    Body,
    RayHits,
    World,
    along,
    build_annotated_clip,
    cast,
    centers,
    flow_to,
    intersect_body,
    poses,
    rays,
    to_body,
    transform,
)

COLORS = {
    "red": (0.86, 0.12, 0.12),
    "orange": (0.95, 0.50, 0.08),
    "yellow": (0.93, 0.83, 0.12),
    "green": (0.15, 0.65, 0.22),
    "blue": (0.12, 0.28, 0.86),
    "purple": (0.52, 0.18, 0.72),
    "pink": (0.95, 0.45, 0.68),
    "white": (0.95, 0.95, 0.95),
}
DIRECTIONS = {"to the left": (-1.0, 0.0), "to the right": (1.0, 0.0), "closer": (0.0, -0.8), "away": (0.0, 0.8)}
"""Directions of a moving object, as (right, ahead) in the first camera's view."""
CAMERAS = ("pans left", "pans right", "orbits left", "orbits right", "moves forward", "moves back", "stands still")
OPPOSITE = {
    one: other
    for pair in (("left", "right"), ("forward", "back"), ("closer", "away"), ("still", "still"))
    for one, other in (pair, pair[::-1])
}
EYE_M, TRAVEL_M = 1.5, 1.2
"""The camera's height above the floor, and the distance that an object travels."""
ORBIT_M = 3.5
"""The distance of the point that a camera orbits."""
FREE_MOTIONS = {"pan": 20.0, "tilt": 10.0, "roll": 12.0, "orbit": 22.0, "truck": 0.8, "pedestal": 0.4, "dolly": 1.0}
"""The most that a camera on a free path moves in each way during a clip, in degrees or meters."""
IN_VIEW = 0.47
"""How far to the side an object may end up, as a fraction of its distance."""
FLOOR = 3
"""The floor's index among the room's faces: -x, +x, ceiling, floor, -z, +z."""
SUPERSAMPLING = 2
_PREFIX = "rooms://"

Reverse = Literal["camera", "object"] | None


class Rooms(Choice):
    """Generates ray-cast rooms with exact labels."""

    kind: Literal["rooms"] = "rooms"
    licence: ClassVar[str] = "CC0-1.0"
    about: ClassVar[About] = About(
        title="Rooms",
        where="generated on the fly; nothing to download",
        size="as you choose: rooms:1000 generates rooms 0 to 999, rooms:1000-1999 the next thousand",
        layout="rooms:COUNT or rooms:FIRST-LAST",
        brings="captions, metric depth, cameras, flow, exact scene flow, instances, motion masks",
    )
    height: Annotated[int, Option(ge=16)] = 64
    """Frame height in pixels."""
    width: Annotated[int, Option(ge=16)] = 96
    """Frame width in pixels."""
    frames: Annotated[int, Option(ge=2)] = 9
    """Number of frames per room."""

    def scenes(self, root: str) -> Iterator[str]:
        return (f"{_PREFIX}{number:08d}" for number in scene_numbers(self.kind, root))

    def open(self, uri: str) -> "_RoomScene":
        return _RoomScene(uri, self)


class _RoomScene(Scene):
    """A synthetic room that is ray-cast when it is opened, and then serves its frames and exact labels as a dataset."""

    def __init__(self, uri: str, config: Rooms) -> None:
        """Samples the room whose seed is in the URI, and renders all of its frames."""
        number = int(uri.removeprefix(_PREFIX))
        frames = config.frames
        height = config.height
        width = config.width
        self._world, appearance, self._caption = build(number, frames=frames, height=height, width=width)
        self._hits = [cast(self._world, t, centers(height, width)) for t in range(frames)]
        self._rgb = _render(self._world, appearance, self._hits)
        shots = (np.arange(frames),)
        self.facts = Facts(
            uri=uri,
            licence=config.licence,
            fps=FPS,
            height=height,
            width=width,
            shots=shots,
            metric=True,
            is_measured=True,
        )

    def frame(self, number: int) -> Frame:
        """Returns a rendered frame with its exact depth, instance IDs and camera."""
        hits = self._hits[number]
        return Frame(
            rgb=self._rgb[number],
            z=hits.z.astype(np.float32),
            instances=self._world.instances[hits.body],
            world_from_cam=self._world.stage_from_cam[number],
            intrinsics=np.array(self._world.intrinsics),
        )

    def flow(self, start: int, end: int) -> Field | None:
        vectors, z = flow_to(self._world, self._hits[start], end)
        return Field(values=vectors, valid=z > 0.05)

    def scene_flow(self, start: int, end: int, frame: Frame) -> Field | None:
        bodies = self._world.stage_from_body
        moved = transform(bodies[:, end] - bodies[:, start], self._hits[start])
        return Field(values=np.moveaxis(moved, 0, -1).astype(np.float32), valid=np.ones(moved.shape[1:], bool))

    def caption(self, numbers: np.ndarray) -> str:
        return self._caption


@dataclass(frozen=True, kw_only=True)
class Appearance:
    """The colors, stripe textures and lamp of a ray-cast room.

    The surface arrays have one row for each of the room's six faces, and then six for each object.
    """

    colors: np.ndarray
    stripes: np.ndarray
    """Stripes per meter along each axis of the surface's body."""
    darker: np.ndarray
    """The fraction by which stripes are darker."""
    light: np.ndarray
    """The position of the lamp in the room's coordinates."""
    tile_m: float
    """Size of the floor's tiles."""


@dataclass(frozen=True, kw_only=True)
class _Object:
    """A ball or a box in a synthetic room, with its straight path and the caption phrase that describes its motion."""

    color: str
    is_box: bool
    size_m: float
    """Half of the object's width."""
    start: tuple[float, float]
    """The object's first position, in meters to the right of the first camera and ahead of it."""
    direction: str
    still: bool
    bounce_m: float

    def positions(self, progress: np.ndarray) -> np.ndarray:
        """Returns (right, ahead) at these fractions of the clip."""
        travel_m = 0.0 if self.still else TRAVEL_M
        return np.array(self.start)[:, None] + np.outer(DIRECTIONS[self.direction], progress) * travel_m

    def reverse(self) -> "_Object":
        return replace(self, direction=_opposite(self.direction))

    def caption(self) -> str:
        article = "an" if self.color[0] in "aeiou" else "a"
        name = f"{article} {self.color} {'box' if self.is_box else 'ball'}"
        if self.still:
            return f"{name} stands still"
        ball_verb = "bounces" if self.bounce_m else "rolls"
        return f"{name} {'slides' if self.is_box else ball_verb} {self.direction}"


def clip(
    number: int,
    *,
    frames: int = 9,
    height: int = 64,
    width: int = 96,
    reverse: Reverse = None,
    path: int | None = None,
    speed: float = 1.0,
) -> AnnotatedClip:
    """Renders a clip of the synthetic room with the seed `number`, with exact depth, cameras, flow and masks.

    `reverse` reverses the motion of the camera or of the first object, `path` seeds a random camera path that the
    caption does not describe, and `speed` multiplies all speeds.
    """
    world, appearance, caption = build(
        number, frames=frames, height=height, width=width, reverse=reverse, path=path, speed=speed
    )
    hits = [cast(world, t, centers(height, width)) for t in range(frames)]
    name = "room" if path is None else "tour"
    return build_annotated_clip(
        world, hits, _render(world, appearance, hits), f"{name}-{number}", f"{name}s://{number:08d}", caption
    )


def build(
    number: int,
    *,
    frames: int,
    height: int,
    width: int,
    reverse: Reverse = None,
    path: int | None = None,
    speed: float = 1.0,
) -> tuple[World, Appearance, str]:
    """Samples the synthetic room with the seed `number`, and returns its geometry, its appearance and its caption.

    Motion spans the whole clip, whatever its number of frames. `reverse` gives the same room with the motion of the
    camera ("camera") or of instance 1 ("object") reversed. `path` seeds a random camera path, which the caption does
    not describe. `speed` multiplies all speeds.
    """
    rng = np.random.default_rng(number)
    progress = np.linspace(0, speed, frames)
    focal = width / 2 / np.tan(np.radians(rng.uniform(52, 66)) / 2)
    yaw = rng.uniform(-25, 25)
    low = np.array([-rng.uniform(3.2, 4.5), -rng.uniform(1.2, 1.7), -2.5])
    high = np.array([rng.uniform(3.2, 4.5), EYE_M, rng.uniform(6.2, 7.5)])

    camera = CAMERAS[rng.integers(len(CAMERAS))]
    objects = _sample_objects(rng)
    if reverse == "camera":
        camera = _opposite(camera)
    elif reverse == "object":
        objects[0] = objects[0].reverse()

    captioned_bodies = [_build_body(rng, obj, instance, progress, yaw) for instance, obj in enumerate(objects, 1)]
    furniture = _sample_furniture(rng, frames, yaw)
    pitch = -rng.uniform(9, 15)
    world = World(
        low=low,
        high=high,
        intrinsics=(focal, focal, width / 2, height / 2),
        bodies=(*captioned_bodies, *furniture),
        stage_from_cam=_build_camera_path(camera, progress, yaw, pitch),
    )

    clauses = [*(objects[n].caption() for n in rng.permutation(len(objects))), f"the camera {camera}"]
    appearance = _sample_appearance(rng, world, objects, yaw)
    clauses = clauses if rng.random() < 0.85 else clauses[::-1]
    clauses = [clause for clause in clauses if not clause.endswith("still") or rng.random() < 0.5]

    if path is not None:
        free_path = _sample_free_path(np.random.default_rng([number, 1 + path]), progress, yaw, pitch)
        world = replace(world, stage_from_cam=free_path)
        clauses = [clause for clause in clauses if "camera" not in clause]
    return world, appearance, ", ".join(clauses)


def _opposite(motion: str) -> str:
    *words, direction = motion.split()
    return " ".join((*words, OPPOSITE[direction]))


def _sample_objects(rng: np.random.Generator) -> list[_Object]:
    """Samples one to three balls or boxes of different colors, with paths that do not collide.

    The paths end within the first frame's view. The first object always moves, and avoids the others even if its motion
    is reversed.
    """
    colors = [tuple(COLORS)[n] for n in rng.permutation(len(COLORS))[: rng.choice((1, 2, 3), p=(0.1, 0.6, 0.3))]]
    while True:
        objects = []
        for color in colors:
            kind = int(rng.integers(3))
            still = bool(objects) and rng.random() < 0.2
            ahead = rng.uniform(3.3, 4.3)
            obj = _Object(
                color=color,
                is_box=kind == 0,
                size_m=rng.uniform(0.3, 0.44) * (0.85 if kind == 0 else 1),
                start=(ahead * rng.uniform(-0.36, 0.36), ahead),
                direction=tuple(DIRECTIONS)[rng.integers(len(DIRECTIONS))],
                still=still,
                bounce_m=rng.uniform(0.4, 0.7),  # drawn for every object, so that a room's number keeps its meaning
            )
            if kind != 1 or still:
                obj = replace(obj, bounce_m=0.0)

            right, ahead = obj.positions(np.ones(1))[:, 0]
            others = (*objects, *(first.reverse() for first in objects[:1]))
            if abs(right) > IN_VIEW * ahead or not all(_stay_apart(obj, other) for other in others):
                break
            objects.append(obj)
        else:
            return objects


def _stay_apart(first: _Object, second: _Object) -> bool:
    """Returns whether two objects hardly occlude each other in the first frame, and never collide."""
    reach = sum(obj.size_m * (1.3 if obj.is_box else 1) for obj in (first, second))
    if abs(first.start[0] / first.start[1] - second.start[0] / second.start[1]) * first.start[1] < 0.8 * reach:
        return False
    progress = np.arange(9) / 8
    return bool(np.hypot(*(first.positions(progress) - second.positions(progress))).min() > reach)


def _build_body(rng: np.random.Generator, obj: _Object, instance: int, progress: np.ndarray, yaw: float) -> Body:
    """Builds the renderable shape of a ball or box, with its pose at each `progress` (a fraction of the clip)."""
    half_m = obj.size_m * np.array((1, rng.uniform(0.8, 1.4) if obj.is_box else 1, 1))
    bounce_height = obj.bounce_m * np.abs(np.sin(np.pi * (1.3 * progress + 0.7)))
    right, ahead = obj.positions(progress)
    x, z = _stage_xz(right, ahead, yaw)
    angle = rng.uniform(0, 90)
    return Body(
        half_m=half_m,
        stage_from_body=poses(x, EYE_M - half_m[1] - bounce_height, z, yaw_deg=yaw + angle if obj.is_box else yaw),
        instance=0 if obj.still else instance,
        round=not obj.is_box,
        color=tuple(np.clip(np.array(COLORS[obj.color]) + rng.uniform(-0.05, 0.05, 3), 0, 1)),
    )


def _sample_appearance(rng: np.random.Generator, world: World, objects: list[_Object], yaw: float) -> Appearance:
    """Samples a room's wall and floor colors, the stripes of its walls and objects, and the position of its lamp."""
    wall, floor = (rng.uniform(0.6, 0.92) * (1 - rng.uniform(0, 0.3, 3)) for _ in range(2))
    colors = np.array([wall, *(body.color for body in world.bodies)]).repeat(6, axis=0)
    colors[FLOOR - 1] = 0.9
    colors[FLOOR] = floor

    # A ball's stripes run around the axis on which it rolls.
    axes = [
        (0, 1, 0) if obj.is_box else np.abs((DIRECTIONS[obj.direction][1] / 0.8, 0, DIRECTIONS[obj.direction][0]))
        for obj in objects
    ]
    axes += [(0, 1, 0)] * (len(world.bodies) - len(objects))
    stripes = [np.array((1, 0, 1)) * rng.uniform(1, 1.6), *(np.array(axis) * rng.uniform(2.5, 4) for axis in axes)]
    darker = np.repeat([rng.uniform(0.03, 0.08), *rng.uniform(0.12, 0.28, len(axes))], 6)
    darker[FLOOR - 1 : FLOOR + 1] = 0

    (x,), (z,) = _stage_xz(rng.uniform(-0.6, 0.6, 1), rng.uniform(2.4, 3.2, 1), yaw)
    light = np.array((x, world.low[1] + 0.1, z))
    return Appearance(
        colors=colors, stripes=np.repeat(stripes, 6, 0), darker=darker, light=light, tile_m=rng.uniform(0.8, 1.2)
    )


def _sample_furniture(rng: np.random.Generator, frames: int, yaw: float) -> list[Body]:
    """Samples two to four static boxes at the back of the room, out of the way of the moving objects."""
    bodies = []
    for slot in rng.permutation(5)[: rng.integers(2, 5)]:
        right, ahead = ((-3.0, 5.2), (-1.6, 6.0), (0.0, 6.1), (1.6, 6.0), (3.0, 5.2))[slot]
        half = np.array([rng.uniform(0.25, 0.6), rng.uniform(0.25, 0.9), rng.uniform(0.25, 0.5)])
        x, z = _stage_xz(np.full(frames, right + rng.uniform(-0.3, 0.3)), np.full(frames, ahead), yaw)
        pose = poses(x, np.full(frames, EYE_M - half[1]), z, yaw_deg=yaw + rng.uniform(-30, 30))
        bodies.append(Body(half_m=half, stage_from_body=pose, color=tuple(rng.uniform(0.3, 0.8, 3))))
    return bodies


def _build_camera_path(motion: str, progress: np.ndarray, yaw: float, pitch: float) -> np.ndarray:
    """Returns the camera-to-world poses of a named motion, such as "pans left", starting at the origin.

    `progress` is each frame's fraction of the motion, and `yaw` and `pitch` are the initial angles in degrees.
    """
    sign = {"left": -1, "right": 1, "forward": 1, "back": -1, "still": 0}[motion.split()[-1]]
    zero = np.zeros_like(progress)
    if motion.startswith("pans"):
        return poses(zero, zero, zero, yaw_deg=yaw + sign * 16 * progress, pitch_deg=pitch)
    if motion.startswith("orbits"):
        heading = yaw - sign * 22 * progress
        x, z = (ORBIT_M * (a - b) for a, b in zip(_stage_xz(zero, zero + 1, yaw), _stage_xz(zero, zero + 1, heading)))
        return poses(x, zero, z, yaw_deg=heading, pitch_deg=pitch)
    x, z = _stage_xz(zero, sign * 1.0 * progress, yaw)
    return poses(x, zero, z, yaw_deg=yaw, pitch_deg=pitch)


def _sample_free_path(rng: np.random.Generator, times: np.ndarray, yaw: float, pitch: float) -> np.ndarray:
    """Samples camera-to-world poses for a random mix of pan, tilt, roll, orbit and translations.

    Each component has its own speed, which changes on the way. `times` is each frame's fraction of the clip.
    """
    count = len(FREE_MOTIONS)
    is_used = rng.random(count) < 0.45
    amounts = np.array(list(FREE_MOTIONS.values())) * rng.uniform(-1, 1, count) * is_used
    progress = times + rng.uniform(-0.6, 0.6, (count, 1)) * times * (1 - times)
    pan, tilt, roll, orbit, truck, pedestal, dolly = amounts[:, None] * progress

    right = truck + ORBIT_M * np.sin(np.radians(orbit))
    ahead = dolly + ORBIT_M * (1 - np.cos(np.radians(orbit)))
    x, z = _stage_xz(right, ahead, yaw)
    return poses(x, pedestal, z, yaw_deg=yaw + pan - orbit, pitch_deg=pitch + tilt, roll_deg=roll)


def _stage_xz(right: np.ndarray, ahead: np.ndarray, yaw: np.ndarray | float) -> tuple[np.ndarray, np.ndarray]:
    """Converts offsets to the right of and ahead of a camera at the origin into the room's x and z."""
    angle = np.radians(yaw)
    return right * np.cos(angle) + ahead * np.sin(angle), ahead * np.cos(angle) - right * np.sin(angle)


def _render(world: World, appearance: Appearance, hits: list[RayHits]) -> np.ndarray:
    """Renders all frames as uint8 RGB (T H W 3), lit by one lamp with shadows. Only edge pixels are supersampled."""
    height, width = hits[0].z.shape
    uv = centers(height, width).astype(np.float32)
    offsets = centers(1, 1, SUPERSAMPLING).astype(np.float32).reshape(2, -1, 1) - np.float32(0.5)

    frames = []
    for t, frame_hits in enumerate(hits):
        color, region_ids = _shade(world, appearance, t, uv, frame_hits)
        edge = _find_edges(region_ids)
        subpixel_uv = uv[:, None, edge] + offsets
        color[:, edge] = _shade(world, appearance, t, subpixel_uv, cast(world, t, subpixel_uv))[0].mean(1)
        frames.append(color)
    return (np.stack(frames) * 255).round().astype(np.uint8).transpose(0, 2, 3, 1)


def _find_edges(ids: np.ndarray) -> np.ndarray:
    """Marks the pixels of an ID map whose ID differs from that of a horizontal or vertical neighbor."""
    edge = np.zeros(ids.shape, bool)
    across = ids[:, 1:] != ids[:, :-1]
    down = ids[1:] != ids[:-1]
    edge[:, 1:] |= across
    edge[:, :-1] |= across
    edge[1:] |= down
    edge[:-1] |= down
    return edge


def _shade(
    world: World, appearance: Appearance, t: int, uv: np.ndarray, hits: RayHits
) -> tuple[np.ndarray, np.ndarray]:
    """Shades the points that the rays of frame `t` hit, with textures, diffuse light and shadows.

    Returns colors in 0..1 of shape (3, ...), and an ID map for antialiasing that changes at the edges of surfaces,
    floor tiles and shadows.
    """
    origin, direction = rays(world, t, uv)
    point = along(origin, direction, hits.z.astype(np.float32))
    surface = hits.body * 6 + hits.face
    color, normal, stripes, darker = (
        np.take(table.T.astype(np.float32), surface, axis=-1)
        for table in (appearance.colors, _normals(world, t), appearance.stripes, appearance.darker)
    )

    phase = (stripes * hits.local).sum(0)
    color *= 1 - darker * (8 * np.abs(phase - np.floor(phase) - 0.5) - 1.5).clip(0, 1)
    checkerboard = (np.floor(point[0] / appearance.tile_m) + np.floor(point[2] / appearance.tile_m)) % 2 > 0
    is_dark_tile = checkerboard & (surface == FLOOR)
    color[:, is_dark_tile] *= np.float32(0.85)

    # The table has normals only for the faces of boxes.
    for number, body in enumerate(world.bodies, 1):
        if body.round and (on_ball := hits.body == number).any():
            center = body.stage_from_body[t, :3, 3:].astype(np.float32)
            normal[:, on_ball] = (point[:, on_ball] - center) / body.half_m[0]

    to_light = appearance.light.astype(np.float32).reshape((3,) + (1,) * hits.z.ndim) - point
    facing = (normal * to_light).sum(0) / np.sqrt((to_light**2).sum(0))
    is_shadowed = _in_shadow(world, t, point + np.float32(0.01) * normal, to_light) | (facing < 0)
    facing[is_shadowed] = 0
    brightness = np.float32(0.62) + np.float32(0.42) * facing
    region_ids = surface * 4 + is_dark_tile * 2 + is_shadowed
    return (color * brightness).clip(0, 1), region_ids


def _normals(world: World, t: int) -> np.ndarray:
    """Returns the world-space normals of the six faces of every body in frame `t`. Those of the room point inwards."""
    sides = np.concatenate([sign * np.eye(3)[axis][None] for axis in range(3) for sign in (-1, 1)])
    normals = sides @ world.stage_from_body[:, t, :3, :3].transpose(0, 2, 1)
    normals[0] *= -1
    return normals.reshape(-1, 3)


def _in_shadow(world: World, t: int, point: np.ndarray, to_light: np.ndarray) -> np.ndarray:
    """Marks the points that are in shadow in frame `t`, because an object lies between them and the lamp."""
    shaded = np.zeros(point.shape[1:], bool)
    for body in world.bodies:
        start, heading = to_body(body, t, point, to_light)
        enter, hit = intersect_body(body, start, heading)
        shaded |= hit & (enter < 1)
    return shaded

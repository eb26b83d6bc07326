"""Ray casting of boxes and ellipsoids in a room, and the exact labels that follow from it.

Nothing here uses `shared.camera`: rays, projection and flow are implemented again in numpy, so that they test the
shared conventions independently.

Each pixel's surface point is known in the frame of its body. The body's pose gives the point's position at any other
time, so flow is exact even if the point leaves the image or is occluded.

The stage is the room's world frame: x right, y down, z forward, in meters.
"""

from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise

import numpy as np

from ....shared.clip import KEY_STRIDE, AnnotatedClip, Cameras, Depth, Flow, Motion
from ....shared.origin import Origin

FPS = 8.0
BLOCK = 1 << 15
"""The number of rays cast together. A block fits into the CPU cache, which makes casting three times as fast."""


@dataclass(frozen=True, kw_only=True)
class Body:
    """A rigid object of a ray-cast scene, with its pose in every frame. It is a box, or an ellipsoid if `round`."""

    half_m: np.ndarray
    """Half the lengths of its sides; for an ellipsoid, of its axes."""
    stage_from_body: np.ndarray
    instance: int = 0
    """The instance ID; 0 for the static background."""
    round: bool = False
    color: tuple[float, float, float] = (0.5, 0.5, 0.5)

    @cached_property
    def body_from_stage(self) -> np.ndarray:
        return np.linalg.inv(self.stage_from_body)


@dataclass(frozen=True, kw_only=True)
class World:
    """The geometry of a ray-cast scene: a room with the corners `low` and `high`, its objects, and the camera path.

    "Stage" is the name of the room's coordinate frame, so `stage_from_cam` holds camera-to-world poses.
    """

    low: np.ndarray
    high: np.ndarray
    bodies: tuple[Body, ...]
    stage_from_cam: np.ndarray
    intrinsics: tuple[float, float, float, float]

    @cached_property
    def stage_from_body(self) -> np.ndarray:
        """The poses of the room (body 0) and of its objects, with shape bodies, frames, 4, 4."""
        room = np.broadcast_to(np.eye(4), self.stage_from_cam.shape)
        return np.stack([room, *(body.stage_from_body for body in self.bodies)])

    @property
    def instances(self) -> np.ndarray:
        return np.array([0, *(body.instance for body in self.bodies)], np.int32)


@dataclass(frozen=True, kw_only=True)
class RayHits:
    """The first intersection of each camera ray with the scene: its depth, its object, and the point on that object."""

    z: np.ndarray
    body: np.ndarray
    face: np.ndarray
    """The face of a box that is hit, 0 to 5: twice the axis, plus 1 on its upper side; 0 on balls."""
    local: np.ndarray
    """The hit point in the frame of its body, with x, y and z along the first axis."""

    @cached_property
    def by_body(self) -> dict[int, np.ndarray]:
        """The flat indices of the rays that hit each body but the room."""
        bodies = self.body.reshape(-1)
        return {int(body): np.flatnonzero(bodies == body) for body in np.unique(bodies[bodies > 0])}


def build_annotated_clip(
    world: World,
    hits: list[RayHits],
    rgb: np.ndarray,
    name: str,
    source: str,
    caption: str,
    *,
    dataset: str = "rooms",
    sky_m: float | None = None,
) -> AnnotatedClip:
    """Builds a clip from ray-cast frames, with exact depth, cameras, optical flow, scene flow and masks.

    `hits` belong to the rays through the pixel centers. Static surfaces that are farther than `sky_m` count as sky.
    """
    frames, height, width = rgb.shape[:3]
    latent_frames = range(0, frames, KEY_STRIDE)
    world_from_cam = np.linalg.inv(world.stage_from_cam[0]) @ world.stage_from_cam
    world_from_cam[:, 3] = (0, 0, 0, 1)  # exactly, without rounding errors
    world_from_cam[0] = np.eye(4)
    z = np.stack([frame_hits.z for frame_hits in hits]).astype(np.float32)
    instances = np.stack([world.instances[frame_hits.body] for frame_hits in hits])
    sky = (z > (sky_m or np.inf)) & (instances == 0)

    pairs = list(pairwise(range(frames)))
    key_pairs = list(pairwise(latent_frames))
    scene_flow = _stack([_scene_flow(world, hits[a], a, b) for a, b in pairs], (0, height, width, 3))
    key_scene_flow = _stack([_scene_flow(world, hits[a], a, b) for a, b in key_pairs], (0, height, width, 3))

    return AnnotatedClip(
        id=name,
        rgb=rgb,
        fps=FPS,
        source=source,
        frames=np.arange(frames),
        caption=caption,
        licence="CC0-1.0",
        depth=Depth(z=z * ~sky, valid=~sky, metric=True, source=dataset, origin=Origin.MEASURED),
        cameras=Cameras(
            world_from_cam=world_from_cam,
            intrinsics=np.tile(np.array(world.intrinsics), (frames, 1)),
            metric=True,
            source=dataset,
            origin=Origin.MEASURED,
            focal_source="given",
        ),
        flow=_flow(world, hits, pairs, 1, dataset),
        key_flow=_flow(world, hits, key_pairs, KEY_STRIDE, dataset),
        motion=Motion(
            dynamic=instances > 0,
            scene_flow=scene_flow,
            scene_flow_valid=np.ones(scene_flow.shape[:3], bool),
            key_scene_flow=key_scene_flow,
            key_scene_flow_valid=np.ones(key_scene_flow.shape[:3], bool),
            sky=None if sky_m is None else sky,
            instances=instances,
            source=dataset,
        ),
    )


def poses(
    x: np.ndarray,
    y: np.ndarray,
    z: np.ndarray,
    *,
    yaw_deg: np.ndarray | float = 0.0,
    pitch_deg: np.ndarray | float = 0.0,
    roll_deg: np.ndarray | float = 0.0,
) -> np.ndarray:
    """Builds a 4 x 4 object-to-world pose for each frame from positions and Euler angles.

    The rotations are applied in the order roll (about z), pitch (about x) and yaw (about y).
    """
    yaw, pitch, roll = (np.radians(np.broadcast_to(a, x.shape)) for a in (yaw_deg, pitch_deg, roll_deg))
    stage_from_body = np.tile(np.eye(4), (len(x), 1, 1))
    stage_from_body[:, :3, :3] = _rotation(yaw, 2, 0) @ _rotation(pitch, 1, 2) @ _rotation(roll, 0, 1)
    stage_from_body[:, :3, 3] = np.stack((x, y, z), axis=1)
    return stage_from_body


def _rotation(angle: np.ndarray, a: int, b: int) -> np.ndarray:
    """Returns matrices that rotate axis a towards axis b."""
    matrices = np.tile(np.eye(3), (len(angle), 1, 1))
    matrices[:, a, a] = matrices[:, b, b] = np.cos(angle)
    matrices[:, b, a] = np.sin(angle)
    matrices[:, a, b] = -np.sin(angle)
    return matrices


def centers(height: int, width: int, samples: int = 1) -> np.ndarray:
    """Returns the (u, v) of all pixel centers as (2, H, W), or those of `samples` x `samples` subpixels per pixel."""
    u = (np.arange(width * samples) + 0.5) / samples
    v = (np.arange(height * samples) + 0.5) / samples
    return np.stack(np.meshgrid(u, v, indexing="xy"))


def cast(world: World, t: int, uv: np.ndarray) -> RayHits:
    """Casts rays through the image points `uv` of frame `t`, and returns where each first hits the scene.

    The rays have z = 1 in the camera, so the distance along them is depth.
    """
    flat = uv.reshape(2, -1)
    shape = uv.shape[1:]
    blocks = [_cast_block(world, t, flat[:, begin : begin + BLOCK]) for begin in range(0, max(1, flat.shape[1]), BLOCK)]
    return RayHits(
        z=np.concatenate([block.z for block in blocks]).reshape(shape),
        body=np.concatenate([block.body for block in blocks]).reshape(shape),
        face=np.concatenate([block.face for block in blocks]).reshape(shape),
        local=np.concatenate([block.local for block in blocks], axis=-1).reshape(3, *shape),
    )


def _cast_block(world: World, t: int, uv: np.ndarray) -> RayHits:
    """Intersects the rays through the image points `uv` (2, N) with all walls and objects, keeping the nearest hit."""
    origin, direction = rays(world, t, uv)
    z, face = _intersect_walls(world, origin, direction)
    body_index = np.zeros(z.shape, np.int8)
    local = along(origin, direction, z)

    squared_lengths = (direction**2).sum(0)
    for index, body in enumerate(world.bodies, 1):
        # A body usually covers a small part of the image.
        candidates = _cull_rays(body, t, origin, direction, squared_lengths)
        if not len(candidates):
            continue
        start, heading = to_body(body, t, origin, direction.take(candidates, axis=1))
        distance, hit = intersect_body(body, start, heading)
        hit &= distance < z[candidates]

        hit_rays = candidates[hit]
        heading = heading[:, hit]
        distance = distance[hit]
        z[hit_rays] = distance
        body_index[hit_rays] = index
        local[:, hit_rays] = along(start, heading, distance)
        if body.round:
            face[hit_rays] = 0
        else:
            entering, _ = _intersect_slabs(start, heading, -body.half_m, body.half_m)
            face[hit_rays] = _face(entering.argmax(0), -heading)
    return RayHits(z=z, body=body_index, face=face, local=local)


def _intersect_walls(world: World, origin: np.ndarray, direction: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Intersects rays with the room from inside.

    Returns each ray's distance, and the index of the wall that it hits.
    """
    _, leaving = _intersect_slabs(origin, direction, world.low, world.high)
    z = leaving[0]
    face = (direction[0] > 0).astype(np.int8)
    for axis in (1, 2):
        nearer = leaving[axis] < z
        z = np.minimum(leaving[axis], z)
        face = np.where(nearer, 2 * axis + (direction[axis] > 0), face)
    return z, face


def _cull_rays(
    body: Body, t: int, origin: np.ndarray, direction: np.ndarray, squared_lengths: np.ndarray
) -> np.ndarray:
    """Returns the indices of the rays that hit an object's padded bounding sphere, and so may hit the object."""
    to_center = body.stage_from_body[t, :3, 3] - origin
    radius_squared = body.half_m.max() ** 2 if body.round else body.half_m @ body.half_m
    tangent_squared = to_center @ to_center - 1.01 * radius_squared
    if tangent_squared <= 0:  # the camera is inside the sphere
        return np.arange(len(squared_lengths))
    ahead = to_center.astype(direction.dtype) @ direction
    return np.flatnonzero((ahead > 0) & (ahead * ahead > direction.dtype.type(tangent_squared) * squared_lengths))


def rays(world: World, t: int, uv: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the world-space origin and directions of the rays through image points, with z = 1 in the camera."""
    fx, fy, cx, cy = world.intrinsics
    ray = np.stack(((uv[0] - cx) / fx, (uv[1] - cy) / fy, np.ones_like(uv[0])))
    return world.stage_from_cam[t, :3, 3], _rotate(world.stage_from_cam[t], ray)


def to_body(body: Body, t: int, origin: np.ndarray, direction: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Transforms the origins and directions of rays into a rigid body's coordinate system at frame `t`."""
    body_from_stage = body.body_from_stage[t]
    start = _rotate(body_from_stage, origin)
    start += body_from_stage[:3, 3].astype(origin.dtype).reshape((3,) + (1,) * (origin.ndim - 1))
    return start, _rotate(body_from_stage, direction)


def _rotate(pose: np.ndarray, vectors: np.ndarray) -> np.ndarray:
    return pose[:3, :3].astype(vectors.dtype).dot(vectors.reshape(3, -1)).reshape(vectors.shape)


def intersect_body(body: Body, start: np.ndarray, heading: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Intersects rays in an object's local frame with its box or ellipsoid. Returns entry distances and a hit mask."""
    if body.round:
        stretch = body.half_m[0] / body.half_m  # it makes a ball of the ellipsoid, and keeps distances along rays
        return _intersect_sphere(_scale(start, stretch), _scale(heading, stretch), body.half_m[0])
    entering, leaving = _intersect_slabs(start, heading, -body.half_m, body.half_m)
    enter = entering.max(0)
    return enter, (enter < leaving.min(0)) & (enter > 0)


def _scale(vectors: np.ndarray, factors: np.ndarray) -> np.ndarray:
    return vectors * factors.astype(vectors.dtype).reshape((3,) + (1,) * (vectors.ndim - 1))


def _intersect_sphere(start: np.ndarray, heading: np.ndarray, radius: float) -> tuple[np.ndarray, np.ndarray]:
    """Intersects rays with a sphere around the origin. Returns the entry distances, and a mask of the rays that hit."""
    start = start.reshape((3,) + (1,) * (heading.ndim - 1)) if start.ndim == 1 else start
    a = (heading**2).sum(0)
    b = (heading * start).sum(0)
    c = (start**2).sum(0) - radius**2
    discriminant = b * b - a * c
    enter = (-b - np.sqrt(np.maximum(discriminant, 0))) / a
    return enter, (discriminant > 0) & (enter > 0)


def _intersect_slabs(
    origin: np.ndarray, direction: np.ndarray, low: np.ndarray, high: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Runs the slab test of rays against an axis-aligned box. Returns the entry and exit distances for each axis."""
    safe = np.where(np.abs(direction) < 1e-12, 1e-12, direction)
    shape = (3,) + (1,) * (direction.ndim - 1)
    origin = origin.reshape(shape) if origin.ndim == 1 else origin
    to_low = (low.reshape(shape) - origin).astype(direction.dtype) / safe
    to_high = (high.reshape(shape) - origin).astype(direction.dtype) / safe
    return np.minimum(to_low, to_high), np.maximum(to_low, to_high)


def _face(axis: np.ndarray, outward: np.ndarray) -> np.ndarray:
    """Returns the index of a box's face, from 0 to 5: twice the axis, plus 1 on the positive side."""
    return 2 * axis + (np.take_along_axis(outward, axis[None], 0)[0] > 0)


def along(origin: np.ndarray, direction: np.ndarray, distance: np.ndarray) -> np.ndarray:
    return origin.astype(direction.dtype).reshape((3,) + (1,) * distance.ndim) + distance * direction


def project(world: World, hits: RayHits, t: int) -> tuple[np.ndarray, np.ndarray]:
    """Projects the hit points, moved with their bodies, into frame `t`. Returns pixel coordinates (2 H W) and depth."""
    cam_from_stage = np.linalg.inv(world.stage_from_cam[t])
    x, y, z = transform(cam_from_stage @ world.stage_from_body[:, t], hits)
    fx, fy, cx, cy = world.intrinsics
    return np.stack((fx * x / z + cx, fy * y / z + cy)), z


def transform(target_from_body: np.ndarray, hits: RayHits) -> np.ndarray:
    """Transforms each ray's hit point from its object's local frame to a target frame, given one matrix per object."""
    local = hits.local.reshape(3, -1)
    room = target_from_body[0]
    points = room[:3, :3] @ local + room[:3, 3:]  # applied to all points, because most lie on the walls
    for body, ray_indices in hits.by_body.items():
        pose = target_from_body[body]
        points[:, ray_indices] = pose[:3, :3] @ local.take(ray_indices, axis=1) + pose[:3, 3:]
    return points.reshape(hits.local.shape)


def _scene_flow(world: World, hits: RayHits, a: int, b: int) -> np.ndarray:
    """Computes the 3-D motion (H, W, 3) of frame `a`'s points until frame `b`, in the first camera's axes."""
    bodies = world.stage_from_body
    moved = transform(bodies[:, b] - bodies[:, a], hits)  # exactly 0 on static objects
    world_from_stage = world.stage_from_cam[0, :3, :3].T
    return np.moveaxis(np.tensordot(world_from_stage, moved, 1), 0, -1).astype(np.float32)


def _flow(world: World, hits: list[RayHits], pairs: list[tuple[int, int]], stride: int, dataset: str) -> Flow:
    empty = (0, *hits[0].z.shape, 2)
    forward = _stack([flow_to(world, hits[a], b)[0] for a, b in pairs], empty)
    backward = _stack([flow_to(world, hits[b], a)[0] for a, b in pairs], empty)
    return Flow(forward=forward, backward=backward, stride=stride, source=dataset)


def flow_to(world: World, hits: RayHits, t: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns the optical flow (H, W, 2) of the ray-cast points to frame `t`, and their depth in that frame."""
    uv, z = project(world, hits, t)
    return np.moveaxis(uv - centers(*z.shape), 0, -1).astype(np.float32), z


def _stack(arrays: list[np.ndarray], empty: tuple[int, ...]) -> np.ndarray:
    return np.stack(arrays) if arrays else np.zeros(empty, np.float32)

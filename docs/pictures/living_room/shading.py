"""Colors the scene, with patterns on the floor and the walls, one light, and ambient occlusion."""

import cv2
import numpy as np

from worldreel.annotate.datasets.synthetic import raycast

from .scene import HEIGHT, WHITE, WIDTH, to_rgb

TO_LIGHT = np.array([-0.2, -0.7, -0.68])
FLOOR = 3
"""The floor's index among the faces of the room."""
OCCLUSION_M = 0.14
"""A surface darkens where another one is about this near."""
NOISE = np.random.default_rng(0).uniform(-1, 1, (256, 256)).astype(np.float32)


def render(world: raycast.World, t: int) -> np.ndarray:
    """Returns frame `t` in 8-bit RGB, with four rays for each pixel."""
    hits = raycast.cast(world, t, raycast.centers(HEIGHT, WIDTH, samples=2).astype(np.float32))
    points = raycast.transform(world.stage_from_body[:, t], hits)
    normals = _normals(world, t, hits)
    light = 0.79 + 0.28 * np.tensordot(TO_LIGHT, normals, 1)
    image = cv2.resize(_albedo(world, hits) * light[..., None], (WIDTH, HEIGHT), interpolation=cv2.INTER_AREA)
    probes = (points + OCCLUSION_M * normals)[:, ::2, ::2].astype(np.float32)
    openness = np.clip(_distance_to_scene(world, t, probes) / OCCLUSION_M, 0, 1)
    image *= 0.78 + 0.28 * cv2.GaussianBlur(openness, (3, 3), 0)[..., None]
    return (255 * image.clip(0, 1)).astype(np.uint8)


def _normals(world: raycast.World, t: int, hits: raycast.RayHits) -> np.ndarray:
    faces = hits.face.ravel()
    outward = np.eye(3)[:, faces // 2] * (2 * (faces % 2) - 1)
    normals = -outward  # the room is seen from inside
    for index, rays in hits.by_body.items():
        body = world.bodies[index - 1]
        local = hits.local.reshape(3, -1)[:, rays] / body.half_m[:, None] ** 2 if body.round else outward[:, rays]
        normals[:, rays] = body.stage_from_body[t, :3, :3] @ (local / np.linalg.norm(local, axis=0))
    return normals.reshape(hits.local.shape)


def _distance_to_scene(world: raycast.World, t: int, points: np.ndarray) -> np.ndarray:
    """Returns each point's distance to the nearest surface. For ellipsoids, it is an approximation."""
    nearest = np.minimum(points - world.low[:, None, None], world.high[:, None, None] - points).min(0)
    for body in world.bodies:
        pose = body.body_from_stage[t].astype(np.float32)
        half = body.half_m[:, None, None].astype(np.float32)
        local = np.tensordot(pose[:3, :3], points, 1) + pose[:3, 3, None, None]
        if body.round:
            radius = np.linalg.norm(local / half, axis=0)
            distance = radius * (radius - 1) / np.linalg.norm(local / half**2, axis=0)
        else:
            distance = np.linalg.norm(np.maximum(np.abs(local) - half, 0), axis=0)
        nearest = np.minimum(nearest, distance)
    return nearest


def _albedo(world: raycast.World, hits: raycast.RayHits) -> np.ndarray:
    """Returns the surfaces' own colors. All have a faint grain, as real ones do, which optical flow can follow."""
    x, y, z = hits.local
    colors = np.array([to_rgb("#efe6d4"), *(body.color for body in world.bodies)])[hits.body]
    room = hits.body == 0
    colors[room & ((x + z) % 0.3 < 0.15)] *= 0.96
    colors[room & (y > -0.12)] = to_rgb(WHITE)
    colors = np.where((room & (hits.face == FLOOR))[..., None], _floor(x, z), colors)
    return colors * (1 + 0.035 * _noise(24 * (x + 0.6 * z), 24 * (y + 0.8 * z)))[..., None]


def _floor(x: np.ndarray, z: np.ndarray) -> np.ndarray:
    """Returns the colors of wooden planks, and of a rug with a diamond pattern."""
    row = np.floor(x / 0.16)
    plank = np.floor(z / 0.9 + 0.37 * row)
    colors = (1 + 0.08 * _noise(row, plank) + 0.04 * _noise(60 * x, 4 * z))[..., None] * to_rgb("#d9b284")
    inside_rug_m = np.minimum(1.5 - np.abs(x), 0.95 - np.abs(z - 3.05))
    diamonds = np.abs(x % 0.4 - 0.2) + np.abs(z % 0.4 - 0.2) < 0.12
    colors[inside_rug_m > 0] = to_rgb("#9db9c4")
    colors[(inside_rug_m > 0.1) & ~diamonds] = to_rgb("#eeeadf")
    return colors


def _noise(u: np.ndarray, v: np.ndarray) -> np.ndarray:
    return cv2.remap(NOISE, u.astype(np.float32), v.astype(np.float32), cv2.INTER_LINEAR, borderMode=cv2.BORDER_WRAP)

"""Rooms from a path tracer, with bricks, hard shadows and a waving cloth: a renderer that no annotator was trained on.

It needs `pip install mitsuba`. Up is z.
"""

from typing import NamedTuple

import cv2
import numpy as np

from annotate.datasets.synthetic import simulated

FRAMES, HEIGHT, WIDTH, FOCAL = 25, 240, 320, 300.0
KNOTS, CLOTH = 24, 4


class Frames(NamedTuple):
    rgb: np.ndarray
    instances: np.ndarray
    """The instance ID at each pixel; the cloth has `CLOTH`."""
    world_from_cam: np.ndarray
    z: np.ndarray
    steps: np.ndarray
    """Scene flow of what is rigid, in the world."""


def room(seed: int) -> Frames:
    """Depending on the seed, the camera moves sideways, orbits or stands still."""
    import mitsuba as mi

    mi.set_variant("scalar_rgb")
    frames = []
    for t in np.arange(FRAMES) - FRAMES // 2:
        angle, side = 0.012 * t * (seed % 3 == 1), 0.03 * t * (seed % 3 == 0)
        eye, aim = np.array((4.2 * np.sin(angle) + side, -4.2 * np.cos(angle), 1.7)), np.array((0.6 * side, 0, 0.7))
        still, dynamic = _shapes(mi, np.random.default_rng(seed), float(t))
        sensor = {
            "type": "perspective",
            "fov": 2 * np.degrees(np.arctan(WIDTH / 2 / FOCAL)),
            "to_world": mi.ScalarTransform4f().look_at(eye.tolist(), aim.tolist(), [0, 0, 1]),
            "film": {"type": "hdrfilm", "width": WIDTH, "height": HEIGHT, "rfilter": {"type": "box"}},
            "sampler": {"type": "stratified", "jitter": False},
        }
        lamp = {"type": "directional", "direction": [np.cos(seed), 0.6, -1.3], "irradiance": 2.2}
        named = {f"shape{n}": shape for n, shape in enumerate(still + dynamic)}
        scene = mi.load_dict({"type": "scene", "sensor": sensor, "lamp": lamp, **named}, optimize=False)
        lit = {"type": "aov", "aovs": "a:albedo", "lit": {"type": "direct", "bsdf_samples": 0}}
        light = np.array(mi.render(scene, integrator=mi.load_dict(lit), spp=4))
        rgb = ((light[..., :3] + 0.3 * light[..., -3:]).clip(0, 1) ** (1 / 2.2) * 255).astype(np.uint8)
        where = mi.load_dict({"type": "aov", "aovs": "p:position,i:shape_index"})
        hit = np.array(mi.render(scene, integrator=where, spp=1))
        points, index, pose = hit[..., -4:-1], hit[..., -1].round().astype(int), simulated.look_at(eye, aim)
        numbers = [0, *(max(int(shape.id().removeprefix("shape")) + 1 - len(still), 0) for shape in scene.shapes())]
        instances, steps = np.array(numbers, np.int32)[index], np.zeros_like(points)
        later = _shapes(mi, np.random.default_rng(seed), t + 1.0)[1]
        for number, (now, then) in enumerate(zip(dynamic[:-1], later), 1):
            move = np.array((then["to_world"] @ now["to_world"].inverse()).matrix) - np.eye(4)
            steps[instances == number] = points[instances == number] @ move[:3, :3].T + move[:3, 3]
        frames.append((rgb, instances, pose, ((points - eye) @ pose[:3, 2] * (index > 0)).astype(np.float32), steps))
    return Frames(*map(np.stack, zip(*frames)))


def _shapes(mi, rng: np.random.Generator, t: float) -> tuple[list, list]:
    """The static shapes and the dynamic ones."""
    at = mi.ScalarTransform4f().translate

    def shape(kind, to_world, texture):
        return {"type": kind, "to_world": to_world, "bsdf": _paint(mi, texture)}

    def solid(place, angle):
        kind, size = str(rng.choice(["cube", "sphere"])), rng.uniform(0.22, 0.42)
        pose = at([place[0], place[1], size + abs(place[2])]).rotate([0, 0, 1], rng.uniform(0, 90) + angle)
        return shape(kind, pose.scale(size), _bricks(rng, 3) if rng.random() < 0.3 else _marble(rng, 64))

    wall = at([0, 3, 0]).rotate([1, 0, 0], 90).scale(7)
    still = [shape("rectangle", at([0, 0, 0]).scale(7), _bricks(rng, 28))]
    still += [shape("rectangle", wall, _bricks(rng, 20) if rng.random() < 0.5 else _marble(rng, 256))]
    still += [solid((x + rng.uniform(-0.4, 0.4), rng.uniform(1, 2.4), 0), 0) for x in (-2, 0, 2)]
    dynamic = []
    for y in (-1.0, -0.3, 0.4):
        x = rng.uniform(-1, 1) + rng.choice([-1, 1]) * rng.uniform(0.015, 0.06) * t
        up = rng.choice([0, 0.6]) * np.sin(0.13 * t + rng.uniform(0, 3))
        dynamic.append(solid((x, y + rng.normal(0, 0.01) * t, up), rng.normal(0, 2) * t))
    return still, [*dynamic, _cloth(mi, rng, t)]


def _cloth(mi, rng: np.random.Generator, t: float):
    v, u = np.mgrid[:KNOTS, :KNOTS].reshape(2, -1) / (KNOTS - 1)
    wave = (0.05 + 0.12 * v) * np.exp(1j * (6 * u + 3 * v - rng.uniform(0.15, 0.35) * t))
    corners = np.arange(KNOTS**2).reshape(KNOTS, KNOTS)[:-1, :-1].reshape(-1, 1)
    faces = corners + np.array((0, 1, KNOTS, 1, KNOTS + 1, KNOTS))
    options = mi.Properties()
    options["bsdf"] = mi.load_dict(_paint(mi, _bricks(rng, 6) if rng.random() < 0.5 else _marble(rng, 64)))
    mesh = mi.Mesh("cloth", KNOTS**2, faces.size // 3, props=options, has_vertex_texcoords=True)
    places = np.stack((rng.uniform(-1.6, 0.4) + 1.2 * u + 0.4 * wave.real, 0.9 + wave.imag, 2 - v), -1)
    parts = mi.traverse(mesh)
    parts["vertex_positions"], parts["faces"] = places.ravel().astype(np.float32), faces.ravel().astype(np.uint32)
    parts["vertex_texcoords"] = np.stack((u, v), -1).ravel().astype(np.float32)
    parts.update()
    return mesh


def _paint(mi, texture: np.ndarray) -> dict:
    colors = {"type": "bitmap", "bitmap": mi.Bitmap(texture.clip(0.02, 0.95).astype(np.float32))}
    return {"type": "twosided", "side": {"type": "diffuse", "reflectance": colors}}


def _marble(rng: np.random.Generator, side: int) -> np.ndarray:
    field = cv2.GaussianBlur(rng.normal(0, 1, (side, side)), (0, 0), 3)
    veins = np.sin(2 * field / field.std())[..., None] / 2 + 0.5
    return veins * rng.uniform(0.05, 0.9, 3) + (1 - veins) * rng.uniform(0.05, 0.6, 3)


def _bricks(rng: np.random.Generator, count: int) -> np.ndarray:
    v, u = np.mgrid[: 16 * count, : 16 * count]
    joint = (v % 8 == 0) | ((u + 8 * (v // 8)) % 16 == 0)
    return np.where(joint[..., None], rng.uniform(0.1, 0.8), rng.uniform(0.1, 0.7, 3)) * rng.normal(
        1, 0.05, (*v.shape, 1)
    )

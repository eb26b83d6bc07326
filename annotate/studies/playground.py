"""Random worlds in which only motion tells what moves: still things have the same shapes, sizes, places and paint as movers.

Nothing is simulated, which would take longer than drawing: every joint follows a curve. MuJoCo draws; its z is up.
"""

from dataclasses import dataclass
from typing import Any

import cv2
import numpy as np
from jaxtyping import Float32, Float64, UInt8
from numpy.random import Generator
from scipy.spatial.transform import Rotation

from annotate.datasets import poses, simulated
from shared.clip import Cameras

FRAMES, HEIGHT, WIDTH = 13, 192, 256
SAMPLES = 2
"""Of a pixel, each way."""
PAINTS, TEXELS = 10, 128
TIME = np.arange(FRAMES)[:, None] - FRAMES // 2
"""Frames from the middle one."""
KNOTS = 9
"""Along each side of a cloth."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Film:
    rgb: UInt8[np.ndarray, "T H W 3"]
    cameras: Cameras
    moves: dict[int, Float32[np.ndarray, "H W"]]
    """Share of each pixel that moves, in the frames that were asked for."""


@dataclass(frozen=True, kw_only=True, eq=False)
class _Thing:
    text: str
    """MJCF of one body."""
    joints: Float64[np.ndarray, "T Q"]


def film(rng: Generator, labeled: list[int]) -> Film:
    """A new world, and what moves in some of its frames."""
    mujoco = simulated.import_mujoco()
    pace, focal = _between(rng, 0.5, 4), WIDTH * _between(rng, 0.65, 1.6)
    path, count = _camera_path(rng, pace), int(_between(rng, 4, 18))
    moves = rng.random(count) < rng.choice([0, 0.3, 0.5, 0.8], p=[0.05, 0.3, 0.35, 0.3])
    things = [_thing(rng, number, pace * one, path[:, :3, 3]) for number, one in enumerate(moves)]
    patterned = rng.choice([0.1, 0.5, 0.9])
    paints = {f"{number}.png": simulated.png(_paint(rng, patterned)) for number in range(PAINTS)}
    model = mujoco.MjModel.from_xml_string(_stage(rng, things, focal), assets=paints)
    movers = [model.body(f"thing{number}").id for number in np.flatnonzero(moves)]
    data, rgb, masks = mujoco.MjData(model), [], {}
    with mujoco.Renderer(model, SAMPLES * HEIGHT, SAMPLES * WIDTH) as renderer:
        for t, pose in enumerate(path @ poses.BLENDER_FROM_OPENCV):
            data.qpos[:] = np.concatenate([thing.joints[t] for thing in things])
            data.mocap_pos[0] = pose[:3, 3]
            data.mocap_quat[0] = Rotation.from_matrix(pose[:3, :3]).as_quat(scalar_first=True)
            for place in (mujoco.mj_kinematics, mujoco.mj_comPos, mujoco.mj_camlight, mujoco.mj_flex):
                place(model, data)
            renderer.update_scene(data, camera="eye")
            rgb.append(_shrunk(renderer.render()))
            if t in labeled:
                masks[t] = _shrunk(np.isin(_bodies(mujoco, renderer), movers).astype(np.float32))
    intrinsics = np.tile((focal, focal, WIDTH / 2, HEIGHT / 2), (FRAMES, 1))
    cameras = Cameras(world_from_cam=poses.inverse(path[0]) @ path, intrinsics=intrinsics, metric=True, source="truth")
    return Film(rgb=np.stack(rgb), cameras=cameras, moves=masks)


def _bodies(mujoco: Any, renderer: Any) -> np.ndarray:
    """The body of the thing that each sample shows; 0: the stage."""
    renderer.enable_segmentation_rendering()
    ids, kinds = np.moveaxis(renderer.render(), -1, 0)
    renderer.disable_segmentation_rendering()
    model, bodies = renderer.model, np.zeros_like(ids)
    rigid, soft = kinds == int(mujoco.mjtObj.mjOBJ_GEOM), kinds == int(mujoco.mjtObj.mjOBJ_FLEX)
    bodies[rigid] = model.geom_bodyid[ids[rigid]]
    bodies[soft] = model.flex_vertbodyid[model.flex_vertadr[ids[soft]]]
    return model.body_rootid[bodies]


def _shrunk(picture: np.ndarray) -> np.ndarray:
    return cv2.resize(picture, (WIDTH, HEIGHT), interpolation=cv2.INTER_AREA)


def _between(rng: Generator, low: float | int, high: float | int) -> float:
    """Every factor is as likely as every other."""
    return low * (high / low) ** rng.random()


def _words(*values: float | int) -> str:
    return " ".join(f"{value:.4f}" for value in values)


def _waves(rng: Generator, count: int, rate: float) -> Float64[np.ndarray, "T C"]:
    return np.sin(rate * rng.uniform(0.5, 1.5, count) * TIME + rng.uniform(0, 2 * np.pi, count))


def _camera_path(rng: Generator, pace: float) -> Float64[np.ndarray, "T 4 4"]:
    """It stands, pans, travels or circles, steady or by hand, and looks along y."""
    travels, pans, circles, shakes = rng.random(4) < (0.75, 0.35, 0.5, 0.35)
    way = rng.normal(0, (1, 0.7, 0.15))
    way = travels * TIME * way / np.linalg.norm(way) * pace * _between(rng, 0.003, 0.04)
    place = np.array((0, -rng.uniform(3, 4.5), rng.uniform(0.7, 2.5))) + way
    place += travels * shakes * 0.03 * _waves(rng, 3, 0.3 * pace)
    aim = np.array((0, 0, rng.uniform(0.4, 1.1))) + (not circles) * way + shakes * 0.04 * _waves(rng, 3, 0.3 * pace)
    aim += pans * TIME * pace * rng.normal(0, (0.015, 0, 0.004))
    return np.stack([simulated.look_at(*both) for both in zip(place, aim)])


def _thing(rng: Generator, number: int, pace: float, eye: Float64[np.ndarray, "T 3"]) -> _Thing:
    """At a pace of 0 it stands still."""
    make = (_solid, _figure, _cloth)[rng.choice(3, p=[0.68, 0.2, 0.12])]
    size = _between(rng, 0.11, 0.45) * (2 if rng.random() < 0.12 or make is _cloth else 1)
    inner, flies = make(rng, number, size, pace), rng.random() < 0.45
    if make is _cloth and rng.random() < 0.7:
        pace = 0  # it waves where it hangs
    way = rng.normal(0, (1, 0.8, 0.8 * flies))
    way = pace * _between(rng, 0.006, 0.09) * (TIME * way / np.linalg.norm(way))
    way += pace * rng.choice([0, 0.001]) * TIME**2 * rng.normal(0, (1, 1, 2 * flies))
    if pace and np.ptp(eye, axis=0).max() > 0.15 and rng.random() < 0.12:
        way, pace = eye - eye[FRAMES // 2], pace * rng.integers(2)  # the camera follows it
    place = np.array((rng.uniform(-1.8, 1.8), rng.uniform(-1.4, 2.2), flies * rng.uniform(0, 1.5))) + way
    place[:, 2] = np.abs(place[:, 2]) + size
    axes = np.array((1, 1, 1) if flies and make is not _cloth else (0, 0, 1))
    spin = pace * rng.choice([0, 0.02, 0.08]) * rng.normal(0, np.maximum(axes, rng.random() < 0.3))
    turn = Rotation.from_rotvec(TIME * spin) * Rotation.from_rotvec(rng.normal(0, 0.8 * axes))
    return _Thing(
        text=f'<body name="thing{number}"><freejoint/>{inner.text}</body>',
        joints=np.hstack((place, turn.as_quat(scalar_first=True), inner.joints)),
    )


def _material(rng: Generator) -> str:
    return f'material="{rng.choice(["2d", "cube"], p=[0.35, 0.65])}{rng.integers(PAINTS)}"'


def _solid(rng: Generator, number: int, size: float, pace: float) -> _Thing:
    """One shape, or a few that are grown together."""
    text = ""
    for part in range(rng.choice([1, 1, 1, 3])):
        kind = rng.choice(["box", "box", "sphere", "capsule", "ellipsoid", "cylinder"])
        sides = _words(*size * rng.uniform((0.5, 0.5, 1), (1.3, 1.3, 1)))
        place = _words(*rng.normal(0, 0.5 * size * bool(part), 3))
        text += f'<geom type="{kind}" size="{sides}" pos="{place}" {_material(rng)}/>'
    return _Thing(text=text, joints=np.zeros((FRAMES, 0)))


def _figure(rng: Generator, number: int, size: float, pace: float) -> _Thing:
    """A trunk with limbs of two links that swing."""
    limbs = int(rng.integers(1, 5))
    text = f'<geom type="capsule" size="{_words(0.45 * size, 0.6 * size)}" pos="0 0 {1.5 * size}" {_material(rng)}/>'
    for limb in range(limbs):
        link = (
            f'<joint axis="{_words(*rng.normal(0, 1, 2))} 0"/><geom type="capsule" fromto="0 0 0 0 0 {-size}" '
            f'size="{size * rng.uniform(0.1, 0.3)}" {_material(rng)}/>'
        )
        place = _words((-1) ** limb * 0.35 * size, 0, size * (1 + limb // 2))
        text += f'<body pos="{place}">{link}<body pos="0 0 {-size}">{link}</body></body>'
    return _Thing(text=text, joints=0.6 * _waves(rng, 2 * limbs, 0.12 * pace))


def _cloth(rng: Generator, number: int, size: float, pace: float) -> _Thing:
    """Waves run through it."""
    knots = np.mgrid[:KNOTS, :KNOTS].reshape(2, -1).T / KNOTS
    phase = knots @ rng.normal(0, 4, (2, 3)) + rng.uniform(0, 6, 3) + pace * _between(rng, 0.08, 0.3) * TIME[..., None]
    away = (
        size * _between(rng, 0.06, 0.3) * np.sin(phase) * rng.uniform((0, 1, 0), (0.6, 1, 0.4)) * (0.4 + knots[:, :1])
    )
    text = (
        f'<geom size=".001"/><flexcomp name="cloth{number}" type="grid" dim="2" count="{KNOTS} {KNOTS} 1" radius=".004" '
        f'spacing="{_words(*size / KNOTS * rng.uniform(1.6, 3, 3))}" euler="{rng.uniform(60, 110)} 0 0" '
        f'material="2d{rng.integers(PAINTS)}"><pin id="0"/><edge equality="true"/></flexcomp>'
    )
    return _Thing(text=text, joints=away[:, 1:].reshape(FRAMES, -1))


def _paint(rng: Generator, patterned: float) -> Float64[np.ndarray, "S S 3"]:
    """Plain or clouded, or, as often as `patterned` says, spots, bricks, checks or stripes."""
    clouds, slope = np.zeros((TEXELS, TEXELS, 3)), rng.uniform(0, 0.9)
    for cells in (4, 8, 16, 32, 64):
        coarse = rng.normal(0, 1, (cells, cells, 1)) + rng.normal(0, 0.45, (cells, cells, 3))
        clouds += cv2.resize(coarse, (TEXELS, TEXELS), interpolation=cv2.INTER_CUBIC) / cells**slope
    clouds /= clouds.std()
    colors = rng.uniform(45, 215, (2, 1)) + rng.normal(0, _between(rng, 8, 55), (2, 3))
    if rng.random() > patterned:
        return colors[0] + clouds * rng.choice([0, 4, 12, 25, 40, 50])
    v, u = np.mgrid[:TEXELS, :TEXELS] / TEXELS * rng.integers(1, 6)
    joint = rng.uniform(0.04, 0.14)
    patterns = (
        np.minimum((u + np.floor(2 * v) / 2) % 1, v % 0.5) < joint,
        np.minimum(u % 1, v % 1) < joint,
        (np.floor(2 * u) + np.floor(2 * v)) % 2 > 0,
        (u, v)[rng.integers(2)] % 1 < 0.5,
        clouds[..., 0] > 0.4,
    )
    return np.where(patterns[rng.integers(len(patterns))][..., None], *colors) + clouds * _between(rng, 1, 14)


def _stage(rng: Generator, things: list[_Thing], focal: float) -> str:
    """MJCF of a floor with some walls under a lamp that casts shadows, with the things and the camera."""
    assets = "".join(
        f'<texture name="{kind}{n}" type="{kind}" file="{n}.png"/><material name="{kind}{n}" texture="{kind}{n}" '
        f'texrepeat="{_words(*[_between(rng, 0.6, 2.5)] * 2)}" texuniform="{str(kind == "2d").lower()}" '
        f'specular="{rng.uniform(0, 0.6)}"/>'
        for n in range(PAINTS)
        for kind in ("2d", "cube")
    )
    assets += f'<texture type="skybox" builtin="gradient" rgb1="{_words(*rng.uniform(0.3, 1, 3))}" width="32"/>'
    walls, turn = "", rng.uniform(-0.8, 0.8)
    for angle in turn + np.pi / 2 * np.flatnonzero(rng.random(3) < 0.85):
        out = np.array((np.cos(angle), np.sin(angle), 0))
        place = f'pos="{_words(*out * _between(rng, 3.8, 9))}" xyaxes="{_words(out[1], -out[0], 0, 0, 0, 1)}"'
        walls += f'<geom type="plane" size="14 9 1" {place} material="2d{rng.integers(PAINTS)}"/>'
    lamp, bright = rng.uniform((-5, -5, 4), (5, 2, 7)), rng.uniform(0.2, 0.9)
    return (
        f'<mujoco><option><flag contact="disable"/></option><statistic extent="1"/><visual>'
        '<quality offsamples="0" shadowsize="1024" numslices="16" numstacks="10" numquads="1"/><map znear=".2" zfar="60"/>'
        f'<headlight ambient="{_words(*0.75 - 0.55 * bright + rng.normal(0, 0.02, 3))}" diffuse=".15 .15 .15"/></visual>'
        f'<asset>{assets}</asset><worldbody><geom type="plane" size="14 14 1" material="2d0"/>{walls}'
        f'<light pos="{_words(*lamp)}" dir="{_words(*-lamp)}" diffuse="{_words(*bright * rng.uniform(0.9, 1.1, 3))}" '
        f'cutoff="70" exponent="1" castshadow="{str(rng.random() < 0.8).lower()}"/>{"".join(one.text for one in things)}'
        f'<body mocap="true"><camera name="eye" fovy="{2 * np.degrees(np.arctan(HEIGHT / 2 / focal))}"/></body>'
        "</worldbody></mujoco>"
    )

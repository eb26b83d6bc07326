"""Renders random scenes in which only motion reveals what is dynamic.

Static and dynamic objects have the same shapes, sizes, positions and textures. There is no physics, which would take
longer than rendering: every joint follows a curve. MuJoCo renders the scenes, with z pointing up.
"""

from dataclasses import dataclass
from typing import Any

import cv2
import numpy as np
from jaxtyping import Float32, Float64, UInt8
from numpy.random import Generator
from scipy.spatial.transform import Rotation

from worldreel.annotate.datasets.synthetic import simulated
from worldreel.shared.clip import Cameras
from worldreel.shared.geometry import poses

FRAMES, HEIGHT, WIDTH = 13, 192, 256
SUPERSAMPLING = 2
"""Rendered samples per pixel along each axis, against aliasing."""
TEXTURES = 10
TEXELS = 128
TIME = np.arange(FRAMES)[:, None] - FRAMES // 2
"""Frame offsets from the middle frame."""
KNOTS = 9
"""The number of vertices along each side of a cloth."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Film:
    rgb: UInt8[np.ndarray, "T H W 3"]
    cameras: Cameras
    moves: dict[int, Float32[np.ndarray, "H W"]]
    """The dynamic fraction of each pixel, for the labeled frames."""


@dataclass(frozen=True, kw_only=True, eq=False)
class _Object:
    text: str
    """MJCF of one body."""
    joints: Float64[np.ndarray, "T Q"]


def film(rng: Generator, labeled: list[int]) -> Film:
    """Renders a new scene, with dynamic masks for the `labeled` frames."""
    mujoco = simulated.import_mujoco()
    speed = _log_uniform(rng, 0.5, 4)
    focal = WIDTH * _log_uniform(rng, 0.65, 1.6)
    path = _camera_path(rng, speed)
    num_objects = int(_log_uniform(rng, 4, 18))
    moves = rng.random(num_objects) < rng.choice([0, 0.3, 0.5, 0.8], p=[0.05, 0.3, 0.35, 0.3])
    objects = [_object(rng, number, speed * is_dynamic, path[:, :3, 3]) for number, is_dynamic in enumerate(moves)]
    patterned = rng.choice([0.1, 0.5, 0.9])
    textures = {f"{number}.png": simulated.png(_texture(rng, patterned)) for number in range(TEXTURES)}
    model = mujoco.MjModel.from_xml_string(_stage(rng, objects, focal), assets=textures)
    dynamic_ids = [model.body(f"object{number}").id for number in np.flatnonzero(moves)]

    data = mujoco.MjData(model)
    rgb = []
    masks = {}
    with mujoco.Renderer(model, SUPERSAMPLING * HEIGHT, SUPERSAMPLING * WIDTH) as renderer:
        for t, pose in enumerate(path @ poses.BLENDER_FROM_OPENCV):
            data.qpos[:] = np.concatenate([obj.joints[t] for obj in objects])
            data.mocap_pos[0] = pose[:3, 3]
            data.mocap_quat[0] = Rotation.from_matrix(pose[:3, :3]).as_quat(scalar_first=True)
            for update in (mujoco.mj_kinematics, mujoco.mj_comPos, mujoco.mj_camlight, mujoco.mj_flex):
                update(model, data)
            renderer.update_scene(data, camera="eye")
            rgb.append(_downsample(renderer.render()))
            if t in labeled:
                masks[t] = _downsample(np.isin(_bodies(mujoco, renderer), dynamic_ids).astype(np.float32))

    intrinsics = np.tile((focal, focal, WIDTH / 2, HEIGHT / 2), (FRAMES, 1))
    cameras = Cameras(world_from_cam=poses.inverse(path[0]) @ path, intrinsics=intrinsics, metric=True, source="truth")
    return Film(rgb=np.stack(rgb), cameras=cameras, moves=masks)


def _bodies(mujoco: Any, renderer: Any) -> np.ndarray:
    """Renders a map with the ID of the MuJoCo root body at each pixel. The background is 0."""
    renderer.enable_segmentation_rendering()
    ids, kinds = np.moveaxis(renderer.render(), -1, 0)
    renderer.disable_segmentation_rendering()
    model = renderer.model
    bodies = np.zeros_like(ids)
    rigid = kinds == int(mujoco.mjtObj.mjOBJ_GEOM)
    soft = kinds == int(mujoco.mjtObj.mjOBJ_FLEX)
    bodies[rigid] = model.geom_bodyid[ids[rigid]]
    bodies[soft] = model.flex_vertbodyid[model.flex_vertadr[ids[soft]]]
    return model.body_rootid[bodies]


def _downsample(image: np.ndarray) -> np.ndarray:
    return cv2.resize(image, (WIDTH, HEIGHT), interpolation=cv2.INTER_AREA)


def _log_uniform(rng: Generator, low: float | int, high: float | int) -> float:
    return low * (high / low) ** rng.random()


def _format(*values: float | int) -> str:
    return " ".join(f"{value:.4f}" for value in values)


def _waves(rng: Generator, count: int, rate: float) -> Float64[np.ndarray, "T C"]:
    return np.sin(rate * rng.uniform(0.5, 1.5, count) * TIME + rng.uniform(0, 2 * np.pi, count))


def _camera_path(rng: Generator, speed: float) -> Float64[np.ndarray, "T 4 4"]:
    """Samples a camera that looks along y and may translate, pan, orbit or shake."""
    travels, pans, circles, shakes = rng.random(4) < (0.75, 0.35, 0.5, 0.35)
    offset = rng.normal(0, (1, 0.7, 0.15))
    offset = travels * TIME * offset / np.linalg.norm(offset) * speed * _log_uniform(rng, 0.003, 0.04)
    position = np.array((0, -rng.uniform(3, 4.5), rng.uniform(0.7, 2.5))) + offset
    position += travels * shakes * 0.03 * _waves(rng, 3, 0.3 * speed)
    aim = np.array((0, 0, rng.uniform(0.4, 1.1))) + (not circles) * offset + shakes * 0.04 * _waves(rng, 3, 0.3 * speed)
    aim += pans * TIME * speed * rng.normal(0, (0.015, 0, 0.004))
    return np.stack([simulated.look_at(*both) for both in zip(position, aim)])


def _object(rng: Generator, number: int, speed: float, eye: Float64[np.ndarray, "T 3"]) -> _Object:
    """Samples a solid, a figure or a cloth, with its trajectory. At a speed of 0 it is static.

    `eye` holds the camera positions, because some objects move along with the camera.
    """
    make = (_solid, _figure, _cloth)[rng.choice(3, p=[0.68, 0.2, 0.12])]
    size = _log_uniform(rng, 0.11, 0.45) * (2 if rng.random() < 0.12 or make is _cloth else 1)
    inner = make(rng, number, size, speed)
    flies = rng.random() < 0.45
    if make is _cloth and rng.random() < 0.7:
        speed = 0  # it waves where it hangs

    offset = rng.normal(0, (1, 0.8, 0.8 * flies))
    offset = speed * _log_uniform(rng, 0.006, 0.09) * (TIME * offset / np.linalg.norm(offset))
    offset += speed * rng.choice([0, 0.001]) * TIME**2 * rng.normal(0, (1, 1, 2 * flies))
    if speed and np.ptp(eye, axis=0).max() > 0.15 and rng.random() < 0.12:
        # the camera follows it
        offset = eye - eye[FRAMES // 2]
        speed = speed * rng.integers(2)
    position = np.array((rng.uniform(-1.8, 1.8), rng.uniform(-1.4, 2.2), flies * rng.uniform(0, 1.5))) + offset
    position[:, 2] = np.abs(position[:, 2]) + size

    axes = np.array((1, 1, 1) if flies and make is not _cloth else (0, 0, 1))
    spin = speed * rng.choice([0, 0.02, 0.08]) * rng.normal(0, np.maximum(axes, rng.random() < 0.3))
    rotation = Rotation.from_rotvec(TIME * spin) * Rotation.from_rotvec(rng.normal(0, 0.8 * axes))
    return _Object(
        text=f'<body name="object{number}"><freejoint/>{inner.text}</body>',
        joints=np.hstack((position, rotation.as_quat(scalar_first=True), inner.joints)),
    )


def _material(rng: Generator) -> str:
    return f'material="{rng.choice(["2d", "cube"], p=[0.35, 0.65])}{rng.integers(TEXTURES)}"'


def _solid(rng: Generator, number: int, size: float, speed: float) -> _Object:
    """Samples a rigid MuJoCo object that consists of one or three primitive shapes."""
    text = ""
    for part in range(rng.choice([1, 1, 1, 3])):
        kind = rng.choice(["box", "box", "sphere", "capsule", "ellipsoid", "cylinder"])
        sides = _format(*size * rng.uniform((0.5, 0.5, 1), (1.3, 1.3, 1)))
        position = _format(*rng.normal(0, 0.5 * size * bool(part), 3))
        text += f'<geom type="{kind}" size="{sides}" pos="{position}" {_material(rng)}/>'
    return _Object(text=text, joints=np.zeros((FRAMES, 0)))


def _figure(rng: Generator, number: int, size: float, speed: float) -> _Object:
    """Samples an articulated MuJoCo figure: a trunk with up to four swinging limbs of two links each."""
    limbs = int(rng.integers(1, 5))
    text = f'<geom type="capsule" size="{_format(0.45 * size, 0.6 * size)}" pos="0 0 {1.5 * size}" {_material(rng)}/>'
    for limb in range(limbs):
        link = (
            f'<joint axis="{_format(*rng.normal(0, 1, 2))} 0"/><geom type="capsule" fromto="0 0 0 0 0 {-size}" '
            f'size="{size * rng.uniform(0.1, 0.3)}" {_material(rng)}/>'
        )
        position = _format((-1) ** limb * 0.35 * size, 0, size * (1 + limb // 2))
        text += f'<body pos="{position}">{link}<body pos="0 0 {-size}">{link}</body></body>'
    return _Object(text=text, joints=0.6 * _waves(rng, 2 * limbs, 0.12 * speed))


def _cloth(rng: Generator, number: int, size: float, speed: float) -> _Object:
    """Samples a cloth with traveling waves."""
    knots = np.mgrid[:KNOTS, :KNOTS].reshape(2, -1).T / KNOTS
    phase = (
        knots @ rng.normal(0, 4, (2, 3)) + rng.uniform(0, 6, 3) + speed * _log_uniform(rng, 0.08, 0.3) * TIME[..., None]
    )
    displacements = (
        size
        * _log_uniform(rng, 0.06, 0.3)
        * np.sin(phase)
        * rng.uniform((0, 1, 0), (0.6, 1, 0.4))
        * (0.4 + knots[:, :1])
    )
    text = (
        f'<geom size=".001"/><flexcomp name="cloth{number}" type="grid" '
        f'dim="2" count="{KNOTS} {KNOTS} 1" radius=".004" '
        f'spacing="{_format(*size / KNOTS * rng.uniform(1.6, 3, 3))}" euler="{rng.uniform(60, 110)} 0 0" '
        f'material="2d{rng.integers(TEXTURES)}"><pin id="0"/><edge equality="true"/></flexcomp>'
    )
    return _Object(text=text, joints=displacements[:, 1:].reshape(FRAMES, -1))


def _texture(rng: Generator, patterned: float) -> Float64[np.ndarray, "S S 3"]:
    """Samples a texture: spots, bricks, checks or stripes with probability `patterned`, otherwise plain or noise."""
    clouds = np.zeros((TEXELS, TEXELS, 3))
    falloff = rng.uniform(0, 0.9)
    for cells in (4, 8, 16, 32, 64):
        coarse = rng.normal(0, 1, (cells, cells, 1)) + rng.normal(0, 0.45, (cells, cells, 3))
        clouds += cv2.resize(coarse, (TEXELS, TEXELS), interpolation=cv2.INTER_CUBIC) / cells**falloff
    clouds /= clouds.std()
    colors = rng.uniform(45, 215, (2, 1)) + rng.normal(0, _log_uniform(rng, 8, 55), (2, 3))
    if rng.random() > patterned:
        return colors[0] + clouds * rng.choice([0, 4, 12, 25, 40, 50])

    v, u = np.mgrid[:TEXELS, :TEXELS] / TEXELS * rng.integers(1, 6)
    line_width = rng.uniform(0.04, 0.14)
    patterns = (
        np.minimum((u + np.floor(2 * v) / 2) % 1, v % 0.5) < line_width,
        np.minimum(u % 1, v % 1) < line_width,
        (np.floor(2 * u) + np.floor(2 * v)) % 2 > 0,
        (u, v)[rng.integers(2)] % 1 < 0.5,
        clouds[..., 0] > 0.4,
    )
    return np.where(patterns[rng.integers(len(patterns))][..., None], *colors) + clouds * _log_uniform(rng, 1, 14)


def _stage(rng: Generator, objects: list[_Object], focal: float) -> str:
    """Returns the MJCF of a floor, some walls, a lamp that casts shadows, the objects and the camera."""
    assets = "".join(
        f'<texture name="{kind}{n}" type="{kind}" file="{n}.png"/><material name="{kind}{n}" texture="{kind}{n}" '
        f'texrepeat="{_format(*[_log_uniform(rng, 0.6, 2.5)] * 2)}" texuniform="{str(kind == "2d").lower()}" '
        f'specular="{rng.uniform(0, 0.6)}"/>'
        for n in range(TEXTURES)
        for kind in ("2d", "cube")
    )
    assets += f'<texture type="skybox" builtin="gradient" rgb1="{_format(*rng.uniform(0.3, 1, 3))}" width="32"/>'

    walls = ""
    azimuth = rng.uniform(-0.8, 0.8)
    for angle in azimuth + np.pi / 2 * np.flatnonzero(rng.random(3) < 0.85):
        out = np.array((np.cos(angle), np.sin(angle), 0))
        placement = f'pos="{_format(*out * _log_uniform(rng, 3.8, 9))}" xyaxes="{_format(out[1], -out[0], 0, 0, 0, 1)}"'
        walls += f'<geom type="plane" size="14 9 1" {placement} material="2d{rng.integers(TEXTURES)}"/>'

    lamp = rng.uniform((-5, -5, 4), (5, 2, 7))
    brightness = rng.uniform(0.2, 0.9)
    return (
        f'<mujoco><option><flag contact="disable"/></option><statistic extent="1"/><visual>'
        '<quality offsamples="0" shadowsize="1024" numslices="16" numstacks="10" '
        'numquads="1"/><map znear=".2" zfar="60"/>'
        f'<headlight ambient="{_format(*0.75 - 0.55 * brightness + rng.normal(0, 0.02, 3))}" '
        'diffuse=".15 .15 .15"/></visual>'
        f'<asset>{assets}</asset><worldbody><geom type="plane" size="14 14 1" material="2d0"/>{walls}'
        f'<light pos="{_format(*lamp)}" dir="{_format(*-lamp)}" '
        f'diffuse="{_format(*brightness * rng.uniform(0.9, 1.1, 3))}" '
        'cutoff="70" exponent="1" '
        f'castshadow="{str(rng.random() < 0.8).lower()}"/>{"".join(obj.text for obj in objects)}'
        f'<body mocap="true"><camera name="eye" fovy="{2 * np.degrees(np.arctan(HEIGHT / 2 / focal))}"/></body>'
        "</worldbody></mujoco>"
    )

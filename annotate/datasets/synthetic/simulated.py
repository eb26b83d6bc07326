"""Rooms in which objects fall, roll, swing and bend, simulated and rendered with MuJoCo, with exact labels.

`mujoco:100` is a hundred scenes, each generated from its number alone. MuJoCo renders depth and a body ID per pixel. On
a rigid body, the pose gives a pixel's point at any other time. On cloth and jelly, the point keeps its barycentric
coordinates in the triangle that the pixel's ray hits.
"""

import ctypes.util
import importlib.util
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32, Int64
from pydantic import Field as Option

from ....shared.errors import InputError
from ....shared.geometry import poses
from ..dataset import About, Choice, Facts, Field, Frame, Scene, scene_numbers

STEPS_PER_FRAME = (12, 48)
"""Steps of the simulation per frame. The second number is used if the first makes the simulation unstable."""
TEXELS = 256
FAR_M = 40.0
CAMERAS = ("lateral", "orbit", "dolly", "handheld", "static")
_PREFIX = "mujoco://"
_NO_SCREEN = "mujoco: cannot render without a display ({}): apt install libosmesa6, or libegl1"
_CACHED_FRAMES = 3
"""Rendered labels are kept for this many frames, because flow between neighbors needs them again."""
_ON_FACE, _NEAR_FACE = 1e-4, 0.3
"""Barycentric tolerances for a ray that misses a triangle: for rounding, and for edge pixels that OpenGL draws."""


@dataclass(frozen=True, kw_only=True, eq=False)
class _Surfaces:
    """The G-buffer of a MuJoCo frame: each pixel's depth, and the rigid shape or soft-body triangle that it shows."""

    z: Float32[np.ndarray, "H W"]
    """Depth; 0 for the far background."""
    geoms: Int64[np.ndarray, "H W"]
    """Index of the rigid shape, or -1."""
    soft: Int64[np.ndarray, "H W"]
    """Index of the deformable object, or -1."""
    faces: Int64[np.ndarray, "H W"]
    """Index of the triangle among those of all deformable objects, or -1."""
    weights: Float32[np.ndarray, "H W 3"]
    """Barycentric coordinates of the point where the pixel's ray hits the triangle."""


class Mujoco(Choice):
    """Generates simulated scenes with exact labels."""

    kind: Literal["mujoco"] = "mujoco"
    licence: ClassVar[str] = "CC0-1.0"
    about: ClassVar[About] = About(
        title="MuJoCo",
        where="pip install mujoco; without EGL, also apt install libosmesa6",
        size="as you choose: mujoco:100 generates scenes 0 to 99, mujoco:100-199 the next hundred",
        layout="mujoco:COUNT or mujoco:FIRST-LAST",
        brings=(
            "metric depth, cameras, flow, exact scene flow (rigid, articulated and deformable), instances, motion masks"
        ),
    )
    height: Annotated[int, Option(ge=32)] = 240
    """Height of the rendered frames in pixels."""
    width: Annotated[int, Option(ge=32)] = 368
    """Width of the rendered frames in pixels."""
    frames: Annotated[int, Option(ge=2)] = 150
    """Number of frames per scene."""
    fps: Annotated[float, Option(gt=0)] = 24.0
    """Frame rate of the rendering."""
    supersampling: Annotated[int, Option(ge=1, le=4)] = 2
    """Samples per pixel along each axis, for antialiasing. Labels are taken at the pixel center."""
    patterned: bool = False
    """Use repetitive textures (bricks, tiles, checks, stripes) and hard shadows, which mislead optical flow and motion
    masks."""
    truth: bool = True
    """Whether to provide ground-truth labels. Without them, the frames can be used to evaluate annotators."""

    def scenes(self, root: str) -> Iterator[str]:
        return (f"{_PREFIX}{number:06d}" for number in scene_numbers("mujoco", root))

    def open(self, uri: str) -> "_MujocoScene":
        return _MujocoScene(uri, self)


class MujocoRgb(Mujoco):
    """Generates the MuJoCo scenes without labels, so that estimated labels can be compared with the ground truth."""

    kind: Literal["mujoco_rgb"] = "mujoco_rgb"  # pyright: ignore[reportIncompatibleVariableOverride]
    about: ClassVar[About] = replace(
        Mujoco.about,
        title="MuJoCo, frames only",
        layout="mujoco_rgb:COUNT or mujoco_rgb:FIRST-LAST",
        brings="the frames of the mujoco scenes without ground truth, for testing annotators (evaluate labels)",
    )
    truth: bool = False
    """Whether to provide ground-truth labels."""


class _MujocoScene(Scene):
    """A random MuJoCo scene, which is simulated when it is opened. Frames and labels are rendered on demand."""

    def __init__(self, uri: str, config: Mujoco) -> None:
        """Samples the room and the camera path from the seed in the URI, and simulates the physics of all frames.

        Raises InputError if the simulation is unstable even with a smaller time step.
        """
        self._mujoco = import_mujoco()
        self._config = config
        rng = np.random.default_rng(int(uri.removeprefix(_PREFIX)))
        focal = config.width * rng.uniform(0.75, 1.2)
        self._k = np.array([focal, focal, config.width / 2, config.height / 2])
        mjcf, textures = _sample_room_mjcf(rng, self._k, config)
        self._model = self._mujoco.MjModel.from_xml_string(mjcf, assets=textures)
        self._data = self._mujoco.MjData(self._model)
        self._world_from_cam = _sample_camera_path(rng, config.frames, config.fps)
        self._options = self._mujoco.MjvOption()
        self._options.flags[self._mujoco.mjtVisFlag.mjVIS_FLEXSKIN] = True

        rigid_joints = (self._mujoco.mjtJoint.mjJNT_FREE, self._mujoco.mjtJoint.mjJNT_HINGE)
        is_rigid_dof = np.isin(self._model.jnt_type[self._model.dof_jntid], rigid_joints)
        initial_velocities = np.where(is_rigid_dof, rng.normal(0, 1.5, self._model.nv), 0)
        if not any(self._simulate(initial_velocities, steps) for steps in STEPS_PER_FRAME):
            raise InputError(f"{uri}: its simulation is unstable; exclude this scene number")

        self.first_soft = int(self._model.nbody)
        """Instances with this ID or a higher one are deformable."""
        self._renderers: dict[int, Any] = {}
        self._surfaces: dict[int, _Surfaces] = {}
        self.facts = Facts(
            uri=uri,
            licence=config.licence,
            fps=config.fps,
            height=config.height,
            width=config.width,
            shots=(np.arange(config.frames),),
            metric=True,
            is_measured=True,
        )

    def _simulate(self, initial_velocities: Float64[np.ndarray, " V"], steps: int) -> bool:
        """Runs the physics with `steps` steps per frame, and stores every frame's object poses and soft-body meshes.

        Returns False if the simulation becomes unstable.
        """
        mj = self._mujoco
        model = self._model
        data = self._data
        mj.mj_resetData(model, data)
        model.opt.timestep = 1 / (self._config.fps * steps)
        data.qvel[:] = initial_velocities
        visual_scene = mj.MjvScene(model, maxgeom=1000)

        states = []
        positions = []
        rotations = []
        corners = []
        for _ in range(self._config.frames):
            mj.mj_forward(model, data)
            states.append(data.qpos.copy())
            positions.append(data.geom_xpos.copy())
            rotations.append(data.geom_xmat.reshape(-1, 3, 3).copy())
            mj.mjv_updateScene(model, data, self._options, None, mj.MjvCamera(), mj.mjtCatBit.mjCAT_ALL, visual_scene)
            corners.append(_soft_triangles(visual_scene))
            for _ in range(steps):
                mj.mj_step(model, data)
            if any(warning.number for warning in data.warning):
                return False

        self._states: list[np.ndarray] = states
        self._positions: Float64[np.ndarray, "T G 3"] = np.stack(positions)
        self._rotations: Float64[np.ndarray, "T G 3 3"] = np.stack(rotations)
        self._corners: Float32[np.ndarray, "T F 3 3"] = np.stack(corners)
        self._owners: Int64[np.ndarray, " F"] = np.repeat(np.arange(model.nflex), visual_scene.flexfaceused)
        """Index of the deformable object that each triangle belongs to."""
        return True

    def frame(self, number: int) -> Frame:
        """Renders an antialiased frame, with its depth, instance IDs and camera if ground truth is enabled."""
        import cv2

        self._restore_state(number)
        size = (self._config.width, self._config.height)
        rgb = cv2.resize(self._render(self._config.supersampling), size, interpolation=cv2.INTER_AREA)
        if not self._config.truth:
            return Frame(rgb=rgb)
        surfaces = self._find_surfaces(number)
        return Frame(
            rgb=rgb,
            z=surfaces.z,
            instances=self._instances(surfaces),
            world_from_cam=self._world_from_cam[number],
            intrinsics=self._k,
        )

    def _instances(self, surfaces: _Surfaces) -> Int32[np.ndarray, "H W"]:
        """Returns instance IDs: the root body of each rigid shape. Deformable objects are numbered after all bodies."""
        roots = self._model.body_rootid[self._model.geom_bodyid[np.maximum(surfaces.geoms, 0)]]
        rigid = np.where(surfaces.geoms >= 0, roots, 0)
        return np.where(surfaces.soft >= 0, self.first_soft + surfaces.soft, rigid).astype(np.int32)

    def flow(self, start: int, end: int) -> Field | None:
        """Computes the exact optical flow from frame `start` to frame `end`, also for points that become occluded."""
        if not self._config.truth:
            return None
        z = self._find_surfaces(start).z
        p_end = poses.transform(poses.inverse(self._world_from_cam[end]), self._track_points(start, end)[1])
        valid = (z > 0) & (p_end[..., 2] > 0.05)
        uv_end = p_end[..., :2] / np.where(valid, p_end[..., 2], 1.0)[..., None] * self._k[:2] + self._k[2:]
        uv_start = poses.unproject(np.ones_like(z), self._k)[..., :2] * self._k[:2] + self._k[2:]
        return Field.masked(uv_end - uv_start, valid)

    def scene_flow(self, start: int, end: int, frame: Frame) -> Field | None:
        """Computes each pixel's exact 3-D displacement from frame `start` to frame `end`, in world coordinates."""
        if not self._config.truth:
            return None
        surfaces = self._find_surfaces(start)
        p_start, p_end = self._track_points(start, end)
        valid = surfaces.z > 0
        can_move = (self._model.geom_bodyid[np.maximum(surfaces.geoms, 0)] > 0) | (surfaces.soft >= 0)
        return Field.masked(np.where(can_move[..., None], p_end - p_start, 0), valid)

    def caption(self, numbers: np.ndarray) -> str:
        return "objects fall, roll, swing and bend in a room"

    def _track_points(self, start: int, end: int) -> tuple[Float64[np.ndarray, "H W 3"], Float64[np.ndarray, "H W 3"]]:
        """Returns the world point of each pixel of frame `start`, and the position of the same point in frame `end`."""
        surfaces = self._find_surfaces(start)
        p_start = poses.transform(self._world_from_cam[start], poses.unproject(surfaces.z, self._k))

        # A point on a rigid shape moves with that shape's pose.
        geoms = np.maximum(surfaces.geoms, 0)
        rotation = self._rotations[end] @ self._rotations[start].transpose(0, 2, 1)
        p_end = (
            self._positions[end][geoms]
            + (rotation[geoms] @ (p_start - self._positions[start][geoms])[..., None])[..., 0]
        )

        # A point on a deformable object keeps its barycentric coordinates in its triangle.
        is_soft = surfaces.faces >= 0
        for points, number in ((p_start, start), (p_end, end)):
            corners = self._corners[number][surfaces.faces[is_soft]].astype(np.float64)
            points[is_soft] = np.einsum("nk,nkc->nc", surfaces.weights[is_soft], corners)
        return p_start, p_end

    def _restore_state(self, number: int) -> None:
        """Sets MuJoCo's bodies and camera to their poses in the simulated frame `number`, for rendering."""
        self._data.qpos[:] = self._states[number]
        pose = self._world_from_cam[number] @ poses.BLENDER_FROM_OPENCV
        quaternion = np.zeros(4)
        self._mujoco.mju_mat2Quat(quaternion, np.ascontiguousarray(pose[:3, :3]).ravel())
        self._data.mocap_pos[0] = pose[:3, 3]
        self._data.mocap_quat[0] = quaternion
        self._mujoco.mj_forward(self._model, self._data)

    def _find_surfaces(self, number: int) -> _Surfaces:
        if number not in self._surfaces:
            self._surfaces[number] = self._render_surfaces(number)
            for old in list(self._surfaces)[:-_CACHED_FRAMES]:
                del self._surfaces[old]
        return self._surfaces[number]

    def _render_surfaces(self, number: int) -> _Surfaces:
        """Renders a frame's depth, and finds the rigid shape or soft-body triangle that each pixel shows."""
        self._restore_state(number)
        z, ids, kinds = self.render_labels()
        geoms = np.where(kinds == int(self._mujoco.mjtObj.mjOBJ_GEOM), ids, -1)
        soft = np.where(kinds == int(self._mujoco.mjtObj.mjOBJ_FLEX), ids, -1)
        z = np.where(((geoms >= 0) | (soft >= 0)) & (z < FAR_M), z, 0).astype(np.float32)

        # MuJoCo renders only object IDs, so the triangles are found by ray casting.
        faces = np.full(z.shape, -1)
        weights = np.zeros((*z.shape, 3), np.float32)
        cam_from_world = poses.inverse(self._world_from_cam[number])
        for flex in np.unique(soft[soft >= 0]):
            triangles = np.flatnonzero(self._owners == flex)
            p_cam = poses.transform(cam_from_world, self._corners[number][triangles].astype(np.float64))
            hit_faces, barycentric, depth = intersect(p_cam, self._k, soft == flex)
            is_hit = hit_faces >= 0
            faces[is_hit] = triangles[hit_faces[is_hit]]
            weights[is_hit] = barycentric[is_hit]
            z[is_hit] = depth[is_hit]
        z[(soft >= 0) & (faces < 0)] = 0
        return _Surfaces(z=z, geoms=geoms, soft=soft, faces=faces, weights=weights)

    def render_labels(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Returns each pixel's depth, object ID and object type, as the OpenGL driver draws them."""
        renderer = self._renderer(1)
        renderer.enable_depth_rendering()
        z = self._render(1).copy()
        renderer.disable_depth_rendering()
        renderer.enable_segmentation_rendering()
        ids = self._render(1).astype(np.int64)
        renderer.disable_segmentation_rendering()
        return z, ids[..., 0], ids[..., 1]

    def _render(self, samples: int) -> np.ndarray:
        renderer = self._renderer(samples)
        renderer.update_scene(self._data, camera="eye", scene_option=self._options)
        return renderer.render()

    def _renderer(self, samples: int) -> Any:
        """Returns a cached MuJoCo renderer at `samples` times the frame size. Raises InputError if OpenGL fails."""
        if samples not in self._renderers:
            height, width = samples * self._config.height, samples * self._config.width
            try:
                self._renderers[samples] = self._mujoco.Renderer(self._model, height, width)
            except (AttributeError, ImportError, OSError, RuntimeError) as error:
                raise InputError(_NO_SCREEN.format(error)) from None
        return self._renderers[samples]


def import_mujoco() -> Any:
    """Imports mujoco, with a headless OpenGL backend if there is no display. Raises InputError if that fails."""
    if "MUJOCO_GL" not in os.environ and not os.environ.get("DISPLAY"):
        os.environ["MUJOCO_GL"] = "osmesa" if ctypes.util.find_library("OSMesa") else "egl"
    if importlib.util.find_spec("mujoco") is None:
        raise InputError(
            "The package mujoco is not installed, but is needed to generate these scenes. Run `pip install mujoco`."
        )

    try:
        import mujoco
    except (AttributeError, ImportError, OSError, RuntimeError) as error:
        raise InputError(_NO_SCREEN.format(" ".join(str(error).split()))) from None

    untyped: Any = mujoco  # its stubs are incomplete
    # MuJoCo would write warnings to a file in the current folder; `_simulate` checks for them instead
    untyped.set_mju_user_warning(lambda warning: None)
    return untyped


def _soft_triangles(visual_scene: Any) -> Float32[np.ndarray, "F 3 3"]:
    """Returns the vertices of all triangles of deformable objects, always in the same order."""
    runs = zip(visual_scene.flexfaceadr, visual_scene.flexfaceused)
    corners = visual_scene.flexface.reshape(-1, 3, 3)
    return np.concatenate([np.zeros((0, 3, 3), np.float32), *(corners[first : first + count] for first, count in runs)])


def intersect(
    p_cam: Float64[np.ndarray, "F 3 3"], k: Float64[np.ndarray, " 4"], where: Bool[np.ndarray, "H W"]
) -> tuple[Int64[np.ndarray, "H W"], Float64[np.ndarray, "H W 3"], Float64[np.ndarray, "H W"]]:
    """Casts the rays of the pixels in the mask `where` against camera-space triangles, given the intrinsics `k`.

    Returns the index of the nearest triangle that each ray hits (or -1), the hit's barycentric coordinates, and its
    depth. With the vertices of a triangle as columns of M, a ray r hits its plane at z r = M w, so w = z M⁻¹ r, where w
    sums to 1.
    """
    rays = poses.unproject(np.ones(where.shape, np.float32), k)
    uv = p_cam[..., :2] / np.maximum(p_cam[..., 2:], 1e-6) * k[:2] + k[2:]
    usable = (p_cam[..., 2].min(1) > 1e-2) & (np.abs(np.linalg.det(p_cam)) > 1e-12)
    inverse = np.linalg.inv(np.where(usable[:, None, None], p_cam, np.eye(3)).transpose(0, 2, 1))

    # Each triangle is tested only within its bounding box in the image.
    low = np.maximum(np.floor(uv.min(1) - 1), 0).astype(int)
    high = np.minimum(np.ceil(uv.max(1) + 1), (where.shape[1], where.shape[0])).astype(int)

    faces = np.full(where.shape, -1)
    weights = np.zeros((*where.shape, 3))
    nearest = np.full(where.shape, np.inf)

    # Rays that miss every triangle are tried again with a larger tolerance.
    for slack in (_ON_FACE, _NEAR_FACE):
        missing = where & (faces < 0)
        if not missing.any():
            break
        for face in np.flatnonzero(usable & (high > low).all(1)):
            box = slice(low[face, 1], high[face, 1]), slice(low[face, 0], high[face, 0])
            if not (needs_hit := missing[box]).any():
                continue
            w = rays[box] @ inverse[face].T
            total = w.sum(-1)
            hit = needs_hit & (total > 0) & (w.min(-1) >= -slack * total) & (total * nearest[box] > 1)
            faces[box][hit] = face
            nearest[box][hit] = 1 / total[hit]
            weights[box][hit] = w[hit] / total[hit][:, None]
    return faces, weights, np.where(faces >= 0, nearest, 0)


def _sample_camera_path(rng: np.random.Generator, frames: int, fps: float) -> Float64[np.ndarray, "T 4 4"]:
    """Samples a lateral, orbiting, dolly, handheld or static camera that looks towards the middle of the room.

    Returns the camera-to-world pose of every frame. MuJoCo's z axis points up.
    """
    kind = CAMERAS[rng.integers(len(CAMERAS))]
    t = np.arange(frames) / fps - frames / fps / 2
    azimuth = rng.uniform(-np.pi, np.pi)
    distance = rng.uniform(3.0, 4.2)
    height = rng.uniform(0.9, 2.2)
    speed = rng.choice([-1, 1]) * rng.uniform(0.08, 0.25)

    angle = azimuth + (speed * t if kind == "orbit" else 0 * t)
    radius = distance - (abs(speed) * t if kind == "dolly" else 0 * t)
    side = speed * 1.5 * t if kind == "lateral" else 0 * t
    wobble = _sample_camera_shake(rng, t) * (0.12 if kind == "handheld" else 0.0)

    outward = np.stack((np.cos(angle), np.sin(angle)), 1)
    across = np.stack((-np.sin(angle), np.cos(angle)), 1)
    position = (
        np.concatenate((radius[:, None] * outward + side[:, None] * across, np.full((frames, 1), height)), axis=1)
        + wobble
    )
    aim = np.concatenate((side[:, None] * across, np.full((frames, 1), 0.7)), axis=1) + 0.5 * wobble[:, [1, 2, 0]]
    return np.stack([look_at(p, a) for p, a in zip(position, aim)])


def _sample_camera_shake(rng: np.random.Generator, t: Float64[np.ndarray, " T"]) -> Float64[np.ndarray, "T 3"]:
    """Returns handheld camera shake: a slow sway plus small, fast oscillations."""
    rates = np.array([0.31, 0.7, 1.9])
    phases = rng.uniform(0, 2 * np.pi, (3, 3))
    return np.stack(
        [(np.sin(2 * np.pi * rates * t[:, None] + phase) * (1, 0.5, 0.1)).sum(1) for phase in phases], axis=1
    )


def look_at(position: Float64[np.ndarray, " 3"], aim: Float64[np.ndarray, " 3"]) -> Float64[np.ndarray, "4 4"]:
    """Returns `world_from_cam` of a camera at `position` that looks at `aim` without roll, in OpenCV's axes."""
    ahead = (aim - position) / np.linalg.norm(aim - position)
    right = np.cross(ahead, (0.0, 0.0, 1.0))
    right /= np.linalg.norm(right)
    return poses.pose(np.stack((right, np.cross(ahead, right), ahead), axis=1), position)


def _sample_room_mjcf(
    rng: np.random.Generator, k: Float64[np.ndarray, " 4"], config: Mujoco
) -> tuple[str, dict[str, bytes]]:
    """Samples a room with furniture, falling objects, pendulums, a cloth and soft bodies.

    Returns its MuJoCo XML (MJCF), and its PNG textures by file name. `k` holds the camera's intrinsics.
    """
    names = [f"t{i}" for i in range(8)]
    sample_texture = _sample_pattern_texture if config.patterned else _sample_noise_texture
    textures = {f"{name}.png": sample_texture(rng) for name in names}
    assets = "".join(
        f'<texture name="{n}" type="2d" file="{n}.png"/>'
        f'<material name="{n}" texture="{n}" texrepeat="{r} {r}" texuniform="true" specular="{s:.2f}" shininess=".4"/>'
        for n, r, s in zip(names, rng.integers(1, 3, 8), rng.uniform(0, 0.6, 8))
    )

    size = 5.5
    walls = "".join(
        f'<geom type="plane" size="{size} {size} .1" pos="{-x * size} {-y * size} '
        f'0" zaxis="{x} {y} 0" material="{names[i]}"/>'
        for i, (x, y) in enumerate([(1, 0), (-1, 0), (0, 1), (0, -1)])
    )
    brightness = (0.9, 0.15, 0.15) if config.patterned else (0.5, 0.5, 0.5)
    lights = "".join(
        f'<light pos="{x:.2f} {y:.2f} 4.5" dir="0 0 -1" diffuse="{b} {b} {b}" '
        f'cutoff="80" castshadow="{str(i == 0).lower()}"/>'
        for i, (b, (x, y)) in enumerate(zip(brightness, rng.uniform(-2.5, 2.5, (3, 2))))
    )

    bodies = "".join(_sample_static_box(rng, names) for _ in range(rng.integers(2, 5)))
    bodies += "".join(_sample_falling_body(rng, names) for _ in range(rng.integers(5, 11)))
    bodies += "".join(_sample_pendulum(rng, names) for _ in range(rng.integers(1, 3)))
    bodies += _sample_cloth(rng, names, hangs=bool(rng.random() < 0.6))
    bodies += "".join(_sample_soft_body(rng, names, i) for i in range(rng.integers(1, 3)))

    fovy = 2 * np.degrees(np.arctan(config.height / 2 / k[1]))
    buffer_size = f'offwidth="{config.width * config.supersampling}" offheight="{config.height * config.supersampling}"'
    return (
        f'<mujoco><option solver="CG" tolerance="1e-6"/>'
        f'<visual><quality offsamples="0" shadowsize="2048"/><global {buffer_size}/><map znear=".01" zfar="50"/>'
        '<headlight ambient=".35 .35 .35" diffuse=".2 .2 .2"/></visual><statistic '
        f'extent="1"/><asset>{assets}</asset><worldbody>'
        f'<geom type="plane" size="{size} {size} .1" material="{names[4]}"/>{walls}{lights}{bodies}'
        f'<body mocap="true"><camera name="eye" fovy="{fovy:.10f}"/></body></worldbody></mujoco>'
    ), textures


def _sample_noise_texture(rng: np.random.Generator) -> bytes:
    """Samples a texture of multi-scale colored noise, and returns it as PNG bytes."""
    import cv2

    image = np.full((TEXELS, TEXELS, 3), 128.0) + rng.uniform(-60, 60, 3)
    for cells in (4, 8, 16, 32, 64):
        coarse = rng.normal(0, 1, (cells, cells, 1)) * 0.8 + rng.normal(0, 1, (cells, cells, 3)) * 0.5
        image += 42 / cells**0.35 * cv2.resize(coarse, (TEXELS, TEXELS), interpolation=cv2.INTER_CUBIC)
    return png(image)


def _sample_pattern_texture(rng: np.random.Generator) -> bytes:
    """Samples a repetitive texture of bricks, tiles, checks or stripes, and returns it as PNG bytes."""
    import cv2

    cells = int(rng.integers(2, 6))
    kind = rng.choice(["bricks", "tiles", "checks", "stripes"])
    v, u = np.mgrid[:TEXELS, :TEXELS] / TEXELS * cells
    if kind == "bricks":
        v = 2 * v
        u = u + 0.5 * (np.floor(v) % 2)
    if kind in ("bricks", "tiles"):
        line = np.minimum(u % 1, v % 1 / (2 if kind == "bricks" else 1)) < 0.08
    else:
        line = (np.floor(2 * u) + (np.floor(2 * v) if kind == "checks" else 0)) % 2 > 0

    colors = 128 + rng.uniform(-60, 60, (2, 1)) + rng.uniform(-30, 30, (2, 3))
    grain = cv2.resize(rng.normal(0, 4, (32, 32)), (TEXELS, TEXELS), interpolation=cv2.INTER_CUBIC)
    return png(np.where(line[..., None], *colors) + grain[..., None])


def png(image: np.ndarray) -> bytes:
    import cv2

    is_encoded, data = cv2.imencode(".png", np.clip(image, 0, 255).astype(np.uint8))
    assert is_encoded
    return data.tobytes()


def _shape(rng: np.random.Generator, low: float, high: float) -> str:
    kind = rng.choice(["box", "sphere", "capsule", "ellipsoid", "cylinder"])
    a, b, c = rng.uniform(low, high, 3)
    size = {"sphere": f"{a:.3f}", "capsule": f"{a * 0.6:.3f} {b:.3f}", "cylinder": f"{a:.3f} {b:.3f}"}
    return f'type="{kind}" size="{size.get(kind, f"{a:.3f} {b:.3f} {c:.3f}")}"'


def _floor_position(rng: np.random.Generator, radius: float) -> tuple[float, float]:
    angle = rng.uniform(-np.pi, np.pi)
    away = radius * rng.uniform(0.1, 1) ** 0.5
    return away * np.cos(angle), away * np.sin(angle)


def _sample_static_box(rng: np.random.Generator, materials: list[str]) -> str:
    x, y = _floor_position(rng, 1.9)
    a, b, c = rng.uniform(0.15, 0.45, 3)
    yaw = rng.uniform(0, 360)
    size = f"{a:.3f} {b:.3f} {c:.3f}"
    position = f"{x:.3f} {y:.3f} {c:.3f}"
    return f'<geom type="box" size="{size}" pos="{position}" euler="0 0 {yaw:.1f}" material="{rng.choice(materials)}"/>'


def _sample_falling_body(rng: np.random.Generator, materials: list[str]) -> str:
    """Returns the MuJoCo XML of a random rigid object that starts in the air, and then falls, rolls and collides."""
    x, y = _floor_position(rng, 1.5)
    z = rng.uniform(0.6, 2.4)
    euler = " ".join(f"{angle:.1f}" for angle in rng.uniform(0, 360, 3))
    return (
        f'<body pos="{x:.3f} {y:.3f} {z:.3f}" euler="{euler}"><freejoint/>'
        f'<geom {_shape(rng, 0.14, 0.36)} material="{rng.choice(materials)}" '
        'solref="-2000 -12" friction=".6 .02 .002"/></body>'
    )


def _sample_pendulum(rng: np.random.Generator, materials: list[str]) -> str:
    """Returns the MuJoCo XML of a random pendulum with two or three hinged links."""
    x, y = _floor_position(rng, 1.3)
    text = ""
    closing_tags = ""
    previous_length = 0.0

    for link in range(rng.integers(2, 4)):
        length = rng.uniform(0.3, 0.5)
        radius = rng.uniform(0.07, 0.12)
        position = f"{x:.3f} {y:.3f} {rng.uniform(1.7, 2.3):.3f}" if link == 0 else f"0 0 {-previous_length:.3f}"
        axis = "1 0 0" if rng.random() < 0.5 else "0 1 0"
        text += (
            f'<body pos="{position}"><joint type="hinge" axis="{axis}" damping=".02"/>'
            f'<geom type="capsule" fromto="0 0 0 0 0 {-length:.3f}" '
            f'size="{radius:.3f}" material="{rng.choice(materials)}"/>'
        )
        closing_tags = closing_tags + "</body>"
        previous_length = length
    return text + closing_tags


def _sample_cloth(rng: np.random.Generator, materials: list[str], *, hangs: bool) -> str:
    """Returns the MuJoCo XML of a random cloth, which either `hangs` by one edge or falls onto the objects below."""
    count = int(rng.integers(10, 14))
    x, y = _floor_position(rng, 1.0)
    spacing = rng.uniform(0.08, 0.11)
    z = rng.uniform(1.7, 2.2) if hangs else rng.uniform(1.1, 1.8)
    tilt = (rng.uniform(15, 80), 0.0) if hangs else tuple(rng.uniform(-25, 25, 2))
    pins = f'<pin gridrange="0 0 0 {count - 1}"/>' if hangs else ""
    return (
        f'<flexcomp name="cloth" type="grid" dim="2" count="{count} {count} '
        f'1" spacing="{spacing:.3f} {spacing:.3f} .1" '
        f'pos="{x:.3f} {y:.3f} {z:.3f}" euler="{tilt[1]:.1f} {tilt[0]:.1f} '
        f'{rng.uniform(0, 360):.1f}" radius=".012" mass=".4" '
        f'material="{rng.choice(materials)}">{pins}'
        '<contact selfcollide="none" solref=".01 1"/><edge equality="true" damping=".005"/></flexcomp>'
    )


def _sample_soft_body(rng: np.random.Generator, materials: list[str], number: int) -> str:
    """Returns the MuJoCo XML of a random soft block or ball that falls, squashes and wobbles."""
    x, y = _floor_position(rng, 1.5)
    side = rng.uniform(0.1, 0.16)
    euler = " ".join(f"{angle:.1f}" for angle in rng.uniform(0, 360, 3))
    kind = rng.choice(["grid", "ellipsoid"])
    return (
        f'<flexcomp name="jelly{number}" type="{kind}" dim="3" dof="trilinear" count="5 5 5" '
        f'spacing="{side:.3f} {side:.3f} {side * rng.uniform(0.8, 1.3):.3f}" '
        f'pos="{x:.3f} {y:.3f} {rng.uniform(0.9, 2.0):.3f}" '
        f'euler="{euler}" radius=".005" mass="1.5" material="{rng.choice(materials)}">'
        f'<elasticity young="{rng.uniform(1.5e3, 5e3):.0f}" poisson=".3" '
        'damping=".02"/><contact selfcollide="none"/></flexcomp>'
    )

"""Closed-form rooms for tests, with walls and boxes of fine texture. Rays and ground truth come from `raycast`.

clip = scene.clip("orbit")                      # 49 frames, 240 x 320, f = 300 px
clip = scene.tiny()                             # 9 frames, 48 x 64: for tests that only need consistent labels
clip = scene.recorded("orbit")                  # the same with sensor noise and H.264 artifacts
seen = scene.visible("orbit")                   # does the forward flow's target show the same surface?
"""

from copy import deepcopy
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import cv2
import numpy as np

from worldreel.annotate.datasets.synthetic.raycast import (
    Body,
    World,
    build_annotated_clip,
    cast,
    centers,
    poses,
    project,
)
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.shards import codecs

KINDS = (
    "lateral",  # sideways
    "orbit",  # around the middle of the room
    "dolly",  # forward
    "follow",  # sideways, with the object moving along: it hardly moves in the image
    "handheld",  # a handheld walk that shakes in all six degrees of freedom
    "low_texture",  # lateral, with walls of 4 grey levels' contrast
    "planar",  # lateral in front of one slanted wall
    "pure_rotation",  # pan and tilt about the camera's center
    "static",  # camera still
    "many_moving",  # lateral, with about 47 % of the pixels on dynamic objects
)
SUPERSAMPLING = 2
NOISE_GRAY_LEVELS, CRF = 2.0, 23
"""The standard deviation of the sensor noise, and the default quality of x264."""
TEXTURE_M = 12.0
"""Every texture repeats after about this many meters."""


@dataclass(frozen=True, kw_only=True)
class Textured(World):
    contrast: float
    """Standard deviation of the room's grey levels."""
    seed: int


def tiny(kind: str = "lateral", *, frames: int = 9, seed: int = 0) -> AnnotatedClip:
    """Renders a test scene with exact labels at 48 x 64 pixels, which takes a fraction of a second."""
    return clip(kind, frames=frames, height=48, width=64, focal=60.0, seed=seed)


@lru_cache(maxsize=16)
def clip(
    kind: str, *, frames: int = 49, height: int = 240, width: int = 320, focal: float = 300.0, seed: int = 0
) -> AnnotatedClip:
    """Renders a clip of a test scene with exact metric labels. The result is cached, so do not modify its arrays."""
    world = build(kind, frames=frames, height=height, width=width, focal=focal, seed=seed)
    return build_annotated_clip(
        world,
        [cast(world, t, centers(height, width)) for t in range(frames)],
        _render_once(kind, frames, height, width, focal, seed).copy(),
        name=f"scene-{kind}-{frames}x{height}x{width}-f{round(focal)}-s{seed}",
        source=f"scene://{kind}-{seed}",
        caption="a box moves through a room",
    )


@lru_cache(maxsize=256)
def _render_once(kind: str, frames: int, height: int, width: int, focal: float, seed: int) -> np.ndarray:
    """Caches the frames for longer than whole clips, because they take most of the time and little of the memory."""
    return render(build(kind, frames=frames, height=height, width=width, focal=focal, seed=seed), height, width)


@lru_cache(maxsize=16)
def recorded(kind: str, **options: Any) -> AnnotatedClip:
    """Renders a test clip with sensor noise and compression, for tests that estimate labels from its frames."""
    exact = clip(kind, **options)
    return exact.with_(rgb=record(exact.rgb))


def record(rgb: np.ndarray) -> np.ndarray:
    """Adds sensor noise to rendered frames and compresses them with H.264.

    Clean frames would favor methods that fail on real footage.
    """
    noise = NOISE_GRAY_LEVELS * np.random.default_rng(0).standard_normal(rgb.shape, np.float32)
    return codecs.decode_rgb(codecs.encode_rgb((rgb + noise).round().clip(0, 255).astype(np.uint8), 8.0, CRF))


@lru_cache(maxsize=32)
def visible(
    kind: str,
    *,
    frames: int = 49,
    height: int = 240,
    width: int = 320,
    focal: float = 300.0,
    seed: int = 0,
    stride: int = 1,
) -> np.ndarray:
    """Returns the exact mask (pairs, H, W) of the pixels that are still visible `stride` frames later. It is cached."""
    world = build(kind, frames=frames, height=height, width=width, focal=focal, seed=seed)
    masks = []
    for t in range(0, frames - stride, stride):
        hits = cast(world, t, centers(height, width))
        uv, z = project(world, hits, t + stride)
        inside = (uv >= 0).all(0) & (uv[0] <= width) & (uv[1] <= height)
        target_hits = cast(world, t + stride, uv)
        masks.append(inside & (target_hits.body == hits.body) & (np.abs(target_hits.z - z) < 1e-6 * z))
    return np.stack(masks)


def build(kind: str, *, frames: int, height: int, width: int, focal: float, seed: int) -> Textured:
    """Builds the room, objects and camera path of a test scene.

    Speeds are per frame, so longer clips travel farther.
    """
    if kind not in KINDS:
        raise ValueError(f"scene {kind!r}: expected one of {', '.join(KINDS)}")
    rng = np.random.default_rng([seed, KINDS.index(kind)])
    i = np.arange(frames) - (frames - 1) / 2
    planar = kind == "planar"
    low, high = np.array([-4.2, -2.0, -4.0]), np.array([4.2, 1.6, 8.0])
    if planar:  # one wall is all that any camera sees
        low, high = np.array([-90.0, -90.0, -90.0]), np.array([90.0, 90.0, 6.0])

    stage_from_cam = _camera(kind, i, rng)
    furniture = () if planar else _furniture(frames, rng)
    return Textured(
        low=low,
        high=high,
        bodies=(*furniture, *_dynamic_objects(kind, i, stage_from_cam, rng)),
        stage_from_cam=stage_from_cam,
        intrinsics=(focal, focal, width / 2, height / 2),
        contrast=4.0 if kind == "low_texture" else 34.0,
        seed=seed,
    )


def _camera(kind: str, i: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Returns the camera poses (stage_from_cam) for a kind of motion, such as `orbit`.

    `i` counts from the middle frame.
    """
    zero = np.zeros_like(i)
    speed = rng.uniform(0.9, 1.1)
    if kind in ("static", "pure_rotation"):
        rotates = kind == "pure_rotation"
        yaw = 0.3 * speed * i
        pitch = 2.0 * np.sin(i / 12)
        return poses(zero, zero, zero, yaw_deg=yaw * rotates, pitch_deg=pitch * rotates)
    # Without rotation the focal length is unobservable. The first camera looks along the stage's axes.
    yaw = 2.5 * (np.sin(i / 9) - np.sin(i[0] / 9))
    pitch = 1.2 * (np.sin(i / 13) - np.sin(i[0] / 13))
    if kind == "dolly":
        return poses(zero, zero, 0.03 * speed * i, yaw_deg=yaw, pitch_deg=pitch)
    if kind == "orbit":
        angle = np.radians(0.6 * speed * i)
        x = -4.0 * np.sin(angle)
        z = 4.0 - 4.0 * np.cos(angle)
        return poses(x, 0.1 * np.sin(i / 15), z, yaw_deg=np.degrees(angle))
    if kind == "handheld":
        wobble = [_wobble(i, rng) for _ in range(6)]
        x, y, z = 0.18 * wobble[0] + 0.008 * i, 0.12 * wobble[1], 0.18 * wobble[2] + 0.006 * i
        return poses(x, y, z, yaw_deg=3 * wobble[3], pitch_deg=2 * wobble[4], roll_deg=1.5 * wobble[5])
    slant = 18.0 if kind == "planar" else 0.0
    return poses(0.03 * speed * i, zero, zero, yaw_deg=yaw + slant, pitch_deg=pitch)


def _wobble(i: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Returns a smooth random signal with an amplitude of about 1 and periods of 12 to 60 frames."""
    periods = np.array([60.0, 31.0, 17.0, 12.0])
    phases = rng.uniform(0, 2 * np.pi, 4)
    return (np.sin(2 * np.pi * i[:, None] / periods + phases) * (0.6, 0.4, 0.15, 0.07)).sum(1)


def _furniture(frames: int, rng: np.random.Generator) -> tuple[Body, ...]:
    """Returns three static boxes for the test room, so that its depth has discontinuities."""
    positions = ((-2.3, 0.9, 5.2), (2.2, 0.6, 6.0), (0.6, -1.4, 6.6))
    halves = ((0.6, 0.7, 0.5), (0.7, 1.0, 0.5), (0.9, 0.5, 0.4))
    boxes = []
    for position, half in zip(positions, halves):
        x, y, z = np.array(position) + rng.uniform(-0.15, 0.15, 3)
        pose = poses(*(np.full(frames, c) for c in (x, y, z)), yaw_deg=np.full(frames, rng.uniform(-40, 40)))
        boxes.append(Body(half_m=np.array(half), stage_from_body=pose, instance=0))
    return tuple(boxes)


def _dynamic_objects(
    kind: str, i: np.ndarray, stage_from_cam: np.ndarray, rng: np.random.Generator
) -> tuple[Body, ...]:
    """Returns a test scene's moving boxes: one that follows the camera, or one or four that sway."""
    half = np.array([0.5, 0.5, 0.5])
    phase = rng.uniform(-0.4, 0.4)
    if kind == "follow":
        start = np.array([0.25, 0.15, 3.2])
        x, y, z = (start + stage_from_cam[:, :3, 3]).T
        pose = poses(x, y, z, yaw_deg=np.full_like(i, 25.0), pitch_deg=np.full_like(i, 15.0))
        return (Body(half_m=half, stage_from_body=pose, instance=1),)
    if kind == "many_moving":
        positions = ((-1.25, -0.1, 3.4), (0.1, 0.45, 2.9), (1.3, -0.2, 3.5), (0.0, -0.95, 3.9))
        return tuple(
            _swaying(half * 1.03, position, i, k, rng.uniform(0, 2 * np.pi)) for k, position in enumerate(positions, 1)
        )
    position = (0.9, 0.1, 3.3) if kind == "planar" else (-0.2, 0.1, 3.3)
    return (_swaying(half, position, i, 1, phase),)


def _swaying(
    half: np.ndarray, position: tuple[float, float, float], i: np.ndarray, instance: int, phase: float
) -> Body:
    """Returns a box with half extents `half` that rotates and sways around `position` over the frames `i`."""
    angle = 2 * np.pi * i / 64 + phase
    sign = 1 - 2 * (instance % 2)
    x = position[0] + 0.55 * sign * np.sin(angle)
    y = position[1] + 0.15 * np.sin(1.7 * angle)
    z = position[2] + 0.25 * np.cos(angle)
    pose = poses(x, y, z, yaw_deg=30 + 1.2 * sign * i, pitch_deg=20 + 0.5 * i)
    return Body(half_m=half, stage_from_body=pose, instance=instance)


def render(world: Textured, height: int, width: int) -> np.ndarray:
    """Ray-casts the textured scene into RGB frames (T H W 3), averaging `SUPERSAMPLING`² rays per pixel."""
    texel_m, atlas = _textures(world, world.intrinsics[0])
    size = atlas.shape[1] - 1
    uv = centers(height, width, SUPERSAMPLING).astype(np.float32)

    frames = []
    for t in range(len(world.stage_from_cam)):
        hits = cast(world, t, uv)
        x, y, z = hits.local / np.float32(texel_m)
        across_x = hits.face < 2
        across_y = hits.face // 2 == 1
        column = np.where(across_x, y, np.where(across_y, z, x)) + hits.face * np.float32(0.31 * size)
        row = np.where(across_x, z, np.where(across_y, x, y))
        column, row = (along - size * np.floor(along / size) for along in (column, row))  # `%` takes ten times as long
        row += hits.body * np.float32(size + 1)

        fine = cv2.remap(atlas, column.astype(np.float32), row.astype(np.float32), cv2.INTER_LINEAR)
        frames.append(cv2.resize(fine, (width, height), interpolation=cv2.INTER_AREA))
    return np.stack(frames)


def _textures(world: Textured, focal: float) -> tuple[float, np.ndarray]:
    """Returns the texel size in meters, and an atlas with one periodic noise texture per body.

    The noise has no wavelengths below 2.5 pixels at a distance of 6 m.
    """
    texel_m = 2.5 * 6.0 / focal / 4
    contrasts = (max(world.contrast, 14.0) if instance else world.contrast for instance in world.instances)
    return texel_m, np.concatenate([_texture(world.seed, texel_m, n, contrast) for n, contrast in enumerate(contrasts)])


@lru_cache(maxsize=128)
def _texture(seed: int, texel_m: float, number: int, contrast: float) -> np.ndarray:
    color, noise, _ = _drawn(seed, texel_m, number)
    return np.pad(np.clip(color + contrast * noise, 0, 255).astype(np.uint8), ((0, 1), (0, 1), (0, 0)), mode="wrap")


@lru_cache(maxsize=32)
def _drawn(seed: int, texel_m: float, number: int) -> tuple[np.ndarray, np.ndarray, np.random.Generator]:
    """Samples a body's base color and noise texture. Also returns the generator, from which the next body continues."""
    rng = deepcopy(_drawn(seed, texel_m, number - 1)[2]) if number else np.random.default_rng([seed, 77])
    size = 2 ** max(5, round(np.log2(TEXTURE_M / texel_m)))
    return 128 + rng.uniform(-30, 30, 3), _noise(size, texel_m, rng), rng


def _noise(size: int, texel_m: float, rng: np.random.Generator) -> np.ndarray:
    """Generates a tileable color noise texture with a standard deviation of about 1.

    Its wavelengths range from 4 texels to 3 m, and its amplitudes fall as 1 / frequency^1.2.
    """
    frequency = np.hypot(np.fft.fftfreq(size)[:, None], np.fft.rfftfreq(size)[None])
    band = (frequency <= 0.25) & (frequency >= texel_m / 3.0)
    gain = np.where(band, np.maximum(frequency, 1e-9) ** -1.2, 0).astype(np.float32)

    def channel() -> np.ndarray:
        white = np.fft.rfft2(rng.standard_normal((size, size), dtype=np.float32))
        noise = np.fft.irfft2(white * gain, s=(size, size))
        return (noise / noise.std()).astype(np.float32)

    grey = channel()
    return np.stack([0.85 * grey + 0.5 * channel() for _ in range(3)], axis=-1)

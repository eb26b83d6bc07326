"""Scenes of flat, textured cards with exact depth and cameras, in which it is hard to tell what the world is."""

from dataclasses import dataclass

import cv2
import numpy as np
from scipy.spatial.transform import Rotation

from worldreel.shared.clip import AnnotatedClip, Cameras, Depth
from worldreel.shared.geometry import poses
from worldreel.shared.origin import Origin

HEIGHT, WIDTH, FOCAL = 96, 144, 120.0


@dataclass(frozen=True)
class Card:
    """A rectangle that faces the first camera, in meters. `speed` and `sink` are its steps to the right and down."""

    z: float
    x: tuple[float, float] = (-99, 99)
    y: tuple[float, float] = (-99, 99)
    speed: float = 0
    contrast: float = 45
    sink: float = 0


ROOM = (
    Card(6.5),
    Card(4.4, (-2.4, -0.6), (-1.4, 0.3)),
    Card(3.6, (0.5, 1.8), (-1.1, 0.2)),
    Card(2.9, (-0.9, 0.5), (0.2, 1)),
)


def path(step=(0, 0, 0), turn_deg=(0, 0, 0), frames: int = 9) -> np.ndarray:
    """Returns the poses of a camera that takes the same step and turns by the same angle in every frame."""
    t = np.arange(frames)[:, None]
    return poses.pose(Rotation.from_rotvec(t * turn_deg, degrees=True).as_matrix(), t * np.array(step, float))


def studio(speed: float = 0.04) -> AnnotatedClip:
    """A fixed camera films a subject that moves before a plain backdrop."""
    return film((Card(4, contrast=0), Card(1.3, (-0.63, -0.01), (-0.31, 0.31), speed=speed)), path(frames=17))


def bus(share: float, speed: float = 0.09, sink: float = 0) -> AnnotatedClip:
    """A bus, which covers the lower `share` of the image, overtakes the camera."""
    roof = (0.5 - share) * HEIGHT / FOCAL * 2.2
    return film((*ROOM, Card(2.2, y=(roof, 99), speed=speed, sink=sink)), path((0.05, 0, 0)))


def sidestep() -> AnnotatedClip:
    """The camera steps to the left and turns slowly to the right. Nearer points would explain the reverse turn."""
    return film(ROOM, path((-0.06, 0, 0.012), (0, 0.24, 0)))


def film(cards: tuple[Card, ...], world_from_cam: np.ndarray) -> AnnotatedClip:
    """Renders the cards, which must be ordered from far to near, with slight sensor noise."""
    rng = np.random.default_rng(0)
    v, u = np.mgrid[:HEIGHT, :WIDTH] + 0.5
    rays = np.stack(((u - WIDTH / 2) / FOCAL, (v - HEIGHT / 2) / FOCAL, np.ones_like(u)), -1)
    gray, z = np.zeros((2, len(world_from_cam), HEIGHT, WIDTH), np.float32)
    for card in cards:
        noise = rng.standard_normal((256, 256), np.float32)
        texture = sum(sigma * cv2.GaussianBlur(noise, (0, 0), sigma) for sigma in (1.2, 4))
        texture = 128 + card.contrast * texture / np.std(texture)
        for t, pose in enumerate(world_from_cam):
            directions = rays @ pose[:3, :3].T
            depth = (card.z - pose[2, 3]) / directions[..., 2]
            x, y, _ = np.moveaxis(
                pose[:3, 3] + depth[..., None] * directions - (t * card.speed, t * card.sink, 0), -1, 0
            )
            is_hit = (card.x[0] < x) & (x < card.x[1]) & (card.y[0] < y) & (y < card.y[1])
            texels = (np.stack((x, y), -1) * FOCAL / card.z + 128).astype(np.float32)
            gray[t, is_hit] = cv2.remap(texture, texels, None, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REFLECT)[is_hit]
            z[t, is_hit] = depth[is_hit]

    rgb = (gray[..., None] + rng.normal(0, 1.5, (*gray.shape, 3))).clip(0, 255).astype(np.uint8)
    intrinsics = np.tile((FOCAL, FOCAL, WIDTH / 2, HEIGHT / 2), (len(z), 1))
    return AnnotatedClip(
        id="cards",
        rgb=rgb,
        fps=24.0,
        source="cards",
        frames=np.arange(len(z)),
        cameras=Cameras(
            world_from_cam=world_from_cam,
            intrinsics=intrinsics,
            metric=False,
            source="cards",
            origin=Origin.MEASURED,
            focal_source="given",
        ),
        depth=Depth(z=z, valid=z > 0, metric=False, source="cards", origin=Origin.MEASURED),
    )

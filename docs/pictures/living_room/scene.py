"""The furniture, the walking figure and the camera path, built from the ray caster's boxes and ellipsoids."""

from collections.abc import Iterator

import numpy as np
from PIL import ImageColor

from worldreel.annotate.datasets.synthetic.raycast import Body, World, poses

Triple = tuple[float, float, float]

FPS = 12
HEIGHT = 384
WIDTH = 576
SECONDS = np.arange(33) / FPS
STILL = np.zeros_like(SECONDS)

OAK = "#b98550"
WHITE = "#fbfaf5"
YELLOW = "#f2bc3f"
RED = "#e2493b"
TEAL = "#3f9aa3"
NAVY = "#34508c"
GREEN = "#4c9a4f"
SKIN = "#e8b48f"


def build_world() -> World:
    """Returns the whole scene. The camera moves sideways, which gives the labeler parallax."""
    progress = SECONDS / SECONDS[-1]
    furniture = (*_sofa(), *_shelf(), *_window(), *_painting(), *_table(), *_lamp(), *_plant())
    return World(
        low=np.array([-3.0, -2.9, -2.0]),
        high=np.array([3.0, 0.0, 5.0]),
        bodies=(*furniture, *_figure()),
        stage_from_cam=poses(
            progress - 0.5, STILL - 1.55, 0.2 * progress - 0.6, yaw_deg=2 * progress - 1, pitch_deg=-10
        ),
        intrinsics=(500, 500, WIDTH / 2, HEIGHT / 2),
    )


def to_rgb(color: str) -> Triple:
    red, green, blue, *_ = ImageColor.getrgb(color)
    return red / 255, green / 255, blue / 255


def _at(x: float, height: float, z: float, **angles: np.ndarray | float) -> np.ndarray:
    """Returns the poses of a part whose center is `height` above its parent's origin."""
    return poses(STILL + x, STILL - height, STILL + z, **angles)


def _box(pose: np.ndarray, size: Triple, color: str) -> Body:
    return Body(half_m=np.array(size) / 2, stage_from_body=pose, color=to_rgb(color))


def _ellipsoid(pose: np.ndarray, size: Triple, color: str) -> Body:
    return Body(half_m=np.array(size) / 2, stage_from_body=pose, color=to_rgb(color), round=True)


def _sofa() -> Iterator[Body]:
    yield _box(_at(-0.2, 0.2, 4.5), (2.0, 0.22, 0.85), TEAL)
    for side, pillow in ((-1, YELLOW), (1, WHITE)):
        yield _box(_at(-0.2 + 0.48 * side, 0.39, 4.45), (0.93, 0.14, 0.82), TEAL)
        yield _box(_at(-0.2 + 0.48 * side, 0.68, 4.82, pitch_deg=-10), (0.93, 0.5, 0.2), TEAL)
        yield _box(_at(-0.2 + 1.06 * side, 0.37, 4.48), (0.2, 0.56, 0.92), TEAL)
        yield _box(_at(-0.2 + 1.06 * side, 0.05, 4.1), (0.06, 0.1, 0.06), OAK)
        yield _box(_at(-0.2 + 0.7 * side, 0.64, 4.58, pitch_deg=-22, yaw_deg=20 * side), (0.38, 0.38, 0.1), pillow)


def _shelf() -> Iterator[Body]:
    random = np.random.default_rng(0)
    for x in (1.75, 2.75):
        yield _box(_at(x, 1.0, 4.82), (0.04, 2.0, 0.36), OAK)
    yield _box(_at(2.25, 2.0, 4.82), (1.04, 0.04, 0.36), OAK)
    for board in (0.1, 0.58, 1.06, 1.54):
        yield _box(_at(2.25, board, 4.82), (1.0, 0.04, 0.36), OAK)
        for x in random.uniform(1.82, 2.1) + 0.095 * np.arange(7):
            height = random.uniform(0.25, 0.4)
            cover = random.choice([RED, YELLOW, NAVY, WHITE, TEAL, GREEN])
            yield _box(_at(x, board + height / 2, 4.8), (0.085, height, 0.24), cover)


def _window() -> Iterator[Body]:
    yield _box(_at(-2.05, 1.7, 5.0), (1.1, 1.2, 0.02), "#b5e0ff")
    for step in (-1, 0, 1):
        yield _box(_at(-2.05 + 0.55 * step, 1.7, 5.0), (0.06, 1.26, 0.1), WHITE)
        yield _box(_at(-2.05, 1.7 + 0.6 * step, 5.0), (1.16, 0.06, 0.09), WHITE)


def _painting() -> Iterator[Body]:
    yield _box(_at(-0.2, 1.75, 5.0), (1.4, 0.85, 0.05), OAK)
    yield _box(_at(-0.2, 1.75, 5.0), (1.3, 0.75, 0.06), "#ffe3c2")
    yield _ellipsoid(_at(0.05, 1.74, 4.97), (0.42, 0.42, 0.01), "#f58a3c")
    yield _box(_at(-0.2, 1.52, 5.0), (1.3, 0.29, 0.08), "#4f8fce")


def _table() -> Iterator[Body]:
    yield _box(_at(0.0, 0.38, 3.55), (1.0, 0.05, 0.5), OAK)
    yield _ellipsoid(_at(0.2, 0.5, 3.55), (0.15, 0.24, 0.15), WHITE)
    yield _box(_at(-0.2, 0.42, 3.52, yaw_deg=20), (0.28, 0.04, 0.2), NAVY)
    for x in (-0.44, 0.44):
        for z in (3.35, 3.75):
            yield _box(_at(x, 0.18, z), (0.05, 0.36, 0.05), OAK)


def _lamp() -> Iterator[Body]:
    yield _ellipsoid(_at(1.3, 0.0, 4.7), (0.34, 0.08, 0.34), "#555555")
    yield _box(_at(1.3, 0.7, 4.7), (0.03, 1.4, 0.03), "#555555")
    yield _box(_at(1.3, 1.5, 4.7, yaw_deg=40), (0.32, 0.32, 0.32), YELLOW)


def _plant() -> Iterator[Body]:
    yield _box(_at(-2.1, 0.2, 4.3, yaw_deg=20), (0.36, 0.4, 0.36), "#cf7048")
    for leaf in range(13):
        stem = _at(-2.1, 0.33, 4.3, yaw_deg=137.5 * leaf, pitch_deg=5 + 3 * leaf)
        length = 1.05 - 0.03 * leaf
        yield _ellipsoid(stem @ _at(0, length / 2, 0), (0.16, length, 0.06), GREEN)


def _figure() -> Iterator[Body]:
    """Yields the parts of a figure that walks to the right. It faces its own z axis."""
    phase = 2 * np.pi * SECONDS / 1.4
    hips = poses(0.75 * SECONDS - 1.0, -0.895 - 0.028 * np.cos(2 * phase), 2.95 - 0.2 * SECONDS, yaw_deg=108)
    yield _ellipsoid(hips, (0.36, 0.28, 0.26), NAVY)
    yield _ellipsoid(hips @ _at(0, 0.22, 0), (0.38, 0.6, 0.28), RED)
    yield _ellipsoid(hips @ _at(0, 0.38, 0), (0.44, 0.32, 0.26), RED)
    yield _ellipsoid(hips @ _at(0, 0.55, 0.01), (0.1, 0.2, 0.1), SKIN)
    yield _ellipsoid(hips @ _at(0, 0.69, 0.02), (0.19, 0.24, 0.21), SKIN)
    yield _ellipsoid(hips @ _at(0, 0.68, 0.125), (0.035, 0.05, 0.04), SKIN)
    yield _ellipsoid(hips @ _at(0, 0.735, 0.0), (0.205, 0.19, 0.225), "#54382a")
    for side in (-1, 1):
        swing = side * np.sin(phase)
        lift = np.maximum(0, side * np.cos(phase + 0.5)) ** 2
        hip = hips @ _at(0.09 * side, 0, 0, pitch_deg=4 + 18 * swing)
        knee = hip @ _at(0, -0.44, 0, pitch_deg=-6 - 42 * lift)
        shoulder = hips @ _at(0.22 * side, 0.45, 0, pitch_deg=-4 - 20 * swing)
        elbow = shoulder @ _at(0, -0.28, 0, pitch_deg=24 - 10 * swing)
        yield _limb(hip, 0.44, 0.2, NAVY)
        yield _limb(knee, 0.42, 0.145, NAVY)
        yield _limb(shoulder, 0.28, 0.125, "#c93a30")
        yield _limb(elbow, 0.25, 0.085, SKIN)
        yield _ellipsoid(knee @ _at(0, -0.44, 0.05), (0.11, 0.1, 0.27), "#54382a")
        yield _ellipsoid(elbow @ _at(0, -0.29, 0), (0.05, 0.13, 0.08), SKIN)
        yield _ellipsoid(hips @ _at(0.045 * side, 0.705, 0.105), (0.025, 0.025, 0.025), "#222222")


def _limb(joint: np.ndarray, length: float, thickness: float, color: str) -> Body:
    """Returns a limb that hangs from a joint. It is longer than its bone, so that it overlaps its neighbors."""
    return _ellipsoid(joint @ _at(0, -length / 2, 0), (thickness, 1.35 * length, thickness), color)

"""The sky is far: what only has its colors keeps its depth."""

import numpy as np
import pytest

from annotate.depth.sky import find_sky
from shared.clip import AnnotatedClip, Flow, RawDepth

HEIGHT, WIDTH, HORIZON, SKY_M = 120, 180, 40, 1000.0
BLUE, WHITE, GRASS = (110, 160, 220), (235, 235, 240), (70, 130, 50)
ROWS, COLUMNS = np.mgrid[:HEIGHT, :WIDTH]
ABOVE = ROWS < HORIZON
GROUND_M = 1.6 * 160 / (ROWS - HORIZON + 1).clip(1)


def painted(color: tuple[int, int, int], noise: float = 0.0) -> np.ndarray:
    return np.add(color, np.random.default_rng(0).uniform(-noise, noise, (HEIGHT, WIDTH, 1)))


def sky_of(rgb: np.ndarray, z: np.ndarray, *, inverse: bool = False) -> np.ndarray:
    """Of a still frame, whose depth a network knows."""
    said, none = np.float32([1 / z if inverse else z] * 2), np.zeros((1, HEIGHT, WIDTH, 2), np.float32)
    labels = {
        "raw_depth": RawDepth.of_frames(said, [0, 1], 2, metric=not inverse, inverse=inverse, source="network"),
        "flow": Flow(forward=none, backward=none, source="still"),
    }
    frames = np.uint8([rgb.clip(0, 255)] * 2)
    return find_sky(AnnotatedClip(id="land", rgb=frames, fps=8.0, source="land", frames=np.arange(2), **labels))[0]


@pytest.mark.parametrize(("sky_m", "inverse"), [(SKY_M, False), (SKY_M, True), (20.0, False)])
@pytest.mark.parametrize("ground", [WHITE, (50, 90, 150), (160, 160, 158)], ids=["snow", "sea", "concrete"])
def test_ground_of_the_colors_of_a_cloud_is_not_sky(ground: tuple[int, int, int], sky_m: float, inverse: bool) -> None:
    """Not even where the network has the sky nearer than the horizon."""
    rgb = np.where(ABOVE[..., None], painted(BLUE), painted(ground, 15))
    sky = sky_of(rgb, np.where(ABOVE, sky_m, GROUND_M), inverse=inverse)
    assert sky[ABOVE].mean() > 0.97
    assert not sky[HORIZON + 1 :].any()


@pytest.mark.parametrize(("z", "is_sky"), [(SKY_M, True), (30.0, False)], ids=["cloud", "balloon"])
def test_a_cloud_is_as_far_as_the_sky_around_it(z: float, is_sky: bool) -> None:
    disk = np.hypot(ROWS - 20, COLUMNS - 90) < 12
    rgb = np.select([disk[..., None], ABOVE[..., None]], [painted(WHITE, 15), painted(BLUE)], painted(GRASS, 15))
    sky = sky_of(rgb, np.select([disk, ABOVE], [z, SKY_M], GROUND_M))
    assert sky[disk].mean() == pytest.approx(float(is_sky), abs=0.05)


def test_a_calm_sea_without_a_visible_horizon_is_not_sky() -> None:
    rgb = np.where(ROWS[..., None] < 100, painted(BLUE), painted((200, 170, 120), 15))
    sky = sky_of(rgb, np.where(ABOVE, SKY_M, GROUND_M))
    assert sky[ABOVE].mean() > 0.97
    assert not sky[HORIZON + 5 :].any()


def test_a_slope_of_snow_beside_the_sky_is_not_sky() -> None:
    slope = ABOVE & (COLUMNS < 100)
    rgb = np.select([slope[..., None], ABOVE[..., None]], [painted(WHITE), painted(BLUE)], painted(GRASS, 15))
    sky = sky_of(rgb, np.select([slope, ABOVE], [300.0, SKY_M], GROUND_M))
    assert sky[ABOVE & ~slope].mean() > 0.97
    assert not sky[slope].any()

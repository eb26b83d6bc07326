"""Straight lines give the focal length of an oblique view of a room, and give none where they cannot."""

import itertools

import cv2
import numpy as np
import pytest

from tests.support import scene
from worldreel.annotate.cameras.inputs.lines import estimate_focal

HEIGHT, WIDTH = 320, 480
OBLIQUE = (12, 35, 3)
HALF_ROOM = np.array([3.0, 1.5, 4.0])


def room(
    focal: float, degrees: tuple[float, float, float] = OBLIQUE, height: int = HEIGHT, width: int = WIDTH
) -> np.ndarray:
    """Draws one frame of a box room with rectangles on its walls, as seen from its middle with this rotation vector."""
    rng = np.random.default_rng(0)
    rotation = cv2.Rodrigues(np.radians(degrees))[0]
    image = np.tile(np.linspace(170, 230, height)[:, None, None], (1, width, 3))
    image = (image + np.linspace(-20, 20, width)[:, None]).astype(np.uint8)
    for _ in range(300):
        wall = rng.integers(3)
        center = rng.uniform(-HALF_ROOM, HALF_ROOM)
        center[wall] = rng.choice([-1, 1]) * HALF_ROOM[wall]
        sides = np.delete(np.diag(rng.uniform(0.15, 0.5, 3)), wall, axis=0)
        corners = (center + np.array([[-1, -1], [-1, 1], [1, 1], [1, -1]]) @ sides) @ rotation.T
        if corners[:, 2].min() > 0.5:
            pixels = focal * corners[:, :2] / corners[:, 2:] + [(width - 1) / 2, (height - 1) / 2]
            gray = int(rng.integers(150))
            cv2.fillConvexPoly(image, np.round(16 * pixels).astype(np.int32), (gray,) * 3, cv2.LINE_AA, shift=4)
    return image[None]


def corner(focal: float, degrees: float, pitch_deg: float = 0) -> np.ndarray:
    """Draws one frame of two walls with dark panels, which meet at this angle in front of the camera."""
    image = np.tile(np.linspace(170, 230, HEIGHT)[:, None, None], (1, WIDTH, 3))
    image = (image + np.linspace(-20, 20, WIDTH)[:, None]).astype(np.uint8)
    rotation = cv2.Rodrigues(np.radians([pitch_deg, 0, 0]))[0]
    half = np.radians(degrees / 2)
    for side, start, top in itertools.product((-1, 1), np.arange(0.2, 4, 0.9), np.arange(-4, 4, 0.8)):
        along, y = np.add([[0, 0.6, 0.6, 0], [0, 0, 0.5, 0.5]], [[start], [top]])
        corners = np.stack([side * along * np.sin(half), y, 6 - along * np.cos(half)], axis=1) @ rotation.T
        pixels = focal * corners[:, :2] / corners[:, 2:] + [(WIDTH - 1) / 2, (HEIGHT - 1) / 2]
        cv2.fillConvexPoly(image, np.round(16 * pixels).astype(np.int32), (50,) * 3, cv2.LINE_AA, shift=4)
    return image[None]


def assert_finds(focal: float, rgb: np.ndarray, ignored: np.ndarray | None = None) -> float:
    """Checks the estimate against the true focal length, and returns its stated deviation."""
    estimate = estimate_focal(rgb, ignored)
    assert estimate is not None
    assert estimate[0] == pytest.approx(focal, rel=0.025)
    return estimate[1]


@pytest.mark.parametrize("degrees", [OBLIQUE, (-30, -25, 15)])
@pytest.mark.parametrize("focal", [220, 350, 560])
def test_oblique_view_gives_the_focal_length(focal: float, degrees: tuple[float, float, float]) -> None:
    assert 0.03 < assert_finds(focal, room(focal, degrees)) < 0.11


@pytest.mark.parametrize(("height", "width"), [(480, 320), (720, 1280)])
def test_focal_length_is_in_pixels_of_portrait_and_large_frames(height: int, width: int) -> None:
    assert_finds(0.7 * max(height, width), room(0.7 * max(height, width), height=height, width=width))


def test_clip_gives_the_focal_length_despite_compression_and_a_black_first_frame() -> None:
    rgb = np.concatenate([room(350, (10, yaw, 0)) for yaw in (25, 30, 35, 40)])
    rgb[0] = 0

    assert_finds(350, scene.record(rgb))


@pytest.mark.parametrize("degrees", [(0, 45, 0), (0, 12, 0)])
def test_level_view_gives_the_focal_length_but_cannot_test_it(degrees: tuple[float, float, float]) -> None:
    estimate = estimate_focal(room(300, degrees))

    assert estimate is not None
    assert estimate[0] == pytest.approx(300, rel=0.08)
    assert estimate[1] > 0.3


@pytest.mark.parametrize("pitch_deg", [0, 4, 8, 15, 25])
@pytest.mark.parametrize("degrees", [70, 90, 105, 120])
def test_deviation_covers_walls_that_are_not_perpendicular(degrees: float, pitch_deg: float) -> None:
    estimate = estimate_focal(corner(330, degrees, pitch_deg))

    assert estimate is not None or degrees != 90
    assert estimate is None or abs(np.log(estimate[0] / 330)) < 2 * estimate[1]


@pytest.mark.parametrize("degrees", [(0, 0, 0), (0, 0, 20), (1, 3, 0), (0, 6, 0)])
def test_frontal_view_is_refused(degrees: tuple[float, float, float]) -> None:
    assert estimate_focal(room(300, degrees)) is None


def test_focal_length_beyond_the_searched_range_is_refused() -> None:
    assert estimate_focal(room(0.22 * WIDTH)) is None


def test_frames_that_disagree_are_refused() -> None:
    assert estimate_focal(np.concatenate([room(300), room(450)])) is None


def test_ignored_overlay_does_not_count() -> None:
    ignored = np.zeros((HEIGHT, WIDTH), bool)
    ignored[:, 170:] = True
    rgb = np.where(ignored[..., None], room(500), room(250))

    assert_finds(250, rgb, ignored)
    assert_finds(500, rgb, ~ignored)


def test_bars_do_not_count() -> None:
    picture = room(300)[:, 60:-60]
    bars = np.ones((HEIGHT, WIDTH), bool)
    bars[60:-60] = False
    rgb = np.pad(picture, ((0, 0), (60, 60), (0, 0), (0, 0)))

    assert_finds(300, rgb)
    assert estimate_focal(rgb) == estimate_focal(rgb, bars)


def test_slide_is_refused() -> None:
    slide = room(300) // 8 + 200
    slide[0] = cv2.GaussianBlur(slide[0], (0, 0), 20)
    for row in range(6):
        cv2.putText(slide[0], "Weekly VIEWS", (20, 45 + 48 * row), cv2.FONT_HERSHEY_SIMPLEX, 1, (0, 0, 0), 2)
        cv2.rectangle(slide[0], (260, 20 + 48 * row), (300 + 30 * row, 50 + 48 * row), (0, 0, 160), -1)

    assert estimate_focal(slide) is None


@pytest.mark.parametrize("seed", range(8))
def test_random_lines_are_refused(seed: int) -> None:
    image = np.full((HEIGHT, WIDTH, 3), 220, np.uint8)
    for start, end in np.random.default_rng(seed).integers([WIDTH, HEIGHT], size=(40, 2, 2)).tolist():
        cv2.line(image, start, end, (0, 0, 0), 2, cv2.LINE_AA)

    assert estimate_focal(np.stack([image] * 2)) is None


@pytest.mark.parametrize("grain", [1, 6, 16])
def test_random_texture_is_refused(grain: int) -> None:
    noise = np.random.default_rng(0).integers(256, size=(HEIGHT // grain, WIDTH // grain, 3), dtype=np.uint8)

    assert estimate_focal(cv2.resize(noise, (WIDTH, HEIGHT), interpolation=cv2.INTER_CUBIC)[None]) is None


@pytest.mark.parametrize("size", [16, 96])
def test_blank_clip_is_refused(size: int) -> None:
    assert estimate_focal(np.zeros((3, size, size, 3), np.uint8)) is None

"""Tests sky segmentation: the sky is far and has no parallax, so having its colors is not enough."""

import numpy as np
import pytest

from tests.support import scene
from worldreel.annotate.datasets.synthetic.raycast import poses
from worldreel.annotate.depth.sky import find_sky
from worldreel.shared.clip import AnnotatedClip, Cameras, Flow, RawDepth

HEIGHT = 120
WIDTH = 180
HORIZON = 40
SKY_M = 1000.0
BLUE = (110, 160, 220)
WHITE = (235, 235, 240)
GRASS = (70, 130, 50)
ROWS, COLUMNS = np.mgrid[:HEIGHT, :WIDTH]
ABOVE = ROWS < HORIZON
GROUND_M = 1.6 * 160 / (ROWS - HORIZON + 1).clip(1)


def painted(color: tuple[int, int, int], noise: float = 0.0) -> np.ndarray:
    return np.add(color, np.random.default_rng(0).uniform(-noise, noise, (HEIGHT, WIDTH, 1)))


def segment_sky(
    rgb: np.ndarray, z: np.ndarray, *, step_px: int = 0, pans: bool = False, **depth_fields: bool
) -> np.ndarray:
    """Builds a clip from frames and a network's depth `z`, and returns the sky masks that are found in it.

    The depth is that of the first, the middle and the last frame. All flow is `step_px` to the left, because the camera
    `pans` with a long lens, or else because it moves sideways.
    """
    count = len(rgb)
    focal_px = 2000.0
    inverse = depth_fields.get("inverse", False)
    steps = step_px * np.arange(count)
    zero = np.zeros(count)
    path = poses(steps / 100 * (not pans), zero, zero, yaw_deg=np.degrees(steps / focal_px) * pans)
    intrinsics = np.tile([focal_px, focal_px, WIDTH / 2, HEIGHT / 2], (count, 1))
    forward = np.tile(np.float32([-step_px, 0]), (count - 1, HEIGHT, WIDTH, 1))

    predicted = np.broadcast_to(1 / z if inverse else z, (3, HEIGHT, WIDTH)).astype(np.float32)
    labels = {
        "raw_depth": RawDepth.of_frames(
            predicted, [0, count // 2, count - 1], count, metric=not inverse, source="net", **depth_fields
        ),
        "flow": Flow(forward=forward, backward=-forward, source="shift"),
        "cameras": Cameras(world_from_cam=path, intrinsics=intrinsics, metric=False, source="truth"),
    }
    frames = scene.record(rgb.clip(0, 255))
    return find_sky(AnnotatedClip(id="land", rgb=frames, fps=8.0, source="land", frames=np.arange(count), **labels))


def segment_sky_in_image(rgb: np.ndarray, z: np.ndarray, *, inverse: bool = False) -> np.ndarray:
    """Returns the sky mask of one image, as seen by a fixed camera."""
    return segment_sky(np.stack([rgb] * 3), z, inverse=inverse)[0]


def shaded_blue_over_grass(step_px: int) -> np.ndarray:
    """Returns nine frames of blue over grass, in which the shading of the blue moves to the left."""
    shading = (12 * np.sin((COLUMNS + step_px * t) / 12)[..., None] for t in range(9))
    return np.stack([np.where(ABOVE[..., None], painted(BLUE) + shade, painted(GRASS, 15)) for shade in shading])


@pytest.mark.parametrize(
    ("shading_px", "pans", "is_sky"),
    [(3, False, False), (3, True, True), (0, False, True)],
    ids=["wall", "pan", "drive"],
)
def test_far_blue_region_is_sky_only_if_it_has_no_parallax(shading_px: int, pans: bool, is_sky: bool) -> None:
    """In `drive`, the flow of the plain sky is wrongly that of the ground, which must not count as parallax."""
    sky = segment_sky(shaded_blue_over_grass(shading_px), np.where(ABOVE, SKY_M, GROUND_M), step_px=3, pans=pans)
    assert sky[:, ABOVE].mean(1) == pytest.approx(float(is_sky), abs=0.04)


@pytest.mark.parametrize(("scales", "is_sky"), [((1, 0.1, 1), True), ((0.1, 1, 0.1), False)], ids=["street", "room"])
def test_sky_detection_ignores_a_single_frame_with_an_outlying_depth_scale(
    scales: tuple[float, ...], is_sky: bool
) -> None:
    rgb = np.where(ABOVE[..., None], painted(WHITE), painted(GRASS, 15))
    sky = segment_sky(np.stack([rgb] * 5), np.multiply.outer(scales, np.where(ABOVE, 15.0, 20.0)))
    assert sky[:, ABOVE].mean(1) == pytest.approx(float(is_sky), abs=0.04)


def test_the_sky_continues_behind_rails() -> None:
    rails = (ROWS % 30 > 24) | (COLUMNS % 40 > 34)
    sky = segment_sky_in_image(
        np.where(rails[..., None], painted((90, 40, 30)), painted(BLUE)), np.full(rails.shape, 15.0)
    )
    assert sky[~rails].mean() > 0.75  # compression mixes the colors within a pixel or two of a rail
    assert sky[rails].mean() < 0.05


def test_sky_marked_by_the_depth_network_is_propagated_by_camera_rotation() -> None:
    """The sky is green, so color rules would miss it. A pan moves its boundary from column 100 to column 60."""
    true_sky = np.stack([ABOVE & (100 - 5 * t > COLUMNS) for t in range(9)])
    rgb = np.where(true_sky[..., None], painted(GRASS), painted(WHITE))

    sky = segment_sky(rgb, ~true_sky[::4] * 5.0, step_px=5, pans=True, marks_sky=True)

    assert (sky[::4] == true_sky[::4]).all()
    assert (sky != true_sky).mean((1, 2)).max() < 0.005


@pytest.mark.parametrize(("sky_m", "inverse"), [(SKY_M, False), (SKY_M, True), (20.0, False)])
@pytest.mark.parametrize("ground", [WHITE, (50, 90, 150), (160, 160, 158)], ids=["snow", "sea", "concrete"])
def test_sky_mask_excludes_white_blue_and_gray_ground(
    ground: tuple[int, int, int], sky_m: float, inverse: bool
) -> None:
    """This also holds if the network predicts the sky to be nearer than the horizon."""
    rgb = np.where(ABOVE[..., None], painted(BLUE), painted(ground, 15))

    sky = segment_sky_in_image(rgb, np.where(ABOVE, sky_m, GROUND_M), inverse=inverse)

    assert sky[ABOVE].mean() > 0.97
    assert not sky[HORIZON + 1 :].any()


@pytest.mark.parametrize(("z", "is_sky"), [(SKY_M, True), (30.0, False)], ids=["cloud", "balloon"])
def test_white_disk_in_the_sky_counts_as_sky_only_if_it_is_equally_far(z: float, is_sky: bool) -> None:
    disk = np.hypot(ROWS - 20, COLUMNS - 90) < 12
    rgb = np.select([disk[..., None], ABOVE[..., None]], [painted(WHITE, 15), painted(BLUE)], painted(GRASS, 15))
    sky = segment_sky_in_image(rgb, np.select([disk, ABOVE], [z, SKY_M], GROUND_M))
    assert sky[disk].mean() == pytest.approx(float(is_sky), abs=0.05)


def test_a_calm_sea_without_a_visible_horizon_is_not_sky() -> None:
    rgb = np.where(ROWS[..., None] < 100, painted(BLUE), painted((200, 170, 120), 15))
    sky = segment_sky_in_image(rgb, np.where(ABOVE, SKY_M, GROUND_M))
    assert sky[ABOVE].mean() > 0.97
    assert not sky[HORIZON + 5 :].any()


def test_a_slope_of_snow_beside_the_sky_is_not_sky() -> None:
    slope = ABOVE & (COLUMNS < 100)
    rgb = np.select([slope[..., None], ABOVE[..., None]], [painted(WHITE), painted(BLUE)], painted(GRASS, 15))
    sky = segment_sky_in_image(rgb, np.select([slope, ABOVE], [300.0, SKY_M], GROUND_M))
    assert sky[ABOVE & ~slope].mean() > 0.95
    assert not sky[slope].any()


def test_haze_that_is_darker_than_the_scene_is_not_sky() -> None:
    rgb = np.where(ABOVE[..., None], painted((140, 145, 150)), painted((230, 200, 180), 15))
    assert not segment_sky_in_image(rgb, np.where(ABOVE, SKY_M, GROUND_M)).any()

"""Tests sky segmentation: the sky may have any color, and having its usual colors is not enough."""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import pytest

from tests.support import scene
from tests.support.labeling import workspace
from worldreel.annotate.datasets.synthetic.raycast import poses
from worldreel.annotate.depth import sky as sky_module
from worldreel.annotate.depth.sky import Sky
from worldreel.annotate.instances.segmenter import Masks, Segment
from worldreel.shared.clip import AnnotatedClip, Cameras, Flow, Instances, RawDepth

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
DOME_M = 12 * np.exp(np.minimum(ROWS, HORIZON) / 80)
"""The depth that ZoeDepth gives a sky: that of a ceiling, which ends at 20 m."""
STREET_M = np.where(ABOVE, DOME_M, GROUND_M.clip(10, 20))
CLOUDS = np.where(25 + 5 * np.sin(COLUMNS / 9) < ROWS, -50, 0)[..., None]


def find_sky(clip: AnnotatedClip, *options) -> Sky:
    return sky_module.find_sky(clip, workspace(clip), *options)


def painted(color: tuple[int, int, int], noise: float = 0.0) -> np.ndarray:
    return np.add(color, np.random.default_rng(0).uniform(-noise, noise, (HEIGHT, WIDTH, 1)))


def make_clip(
    rgb: np.ndarray, z: np.ndarray, *, step_px: int = 0, pans: bool = False, **depth_fields: bool
) -> AnnotatedClip:
    """Builds a clip from frames and a network's depth `z`.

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
    return AnnotatedClip(id="land", rgb=frames, fps=8.0, source="land", frames=np.arange(count), **labels)


def segment_sky(rgb: np.ndarray, z: np.ndarray, **options) -> np.ndarray:
    """Returns the sky masks that are found without SAM. The arguments are those of `make_clip`."""
    return find_sky(make_clip(rgb, z, **options)).mask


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
    sky = segment_sky(np.stack([rgb] * 5), np.multiply.outer(scales, np.where(ABOVE, DOME_M, 20.0)))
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


def outlining(region: np.ndarray) -> Segment:
    """Stands in for SAM, and answers every prompt with `region`."""
    masks = Masks(logits=np.float32(np.where(region, 6, -6))[None, None], quality=np.float32([[0.95]]))
    return lambda rgb: lambda prompts: dict.fromkeys(prompts, masks)


def make_street(top: np.ndarray, z: np.ndarray = STREET_M, region: np.ndarray = ABOVE) -> AnnotatedClip:
    """Returns a clip of a fixed camera, with the image `top` in `region` and detailed scenery elsewhere."""
    return make_clip(np.stack([np.where(region[..., None], top, painted((90, 90, 80), 30))] * 3), z)


def verdict_of(sky: Sky, region: np.ndarray = ABOVE) -> str:
    """Names what nearly all of a region was found to be, and checks that nothing else was marked."""
    uncertain = np.zeros_like(sky.mask) if sky.uncertain is None else sky.uncertain
    assert (sky.mask | uncertain)[:, ~region].mean() < 0.02
    masks = {"sky": sky.mask, "uncertain": uncertain, "surface": ~(sky.mask | uncertain)}
    return next((name for name, mask in masks.items() if mask[:, region].mean() > 0.95), "mixed")


@pytest.mark.parametrize(
    ("top", "z", "expected"),
    [
        pytest.param(painted((190, 190, 200)) + CLOUDS, STREET_M, "sky", id="clouds"),
        pytest.param(painted((240, 170, 120)), STREET_M, "sky", id="dusk"),
        pytest.param(painted((20, 30, 60)), STREET_M, "sky", id="night"),
        pytest.param(painted(WHITE), STREET_M * ~ABOVE, "sky", id="no depth in the sky"),
        pytest.param(painted(BLUE), STREET_M / 4, "sky", id="landscape at the depth of a room"),
        pytest.param(painted(WHITE), np.where(ABOVE, SKY_M - 10 * ROWS, STREET_M), "sky", id="farthest at the zenith"),
        pytest.param(painted((20, 30, 60)), STREET_M / 4, "uncertain", id="night or dark ceiling"),
        pytest.param(painted((3, 3, 3)), STREET_M, "uncertain", id="night or unlit hall"),
        pytest.param(painted(WHITE), STREET_M / 4, "uncertain", id="overcast or bright ceiling"),
        pytest.param(painted(WHITE), np.where(ABOVE, 18, STREET_M) / 4, "surface", id="wall"),
        pytest.param(painted(WHITE), 30 * np.exp(-ROWS / 120), "surface", id="snow"),
        pytest.param(painted(WHITE), np.where(ABOVE, 40 * np.exp(-ROWS / 40), 22), "surface", id="road"),
        pytest.param(painted(WHITE), STREET_M * 0, "surface", id="no depth at all"),
    ],
)
def test_an_outlined_region_is_judged_by_its_depth_and_the_scene(top: np.ndarray, z: np.ndarray, expected: str) -> None:
    assert verdict_of(find_sky(make_street(top, z), outlining(ABOVE))) == expected


def test_a_white_facade_is_not_sky() -> None:
    facade = ABOVE & (COLUMNS < 60)
    clip = make_street(painted(WHITE), np.where(facade, 17, STREET_M), facade)
    assert verdict_of(find_sky(clip, outlining(facade)), facade) == "surface"


def test_a_textured_ceiling_is_not_sky() -> None:
    has_texture = COLUMNS[..., None] > 30  # SAM is prompted only at plain spots
    ceiling = np.where(has_texture, painted((200, 200, 200), 40), painted((200, 200, 200)))
    assert verdict_of(find_sky(make_street(ceiling), outlining(ABOVE))) == "surface"


def test_a_hazy_mountain_below_a_brighter_sky_is_not_sky() -> None:
    mountain = ABOVE & (ROWS > 4)
    clip = make_street(np.where(mountain[..., None], painted((150, 155, 165)), painted(WHITE)))
    assert verdict_of(find_sky(clip, outlining(mountain)), mountain) == "surface"


def test_a_white_region_that_reaches_the_bottom_of_the_frame_is_uncertain() -> None:
    fog = ABOVE | (COLUMNS < 30)
    assert verdict_of(find_sky(make_street(painted(WHITE), region=fog), outlining(fog)), fog) == "uncertain"


@pytest.mark.parametrize(("every", "expected"), [(1, {0, 4, 8}), (4, {0, 1, 2})])
def test_sam_is_prompted_in_a_few_of_the_trackers_keyframes_at_once(every: int, expected: set[int]) -> None:
    clip = make_clip(shaded_blue_over_grass(3), STREET_M)
    calls = []

    def predict(prompts: Mapping[int, np.ndarray]) -> dict[int, Masks]:
        calls.append(set(prompts))
        return outlining(ABOVE)(clip.rgb)(prompts)

    find_sky(clip, lambda rgb: predict, every)

    assert calls == [expected]


def test_the_sky_stays_sky_in_a_pan_although_the_network_later_gives_it_the_depth_of_a_wall() -> None:
    true_sky = np.stack([ABOVE] * 9)
    rgb = np.where(true_sky[..., None], painted(WHITE), painted(GRASS, 30))
    z = np.stack([STREET_M, *np.where(true_sky[4::4], 9, STREET_M)])

    sky = segment_sky(rgb, z, step_px=10, pans=True)

    assert (sky != true_sky).mean((1, 2)).max() < 0.01


def test_an_empty_sky_mask_of_another_tool_makes_the_sky_uncertain() -> None:
    clip = make_street(painted(BLUE))
    instances = Instances(ids=np.zeros(clip.shape, np.int32), sky=np.zeros(clip.shape, bool), source="tool")
    assert verdict_of(find_sky(clip.with_(instances=instances))) == "uncertain"


def test_a_region_with_measured_depth_is_not_sky() -> None:
    clip = make_street(painted(BLUE))
    measured = replace(clip.raw_depth, in_unit_of_cameras=True).with_scale_source("measured")
    assert verdict_of(find_sky(clip.with_(raw_depth=measured))) == "surface"


def test_sam_is_not_asked_if_the_depth_network_marks_the_sky() -> None:
    clip = make_street(painted(BLUE), STREET_M * ~ABOVE)
    clip = clip.with_(raw_depth=replace(clip.raw_depth, marks_sky=True))
    assert verdict_of(find_sky(clip, lambda rgb: pytest.fail("SAM was asked"))) == "sky"

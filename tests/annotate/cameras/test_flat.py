"""Planes, screens and drawings get no trusted depth and no meters, whatever a network says.

Scenes from a tripod keep both.
"""

import cv2
import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from tests.support import cards, jointed
from tests.support.curation import judge
from tests.support.labeling import bare, label
from worldreel.annotate.cameras import drawings
from worldreel.curate import measure
from worldreel.shared.clip import AnnotatedClip, RawDepth

FRAMES, HEIGHT, WIDTH = 9, 128, 192
INTRINSICS = np.array([[170.0, 0, WIDTH / 2], [0, 170, HEIGHT / 2], [0, 0, 1]])


def texture() -> np.ndarray:
    rng = np.random.default_rng(0)
    octaves = (cv2.resize(rng.normal(size=(n, n, 3)), (512, 512), interpolation=cv2.INTER_CUBIC) for n in (16, 48, 128))
    return (128 + 22 * sum(octaves)).clip(0, 255).astype(np.uint8)


def page() -> np.ndarray:
    image = np.full((512, 512, 3), 245, np.uint8)
    for row in range(10, 512, 16):
        cv2.putText(image, f"line {row} of a page with some text " * 3, (row % 7, row), 0, 0.4, (20, 20, 60), 1, 16)
    return image


def film(plane: np.ndarray, degrees: tuple, travel: tuple, slant_deg: float = 0) -> np.ndarray:
    """Renders a textured plane at distance 1, while the camera rotates by `degrees` and translates by `travel`."""
    frames = []
    for share in np.linspace(-0.5, 0.5, FRAMES):
        rotation = Rotation.from_rotvec(share * np.array(degrees) + (0, slant_deg, 0), degrees=True).as_matrix()
        x, y, z = share * np.array(travel) - (np.tan(np.radians(slant_deg)), 0, 1)
        to_plane = np.array([[170, 0, 256], [0, 170, 256], [0, 0, 1]]) @ [[-z, 0, x], [0, -z, y], [0, 0, 1]] @ rotation
        flags = cv2.INTER_CUBIC | cv2.WARP_INVERSE_MAP
        frames.append(cv2.warpPerspective(plane, to_plane @ np.linalg.inv(INTRINSICS), (WIDTH, HEIGHT), flags=flags))
    return np.stack(frames)


def annotate(rgb: np.ndarray, z: np.ndarray) -> AnnotatedClip:
    clip = AnnotatedClip(id="clip", rgb=rgb, fps=8.0, source="rendered", frames=np.arange(len(rgb)))
    raw = RawDepth(z=z, valid=z > 0, metric=True, source="network")
    return label(bare(clip, raw_depth=raw), "depth.kind=moge2", depth=None, until="alignment")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "plane", "motion"),
    [
        ("planar", texture, ((0, 0, 6), (0, 0.3, 0))),
        ("planar", texture, ((0, 0, 0), (0.3, 0, 0), 20)),
        ("planar", page, ((0, 0, 0), (0, 0.25, 0))),
        ("drawn", page, ((0, 0, 0), (0, 0, 0))),
    ],
    ids=["fields below a drone", "a slanted wall", "a page that scrolls", "a slide"],
)
def test_footage_of_a_flat_surface_is_flagged_loses_metric_scale_and_fails_curation(
    flag: str, plane, motion: tuple
) -> None:
    """The depth network wrongly predicts relief and a metric scale for it."""
    relief = np.tile(np.linspace(3, 2, HEIGHT, dtype=np.float32)[:, None], (FRAMES, 1, WIDTH))

    clip = annotate(film(plane(), *motion), relief)

    assert flag in clip.cameras.flags
    assert (clip.depth.metric, clip.cameras.metric) == (False, False)
    assert judge(measure.scores(clip))["degenerate"][0] == "fail"


@pytest.mark.slow
@pytest.mark.parametrize("camera", jointed.CAMERAS)
def test_room_is_not_flagged_as_flat_and_keeps_its_metric_scale(camera: str) -> None:
    truth = jointed.scene(0, camera=camera, frames=FRAMES, height=HEIGHT, width=WIDTH).clip

    clip = annotate(truth.rgb, truth.depth.z)

    assert not {"planar", "drawn"} & set(clip.cameras.flags)
    assert clip.depth.metric
    assert judge(measure.scores(clip)).get("degenerate", ("pass",))[0] != "fail"

    # A fixed camera cannot reveal its focal length.
    assert camera != "fixed" or "focal_weak" in clip.cameras.flags


def test_a_dark_or_overexposed_frame_is_no_drawing() -> None:
    for change in (-150, 150):
        assert not drawings.is_graphic((texture().astype(int) + change).clip(0, 255).astype(np.uint8)[None])


def record(shifts_px: list[int], bars: slice | None, zoom: int = 1) -> np.ndarray:
    """Returns the compressed frames of a shifting photograph, under a toolbar with three lines in the rows `bars`."""
    frames = np.stack([texture()[:240, shift : shift + 368] for shift in shifts_px])
    if bars is not None:
        frames[:, bars] = np.repeat([200, 250, 150], 10)[:, None, None]
    enlarged = frames.repeat(zoom, axis=1).repeat(zoom, axis=2)
    return np.stack([cv2.imdecode(cv2.imencode(".jpg", frame)[1], cv2.IMREAD_COLOR) for frame in enlarged])


DRAGGED, STEADY = [0, 0, 0, 0, 20, 40, 40, 40, 40], list(range(0, 45, 5))


@pytest.mark.parametrize(
    ("shifts_px", "bars", "zoom", "is_graphic"),
    [
        (DRAGGED, slice(0, 30), 1, True),
        (DRAGGED, slice(0, 30), 2, True),
        ([0] * 9, None, 1, False),
        ([0] * 9, slice(190, 220), 1, False),
        (STEADY, slice(0, 30), 1, False),
    ],
    ids=["a map in a window", "a larger window", "a tripod", "a tripod with a news banner", "a game with a display"],
)
def test_photograph_is_a_screen_recording_only_if_it_is_held_and_has_a_toolbar(
    shifts_px: list[int], bars: slice | None, zoom: int, is_graphic: bool
) -> None:
    assert drawings.is_graphic(record(shifts_px, bars, zoom)) == is_graphic


@pytest.mark.parametrize(("levels", "is_graphic"), [((60, 160), True), ((0, 30), False)], ids=["slide", "night"])
def test_bright_details_on_a_gradient_are_a_drawing_unless_the_gradient_is_dark(
    levels: tuple[int, int], is_graphic: bool
) -> None:
    image = np.tile(np.linspace(*levels, 368).astype(np.uint8)[:, None], (240, 1, 3))
    for row in (60, 120, 180):
        cv2.putText(image, "A line of text", (30, row), 0, 1.2, (255, 255, 255), 2, 16)
    assert drawings.is_graphic(image[None]) == is_graphic


def test_subject_before_a_plain_backdrop_or_a_clear_sky_is_no_drawing() -> None:
    sky = np.tile(np.linspace(160, 220, 240).astype(np.uint8)[:, None, None], (1, 368, 3))
    cv2.ellipse(sky, (180, 100), (20, 5), 15, 0, 360, (30, 30, 30), -1)

    assert not drawings.is_graphic(sky[None])
    assert not drawings.is_graphic(cards.studio().rgb)


def test_held_photograph_beside_a_side_panel_is_a_screen_recording() -> None:
    frames = record(DRAGGED, None)
    frames[:, :, :30] = np.repeat([200, 250, 150], 10)[:, None]

    assert drawings.is_graphic(frames)


def test_label_on_a_fixed_camera_is_no_toolbar() -> None:
    frames = record([0] * 9, None)
    frames[:, 16:32, 16:144] = 20

    assert not drawings.is_graphic(frames)


def test_level_ledge_of_a_textured_building_is_no_toolbar() -> None:
    """Its edges are straight, but neither of their sides has a constant gray level."""
    frames = record([0] * 9, None) // 2
    frames[:, 40:70] += 120

    assert not drawings.is_graphic(frames)


def test_scoreboard_on_a_fixed_camera_is_no_toolbar() -> None:
    """Its two rows have three ruled lines, but none of them crosses the image."""
    frames = record([0] * 9, None)
    frames[:, 12:32, 80:286] = 20
    frames[:, 32:52, 80:286] = 250

    assert not drawings.is_graphic(frames)


def test_banner_does_not_make_a_calm_scene_a_drawing() -> None:
    image = np.tile(np.linspace(60, 160, 368).astype(np.uint8)[:, None], (240, 1, 3))
    is_banner = np.indices(image.shape[:2])[0] > 165
    image[is_banner] = 10
    for row in (190, 225):
        cv2.putText(image, "A long line of small text", (10, row), 0, 0.8, (255, 255, 255), 2, 16)

    assert drawings.is_graphic(image[None])
    assert not drawings.is_graphic(image[None], is_banner)

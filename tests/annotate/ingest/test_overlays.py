"""What is fixed to the frame is masked; what only stands still in the scene is not."""

import tempfile
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from tests.support import disturbances, videos
from tests.support.disturbances import overlaid, panning
from worldreel.annotate.fixed import masks
from worldreel.annotate.ingest import overlays
from worldreel.annotate.ingest.cut import Cut, load_clip, screen_and_cut
from worldreel.annotate.ingest.overlays import round_border
from worldreel.annotate.ingest.screen import Screen
from worldreel.shared import video
from worldreel.shared.shards import codecs

SIZE = (240, 368)


@pytest.fixture(scope="module")
def scene() -> np.ndarray:
    return panning(21, *SIZE)


def find_overlays_after_compression(frames: np.ndarray) -> np.ndarray | None:
    """Compresses frames like a typical source video, and returns the overlay mask of the decoded frames."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "a.mp4")
        videos.write(path, list(frames), fps=8, options={"crf": "23", "preset": "faster"})
        return overlays.find(codecs.decode_rgb(path.read_bytes()), 8.0)


@pytest.mark.slow
@pytest.mark.parametrize("overlay", disturbances.OVERLAYS)
def test_overlays_are_masked(overlay: Callable, scene: np.ndarray) -> None:
    frames, covered = overlaid(scene, overlay)
    mask = find_overlays_after_compression(frames)
    assert mask[covered].mean() > 0.95
    assert (mask & ~covered).mean() < 0.06
    assert not mask[~covered.any((1, 2))].any(), "a pause between subtitles has no mask"


@pytest.mark.parametrize("solid", [disturbances.hood, disturbances.gripper])
def test_object_that_travels_with_the_camera_is_no_overlay(solid: Callable, scene: np.ndarray) -> None:
    assert overlays.find(overlaid(scene, solid)[0], 8.0) is None


def test_subtitles_stay_masked_beside_a_hood(scene: np.ndarray) -> None:
    frames, covered = overlaid(overlaid(scene, disturbances.hood)[0], disturbances.subtitles)

    assert overlays.find(frames, 8.0)[covered].mean() > 0.95


def test_only_short_marks_on_a_solid_object_are_dropped() -> None:
    solid = np.zeros((30, 200), bool)
    solid[10:] = True
    above, across, line = np.zeros((3, 30, 200), bool)
    above[6:9, :8] = across[8:12, 10:18] = line[20:25, 20:] = True

    assert (masks.drop_marks(above | across | line, solid) == above | line).all()


def test_round_border_is_found_off_center_despite_gray_corners_and_a_glare(scene: np.ndarray) -> None:
    rows, columns = np.indices(scene.shape[1:3])
    is_outside = np.hypot(rows - 0.4 * len(rows), columns - 0.44 * columns.shape[1]) > 0.52 * columns.shape[1]
    gray = np.where(is_outside, np.uint8(36), scene[..., 1].clip(min=70))
    gray[3, is_outside] = 90

    mask = round_border.find(gray)

    assert mask[is_outside].mean() > 0.95
    assert (mask & ~is_outside).mean() < 0.05


def test_dim_round_image_keeps_its_border_if_black_is_lifted(scene: np.ndarray) -> None:
    height, width = scene.shape[1:3]
    rows, columns = np.indices((height, width))
    is_outside = np.hypot(rows - height / 2, columns - width / 2) > 0.48 * width
    gray = np.where(is_outside, np.uint8(24), 38 + scene[..., 1] // 20)

    mask = round_border.find(gray)

    assert mask[is_outside].mean() > 0.95
    assert (mask & ~is_outside).mean() < 0.05


def test_round_border_is_found_if_one_side_is_brighter(scene: np.ndarray) -> None:
    height, width = scene.shape[1:3]
    rows, columns = np.indices((height, width))
    is_outside = np.hypot(rows - height / 2, columns - width / 2) > 0.48 * width

    mask = round_border.find(np.where(is_outside, 24 + 16 * columns // width, scene[..., 1]).astype(np.uint8))

    assert mask[is_outside].mean() > 0.95


def test_dark_corners_are_no_border_unless_they_are_round(scene: np.ndarray) -> None:
    height, width = scene.shape[1:3]
    rows, columns = np.indices((height, width))
    is_lit = np.abs(rows / height - 0.5) + np.abs(columns / width - 0.5) < 0.6

    assert not round_border.find(scene[..., 1] * is_lit).any()


@pytest.mark.parametrize("overlay", [disturbances.subtitles, disturbances.ticker])
def test_changing_text_is_masked_before_a_static_camera(overlay: Callable, scene: np.ndarray) -> None:
    frames, covered = overlaid(scene[[0] * 21], overlay)
    mask = find_overlays_after_compression(frames)
    assert mask[covered].mean() > 0.95
    assert (mask & ~covered).mean() < 0.06


@pytest.mark.parametrize("what", ["pan", "tripod", "passing train", "followed subject", "plain sky", "plain floor"])
def test_static_or_plain_scenery_is_not_masked_as_an_overlay(what: str, scene: np.ndarray) -> None:
    frames = scene.copy()
    other = panning(21, *SIZE, seed=1, pace=(4, 0))
    match what:
        case "tripod":
            frames[:] = scene[0]
            for t, frame in enumerate(frames):
                frame[80:200, 10 * t : 10 * t + 90] = other[0, :120, :90]
        case "passing train":
            frames[:] = scene[0]
            frames[:, 50:190] = other[:, 50:190]
        case "followed subject":
            y, x = np.indices(SIZE)
            subject = np.hypot(y - 130, x - 180) < 40
            frames[:, subject] = other[0, subject]
        case "plain sky":
            frames = other
            frames[:, :44] = 210
        case "plain floor":
            frames = other
            for t, frame in enumerate(frames):
                frame[190 + t // 7 :] = 40

    assert find_overlays_after_compression(frames) is None


def test_uncropped_black_bars_are_masked(scene: np.ndarray) -> None:
    mask = find_overlays_after_compression(disturbances.in_bars(scene[:9, :, :200], 84, 0, 84, 0))
    assert mask[:, :, :84].all()
    assert not mask[:, :, 90:278].any()


@pytest.mark.slow
def test_loaded_clip_has_a_full_resolution_logo_mask_unless_masking_is_off(tmp_path: Path) -> None:
    frames, covered = overlaid(panning(9, 320, 480, pace=(5, 2)), disturbances.logo)
    cut = Cut(frames=9, height=320, width=480)
    uri = videos.write(tmp_path / "a.mp4", frames, fps=8, options={"preset": "veryfast"})
    (span,) = screen_and_cut(video.probe(uri), cut, Screen())

    mask = load_clip(span, cut).overlay

    assert mask[covered].all()
    assert mask.mean() < 2 * covered.mean()
    assert load_clip(span, cut.changed(layout={"mask_overlays": False})).overlay is None


@pytest.mark.slow
def test_loaded_clip_has_a_mask_of_its_webcam_inset_unless_edits_are_ignored(tmp_path: Path) -> None:
    frames = panning(21, 240, 368)
    frames[:, :90, :92] = panning(1, 90, 92, seed=3)
    frames[:, :45, 89] = 255  # this edge hides the inset from the search for other overlays
    cut = Cut(frames=21, height=240, width=368)
    uri = videos.write(tmp_path / "a.mp4", frames, fps=8, options={"preset": "ultrafast", "crf": "0"})
    (span,) = screen_and_cut(video.probe(uri), cut, Screen())

    assert load_clip(span, cut).overlay[:, :90, :92].all()
    assert load_clip(span, cut.without("edits")).overlay is None

"""Encoding noise, plain backgrounds and dark scenery must not trigger the rules for edited video."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.annotate.ingest.test_layout import CUT, layout_of, spans_of, sphere, without_lens_search
from tests.support import videos
from tests.support.disturbances import at_rate, panning
from worldreel.annotate.ingest.cut import Cut, screen_and_cut
from worldreel.annotate.ingest.layout import Layout, find_seams
from worldreel.annotate.ingest.screen import Range, Screen
from worldreel.annotate.ingest.shots import CutDetector
from worldreel.shared import video

BACKGROUNDS = {
    "white": 255,
    "black": 0,
    "green": (0, 177, 64),
    "vertical gradient": np.linspace(120, 240, 108)[:, None, None],
    "vignette": 240 - 40 * np.linspace(-1, 1, 192)[:, None] ** 2,
}


def fixed_camera(count: int, *, has_motion: bool = True) -> np.ndarray:
    """Makes frames of a still scene, in which one small object may move."""
    frames = panning(count, pace=(0, 0))
    if has_motion:
        frames[:, 50:66, 70:86] = 255 * (panning(count, 16, 16, seed=1, pace=(2, 0)) > 125)
    return frames


def with_keyframe_noise(frames: np.ndarray, interval: int) -> np.ndarray:
    """Adds blocks of noise that change only at keyframes, as an encoder does."""
    count, height, width, _ = frames.shape
    noise = np.random.default_rng(0).normal(0, 3, (count, height // 4, width // 4, 3))
    noise = noise[np.arange(count) // interval].repeat(4, axis=1).repeat(4, axis=2)
    return (frames + noise).clip(0, 255).astype(np.uint8)


def first_clip_frames(folder: Path, frames: np.ndarray, cut: Cut = CUT) -> list[int]:
    uri = videos.write(folder / "a.mp4", frames, options={"qp": "0", "preset": "ultrafast"})
    return screen_and_cut(video.probe(uri), without_lens_search(cut), Screen())[0].frames.tolist()


def find_cuts(frames: np.ndarray, cut: Cut = CUT) -> list[int]:
    detector = CutDetector(cut)
    return [number for frame in frames for number in detector.add(frame)]


@pytest.mark.parametrize("background", BACKGROUNDS)
@pytest.mark.parametrize("center_x", [45, 60])
def test_a_subject_before_a_plain_background_is_no_panorama(background: str, center_x: int) -> None:
    is_subject = cv2.circle(np.zeros((108, 192), np.uint8), (center_x, 54), 42, 1, cv2.FILLED)
    frames = np.where(is_subject[..., None], panning(8, 108, 192), BACKGROUNDS[background]).astype(np.uint8)

    assert layout_of(frames) == Layout()


def test_a_panorama_with_a_plain_sky_is_recognized() -> None:
    frames = sphere(8)
    frames[:, :55] = 200

    assert layout_of(frames).reason.startswith("360° video")


@pytest.mark.parametrize(("interval", "has_motion"), [(2, True), (4, True), (2, False)])
def test_frames_between_noisy_keyframes_are_not_dropped_as_duplicates(
    interval: int, has_motion: bool, tmp_path: Path
) -> None:
    frames = with_keyframe_noise(fixed_camera(36, has_motion=has_motion), interval)

    assert first_clip_frames(tmp_path, frames) == list(range(9))


def test_static_beginning_is_not_dropped_as_duplicates_because_of_later_motion(tmp_path: Path) -> None:
    frames = panning(24, pace=(1, 0))[[0] * 16 + list(range(24))]

    assert first_clip_frames(tmp_path, with_keyframe_noise(frames, 2)) == list(range(9))


def test_repeats_are_dropped_where_only_a_small_object_moves(tmp_path: Path) -> None:
    frames = at_rate(with_keyframe_noise(fixed_camera(18), 1), 12, 24)

    assert first_clip_frames(tmp_path, frames) == list(range(0, 18, 2))


def test_repeats_are_dropped_behind_an_animation_at_the_full_rate(tmp_path: Path) -> None:
    frames = at_rate(panning(18), 12, 24)
    frames[:, :16, :16] = panning(36, 16, 16, seed=1)

    assert first_clip_frames(tmp_path, frames) == list(range(0, 18, 2))


def gray_scene_with_keyframes() -> np.ndarray:
    """The hue of gray pixels is random, so it changes completely at each keyframe."""
    return with_keyframe_noise(fixed_camera(24)[..., [0, 0, 0]], 8)


def test_a_keyframe_in_a_gray_scene_is_no_cut() -> None:
    assert find_cuts(gray_scene_with_keyframes()) == []


def test_a_jump_cut_soon_after_a_keyframe_is_found() -> None:
    frames = gray_scene_with_keyframes()
    frames[11:, :, :64] = panning(1, 120, 64, seed=5)

    assert find_cuts(frames) == [11]


def scene_below_a_dark_ceiling() -> np.ndarray:
    frames = panning(9, pace=(3, 0))
    frames[:, :14] = 8
    frames[:, :20, 40:] = 8
    return frames


def test_a_dark_ceiling_with_an_uneven_edge_is_no_black_bar(tmp_path: Path) -> None:
    (span,) = spans_of(tmp_path, scene_below_a_dark_ceiling())

    assert span.source_map.crop == (0, 0, 160, 120)


def test_confirm_off_reproduces_the_false_cuts_duplicates_and_bars_of_earlier_releases(tmp_path: Path) -> None:
    cut = CUT.without("confirm")

    assert find_cuts(gray_scene_with_keyframes(), cut) == [8, 16]
    assert first_clip_frames(tmp_path, with_keyframe_noise(fixed_camera(36), 2), cut) == list(range(0, 18, 2))
    assert spans_of(tmp_path, scene_below_a_dark_ceiling(), cut)[0].source_map.crop == (0, 20, 160, 120)


def small_subject(background: int, *, has_motion: bool = True) -> np.ndarray:
    frames = np.full((9, 180, 320, 3), background, np.uint8)
    for number, frame in enumerate(frames):
        left = 100 + number * has_motion
        frame[80:86, left : left + 6] = abs(background - 70)
    return frames


def skip_reason(folder: Path, frames: np.ndarray, cut: Cut = CUT, **ranges: Range) -> str:
    uri = videos.write(folder / "a.mp4", frames, options={"qp": "0", "preset": "ultrafast"})
    return screen_and_cut(video.probe(uri), cut, Screen(**ranges))[0].reason


@pytest.mark.parametrize("background", [0, 255])
def test_a_small_moving_subject_is_neither_blank_nor_frozen(tmp_path: Path, background: int) -> None:
    assert skip_reason(tmp_path, small_subject(background)) == ""


def test_a_small_subject_that_never_moves_is_frozen(tmp_path: Path) -> None:
    assert "frozen" in skip_reason(tmp_path, small_subject(0, has_motion=False))


def test_sensor_noise_in_the_dark_is_no_subject(tmp_path: Path) -> None:
    noise = np.random.default_rng(0).normal(1, 4, (9, 120, 160, 1)).clip(min=0)

    assert "luminance" in skip_reason(tmp_path, noise.repeat(3, axis=-1).astype(np.uint8))


def test_compressed_dark_noise_is_not_mistaken_for_a_moving_subject(tmp_path: Path) -> None:
    noise = np.random.default_rng(0).normal(1, 4, (9, 180, 320, 1)).clip(min=0)
    uri = videos.write(tmp_path / "a.mp4", noise.repeat(3, axis=-1).astype(np.uint8), options={"crf": "23"})

    assert "luminance" in screen_and_cut(video.probe(uri), CUT, Screen())[0].reason


def test_dark_clip_with_a_moving_subject_is_skipped_with_a_custom_threshold_or_confirm_off(tmp_path: Path) -> None:
    assert "luminance" in skip_reason(tmp_path, small_subject(0), luminance=Range(min=20))
    assert "luminance" in skip_reason(tmp_path, small_subject(0), CUT.without("confirm"))


def test_slow_motion_between_coarse_keyframes_is_not_dropped(tmp_path: Path) -> None:
    frames = fixed_camera(36, has_motion=False)
    frames[:, 48:64, 48:64] = 6 * np.arange(36)[:, None, None, None]
    frames[:, :16, :16] = 100 + 45 * (np.arange(36) // 6 % 2)[:, None, None, None]

    assert first_clip_frames(tmp_path, with_keyframe_noise(frames, 6)) == list(range(9))


def test_motion_between_irregular_repeats_is_no_cut() -> None:
    frames = panning(12, pace=(3, 0))[[0, 0, 1, 1, 2, 3, 4, 5, 6, 7]]

    assert find_cuts(frames, CUT.without("confirm")) == [2]
    assert find_cuts(frames) == []


def test_compression_block_edges_are_not_mistaken_for_split_screen_borders() -> None:
    lumas = list(panning(3, 15, 20)[..., 0].repeat(8, axis=1).repeat(8, axis=2))

    assert find_seams(lumas, confirm=False)
    assert not find_seams(lumas, confirm=True)


@pytest.mark.slow
def test_duplicate_frames_are_still_dropped_after_the_motion_stops(tmp_path: Path) -> None:
    recorded = panning(36, pace=(2, 0))[np.minimum(np.arange(64), 35)]
    frames = with_keyframe_noise(recorded, 1).repeat(2, axis=0)

    assert first_clip_frames(tmp_path, frames, CUT.changed(frames=61, keep_rest=False)) == list(range(0, 122, 2))

"""Bars, padding, stereo, repeated frames and what cannot be used: from a file to its clips."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import disturbances, videos
from tests.support.disturbances import at_rate, in_bars, in_blurred_padding, panning
from worldreel.annotate.ingest import layout, repeats
from worldreel.annotate.ingest.cut import Cut, Span, load_clip, screen_and_cut
from worldreel.annotate.ingest.layout import Layout, LayoutOptions
from worldreel.annotate.ingest.screen import Screen
from worldreel.shared import video

CUT = Cut(frames=9, fps=24, height=96, width=128)
H264 = {"preset": "veryfast", "crf": "23", "g": "30"}


def without_lens_search(cut: Cut) -> Cut:
    """Turns off the search for a fisheye lens, which takes longer than cutting a small video."""
    return cut.changed(layout=cut.layout.changed(undistort=False))


def spans_of(folder: Path, frames: np.ndarray, cut: Cut = CUT, fps: int = 24, crf: str = H264["crf"]) -> list[Span]:
    uri = videos.write(folder / "a.mp4", frames, fps=fps, options=H264 | {"crf": crf})
    return screen_and_cut(video.probe(uri), without_lens_search(cut), Screen())


def lumas(frames: np.ndarray) -> list[np.ndarray]:
    return [cv2.cvtColor(frame, cv2.COLOR_RGB2YCrCb)[..., 0] for frame in frames]


def layout_of(frames: np.ndarray) -> Layout:
    return layout.find(lumas(frames), frames.shape[1:3], 1.0, LayoutOptions())


@pytest.mark.parametrize(
    ("bars", "color"),
    [((0, 20, 0, 20), 0), ((60, 0, 60, 0), 0), ((0, 10, 0, 34), 0), ((0, 0, 24, 0), 0), ((20, 14, 20, 14), 255)],
    ids=["letterbox", "pillarbox", "off center", "one bar", "white frame"],
)
def test_letterbox_bars_and_borders_are_cropped(bars: tuple[int, int, int, int], color: int, tmp_path: Path) -> None:
    scene = panning(9)

    (span,) = spans_of(tmp_path, in_bars(scene, *bars, color))
    clip = load_clip(span, CUT)

    assert clip.source_map.crop == (bars[0], bars[1], bars[0] + 160, bars[1] + 120)
    assert clip.overlay is None
    assert span.scores["aspect"] == pytest.approx(4 / 3)
    expected = np.stack([cv2.resize(frame, (128, 96), interpolation=cv2.INTER_AREA) for frame in scene])
    assert np.abs(clip.rgb.astype(int) - expected).mean() < 12


def in_soft_bars(scene: np.ndarray) -> np.ndarray:
    return np.stack([cv2.GaussianBlur(frame, (0, 0), 3) for frame in in_bars(scene, 40, 0, 40, 0)])


def test_bars_with_blurred_edges_are_cropped_unless_the_option_is_off(tmp_path: Path) -> None:
    frames = in_soft_bars(panning(9))

    (span,) = spans_of(tmp_path, frames)
    (uncropped_span,) = spans_of(tmp_path, frames, CUT.without("soft_bars"))

    assert span.source_map.crop == pytest.approx((43, 0, 197, 120), abs=2)
    assert uncropped_span.source_map.crop == (0, 0, 240, 120)


def test_a_bar_beside_a_dark_part_of_the_scene_is_cropped_like_the_opposite_bar() -> None:
    scene = panning(8)
    scene[:, :90, -30:] = 0

    assert layout_of(in_bars(scene, 40, 0, 40, 0)).crop == (40, 0, 200, 120)


def test_a_scene_that_fades_to_black_on_both_sides_is_not_cropped() -> None:
    brightness = np.interp(np.arange(240), (20, 100, 140, 220), (0, 1, 1, 0))
    frames = (panning(8, width=240) * brightness[:, None]).astype(np.uint8)

    assert layout_of(frames) == Layout()


def test_portrait_video_in_blurred_padding_gives_portrait_clips(tmp_path: Path) -> None:
    (span,) = spans_of(tmp_path, in_blurred_padding(panning(9, 180, 120), 100))
    assert span.source_map.crop == pytest.approx((100, 0, 220, 180), abs=1)
    assert load_clip(span, CUT).shape == (9, 128, 96)


def test_bars_with_subtitles_are_cropped_but_a_strip_with_a_date_is_not() -> None:
    subtitled = in_bars(panning(8), 0, 24, 0, 24)
    for frame in subtitled:
        cv2.putText(frame, "Hello there", (30, 160), cv2.FONT_HERSHEY_SIMPLEX, 0.5, (255, 255, 255))
    assert layout_of(subtitled).crop == (0, 24, 160, 144)
    assert layout_of(disturbances.overlaid(panning(8, 240, 368), disturbances.strip)[0]) == Layout()


def test_plain_backgrounds_dark_scenes_and_tiled_walls_are_neither_cropped_nor_skipped() -> None:
    sky = panning(8, pace=(3, 0))
    dark = panning(8) // 6
    sky[:, :40] = 200
    tiles = cv2.resize(panning(1, 12, 24)[0], None, fx=10, fy=10, interpolation=cv2.INTER_NEAREST)
    wall = np.stack([tiles[:, 7 * t :][:, :160] for t in range(8)])
    on_black = panning(8) * (np.hypot(*(np.indices((120, 160)).T - (60, 80)).T) < 50)[..., None]

    assert layout_of(on_black) == layout_of(sky) == layout_of(dark) == layout_of(wall) == Layout()


@pytest.mark.slow
def test_letterbox_crop_of_a_long_video_is_not_misled_by_its_title(tmp_path: Path) -> None:
    title = np.zeros((130, 80, 64, 3), np.uint8)
    title[:, 30:50, 10:54] = 255
    spans = spans_of(tmp_path, np.concatenate((title, in_bars(panning(300, 48, 64, pace=(1, 0)), 0, 16, 0, 16))))
    assert {span.source_map.crop for span in spans} == {(0, 16, 64, 64)}


@pytest.mark.parametrize(
    ("axis", "squeezed", "crop"), [(2, False, (0, 0, 160, 120)), (2, True, (0, 0, 80, 120)), (1, True, (0, 0, 160, 60))]
)
def test_stereo_video_is_cropped_to_one_view_with_the_right_aspect_ratio(
    axis: int, squeezed: bool, crop: tuple[int, ...], tmp_path: Path
) -> None:
    scene = panning(9, width=166)
    stereo_frames = np.concatenate((scene[:, :, :160], scene[:, :, 6:]), axis)
    if squeezed:
        stereo_frames = np.stack(
            [cv2.resize(frame, (160, 120), interpolation=cv2.INTER_AREA) for frame in stereo_frames]
        )

    (span,) = spans_of(tmp_path, stereo_frames)

    assert span.source_map.crop == crop
    assert span.scores["aspect"] == pytest.approx(4 / 3)


def sphere(count: int) -> np.ndarray:
    """Renders equirectangular 360° frames of a camera that rotates inside a sphere with a wavy texture."""
    latitude, longitude = np.meshgrid(np.linspace(-1.56, 1.56, 96), np.arange(192) / 96 * np.pi, indexing="ij")
    waves = np.random.default_rng(0).normal(0, 6, (3, 12, 3))
    frames = []
    for angle in (longitude + 0.05 * t for t in range(count)):
        rays = np.stack((np.cos(latitude) * np.cos(angle), np.cos(latitude) * np.sin(angle), np.sin(latitude)), -1)
        frames.append(125 + 18 * np.sin(np.tensordot(rays, waves, 1)).sum(2))
    return np.clip(frames, 0, 255).astype(np.uint8)


@pytest.mark.parametrize("name", ["360° video", "split screen"])
def test_panoramas_and_split_screens_are_skipped_unless_the_option_is_off(name: str, tmp_path: Path) -> None:
    frames = sphere(9) if name == "360° video" else np.concatenate((panning(9), panning(9, seed=1, pace=(1, 2))), 2)
    # In so small a 360° video, stronger compression hides that the borders meet.
    crf = "18" if name == "360° video" else H264["crf"]

    (span,) = spans_of(tmp_path, frames, crf=crf)
    assert span.reason.startswith(f"{name}: ")

    (span,) = spans_of(tmp_path, frames, CUT.changed(layout={"screen_unsupported": False}), crf=crf)
    assert span.reason == ""


@pytest.mark.parametrize(("fps", "stored_fps", "count"), [(12, 30, 25), (24, 30, 129), (24, 60, 49), (24, 25, 97)])
def test_duplicate_frames_from_a_rate_conversion_are_dropped(
    fps: int, stored_fps: int, count: int, tmp_path: Path
) -> None:
    numbers = at_rate(np.arange(count + 1), fps, stored_fps)
    cut = Cut(frames=count, fps=fps, height=48, width=64)

    (span,) = spans_of(tmp_path, panning(count + 1, 48, 64)[numbers], cut, stored_fps)

    assert (span.reason, span.fps) == ("", fps)
    assert numbers[span.frames].tolist() == list(range(count))


def test_pauses_and_stutters_are_not_mistaken_for_a_rate_conversion() -> None:
    scene = panning(60, 48, 64)
    for repeated in ([20] * 30, [7, 9, 31, 44]):
        assert not repeats.find(lumas(scene[sorted([*range(60), *repeated])])).any()


def test_cropping_and_deduplication_can_be_disabled_and_a_crop_changes_the_clip_id(tmp_path: Path) -> None:
    frames = in_bars(at_rate(panning(12), 12, 24), 0, 20, 0, 20)

    (plain, *_) = spans_of(tmp_path, frames, CUT.changed(layout={"crop": False, "drop_repeats": False}, threshold=99))
    assert (plain.source_map.crop, plain.frames.tolist()) == ((0, 0, 160, 160), list(range(9)))

    (cropped, *_) = spans_of(tmp_path, frames, CUT.changed(layout={"drop_repeats": False}, threshold=99))
    assert cropped.frames.tolist() == plain.frames.tolist()
    assert cropped.id != plain.id

"""Clips map back to their source, are read again from it, and are pinhole images whatever the lens."""

from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch

from tests.support import videos
from tests.support.disturbances import in_bars, panning
from worldreel.annotate.ingest.cut import Cut, find_clips, load_clip
from worldreel.annotate.ingest.screen import Screen
from worldreel.annotate.ingest.video_options import KnownCamera
from worldreel.shared import video
from worldreel.shared.clip import AnnotatedClip, Clip
from worldreel.shared.config.store import Store
from worldreel.shared.errors import InputError
from worldreel.shared.geometry import distortion
from worldreel.shared.shards import members
from worldreel.shared.source_map import SourceMap, load_frames

CUT = Cut(frames=5, fps=24, height=96, width=128)
LENSES = [("radial_tangential", (-0.25, 0.06, 0.004, -0.003, 0.001)), ("fisheye", ()), ("fisheye", (0.05, -0.01))]


def clips_of(uri: str, camera: KnownCamera | None = None) -> list[Clip]:
    spans = []
    find_clips(video.probe(uri), CUT, Screen(), spans.extend, camera=camera)
    return [load_clip(span, CUT) for span in spans if not span.reason]


@pytest.mark.parametrize(("model", "coefficients"), LENSES)
def test_lens_distortion_matches_opencv_and_is_invertible_and_differentiable(model: str, coefficients: tuple) -> None:
    xy = np.vstack((np.zeros(2), np.random.default_rng(0).uniform(-0.8, 0.8, (50, 2))))
    if model == "fisheye":
        expected = cv2.fisheye.distortPoints(xy[None], np.eye(3), np.array((*coefficients, 0, 0, 0, 0)[:4], float))[0]
    else:
        points = np.c_[xy, np.ones(len(xy))]
        expected = cv2.projectPoints(points, np.zeros(3), np.zeros(3), np.eye(3), np.array(coefficients))[0][:, 0]

    assert distortion.distort(xy, model, coefficients) == pytest.approx(expected, abs=1e-9)
    assert distortion.undistort(expected, model, coefficients) == pytest.approx(xy, abs=1e-6)

    values = [torch.tensor(value, dtype=torch.float64, requires_grad=True) for value in (xy[:3], coefficients or [0])]
    assert torch.autograd.gradcheck(lambda points, k: distortion.distort(points, model, k), values)


@pytest.mark.parametrize(("model", "coefficients"), LENSES)
def test_undistorted_clip_shows_points_where_its_pinhole_intrinsics_project_them(
    model: str, coefficients: tuple, tmp_path: Path
) -> None:
    # Draw nine bright spots as the distorting lens would see them.
    xy = np.array([(x, y) for x in (-0.6, 0.0, 0.6) for y in (-0.4, 0.1, 0.4)])
    source_uv = distortion.distort(xy, model, coefficients) * (200, 204) + (166, 117)
    pixels = np.stack(np.meshgrid(np.arange(320), np.arange(240)), -1) + 0.5
    spots = np.exp(-((pixels[:, :, None] - source_uv) ** 2).sum(-1) / 18).sum(-1)
    frames = [np.repeat(40 + (150 + 10 * t) * spots[..., None], 3, 2).astype(np.uint8) + t for t in range(5)]
    camera = KnownCamera(fx=200.0, fy=204.0, cx=166.0, cy=117.0, model=model, distortion=coefficients)

    (clip,) = clips_of(videos.write(tmp_path / "a.mp4", frames, options={"crf": "10"}), camera)

    expected = xy * clip.known_intrinsics[:2] + clip.known_intrinsics[2:]
    centers = cv2.connectedComponentsWithStats((clip.rgb[0, ..., 1] > 80).astype(np.uint8))[3][1:] + 0.5
    assert np.linalg.norm(centers[:, None] - expected, axis=-1).min(0).max() < 0.4
    assert clip.source_map.to_source(expected, (96, 128)) == pytest.approx(source_uv)
    assert clip.source_map.from_source(source_uv, (96, 128)) == pytest.approx(expected, abs=1e-3)
    assert np.array_equal(load_frames(clip, (96, 128)), clip.rgb)


def test_given_field_of_view_refers_to_the_source_video_before_cropping(tmp_path: Path) -> None:
    uri = videos.write(tmp_path / "a.mp4", panning(5, 120, 212))
    (clip,) = clips_of(uri, KnownCamera(fov=90.0))
    assert clip.known_intrinsics == pytest.approx((106 * 0.8, 106 * 0.8, 64, 48), abs=0.3)
    (fisheye,) = clips_of(uri, KnownCamera(fov=120.0, model="fisheye"))
    assert fisheye.source_map.intrinsics[0] == pytest.approx(106 / np.radians(60))
    assert len({clip.id, fisheye.id, clips_of(uri)[0].id}) == 3


def test_calibration_that_does_not_fit_the_video_is_rejected(tmp_path: Path) -> None:
    uri = videos.write(tmp_path / "a.mp4", panning(5))
    with pytest.raises(InputError, match=r"a\.mp4: cx, cy is \(960, 540\), expected the principal point"):
        clips_of(uri, KnownCamera(fx=1000.0, cx=960.0, cy=540.0))
    with pytest.raises(InputError, match=r"a\.mp4: undistorted frames would show less than 25%"):
        clips_of(uri, KnownCamera(fx=100.0, model="radial_tangential", distortion=(-3.0,)))


@pytest.mark.parametrize("codec", ["compact", "plain"])
def test_stored_clip_reloads_its_frames_from_the_source_video_at_any_size(codec: str, tmp_path: Path) -> None:
    uri = videos.write(tmp_path / "a.mp4", in_bars(panning(10, 120, 200), 0, 20, 0, 30))
    clip = clips_of(uri, KnownCamera(fov=60.0))[1]
    overlay = np.random.default_rng(0).random(clip.shape) < 0.1

    stored = members.decode(clip.id, members.encode(AnnotatedClip.of(clip, overlay=overlay), Store(codec=codec)))
    assert stored.source_map == clip.source_map
    assert np.array_equal(stored.overlay, overlay)
    assert np.array_equal(stored.known_intrinsics, clip.known_intrinsics)

    source = np.stack([rgb for _, rgb in video.frames(video.probe(uri))])
    assert np.array_equal(load_frames(stored), source[5:, 20:140, 20:180])
    assert load_frames(stored, (50, 70)).shape == (5, 50, 70, 3)

    # Another video under the same name is detected.
    videos.write(tmp_path / "a.mp4", panning(3))
    with pytest.raises(InputError, match="this video has changed"):
        load_frames(stored)


@pytest.mark.slow
def test_load_frames_works_without_a_source_map_and_after_damage(tmp_path: Path) -> None:
    uri = videos.write(tmp_path / "a.mp4", panning(48), options={"g": "12", "x264-params": "scenecut=0"})
    first = clips_of(uri)[0]
    assert np.array_equal(load_frames(replace(first, source_map=None), (96, 128)), first.rgb)
    videos.blank(tmp_path / "a.mp4", 0.4, 0.42)
    last = clips_of(uri)[-1]
    assert np.array_equal(load_frames(last, (96, 128)), last.rgb)


def test_load_frames_accepts_old_frame_numbers_that_skip_damaged_frames(tmp_path: Path) -> None:
    uri = videos.write(tmp_path / "a.mp4", panning(48), options={"g": "12", "x264-params": "scenecut=0"})
    videos.blank(tmp_path / "a.mp4", 0.4, 0.42)
    last = clips_of(uri)[-1]
    num_lost = 48 - len(list(video.frames(video.probe(uri))))
    assert num_lost
    assert np.array_equal(load_frames(replace(last, frames=last.frames - num_lost), (96, 128)), last.rgb)


@pytest.mark.parametrize("codec", ["libx264", "mpeg4"])
def test_load_frames_refuses_a_clip_after_damage_that_cannot_be_located(tmp_path: Path, codec: str) -> None:
    uri = videos.write(tmp_path / "a.avi", panning(48), codec=codec, options={"g": "12"})
    first, *_, late, _, _ = clips_of(uri)
    videos.blank_chunks(tmp_path / "a.avi", 14, 17)

    assert np.array_equal(load_frames(first, (96, 128)), first.rgb)
    with pytest.raises(InputError, match="damaged at frame"):
        load_frames(late)


def test_clip_after_a_gap_in_the_video_stores_its_timestamps(tmp_path: Path) -> None:
    times_ms = [40 * number for number in (*range(24), *range(48, 72))]
    first, *_, last = clips_of(videos.write(tmp_path / "a.mkv", panning(48), times_ms=times_ms))
    assert first.source_map.seconds is None
    assert last.source_map.seconds == pytest.approx([times_ms[number] / 1000 for number in last.frames])


def test_clip_corners_map_to_the_center_crop_of_the_source() -> None:
    mapping = SourceMap.centered((120, 200), (50, 50), crop=(0, 10, 200, 110))
    assert mapping.to_source(np.array([[0.0, 0.0], [50.0, 50.0]]), (50, 50)).tolist() == [[50, 10], [150, 110]]


def test_center_crop_accounts_for_non_square_pixels():
    assert SourceMap.centered((100, 100), (50, 50), pixel_aspect=2.0).window == (25, 0, 50, 100)


def test_bars_count_neither_as_shown_nor_as_left_out() -> None:
    mapping = SourceMap.centered((140, 200), (50, 75), crop=(0, 20, 200, 120))

    assert mapping.shown_share == pytest.approx(0.75)
    assert mapping.widened().window == (0, 20, 200, 100)


@pytest.mark.parametrize(
    ("model", "k1", "focal", "min_share"),
    [
        ("radial_tangential", 0.1, 300, 0.95),
        ("radial_tangential", -0.1, 300, 0.95),
        ("radial_tangential", -0.3, 220, 0.6),  # the polynomial folds back inside the frame
        ("fisheye", 0, 130, 0.6),
    ],
)
def test_widened_pinhole_view_shows_more_without_empty_or_mirrored_borders(model, k1, focal, min_share) -> None:
    size = (90, 90)
    camera = replace(SourceMap.centered((180, 320), size), intrinsics=(focal, focal, 155, 92))

    wide = camera.undistorted(model, (k1,), size).widened()

    uv = wide.to_source(np.dstack(np.indices(size)[::-1]) + 0.5, size)
    assert ((uv >= 0) & (uv <= (320, 180))).all()
    assert (np.diff(uv[..., 0], axis=1) > 0).all()
    assert min_share < wide.shown_share < 1

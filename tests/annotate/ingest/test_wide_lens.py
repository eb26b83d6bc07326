"""Strong distortion is found and removed; mild distortion and a pinhole are left alone."""

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import lens_tags, videos
from tests.support.disturbances import panning
from worldreel.annotate.ingest import cut_list
from worldreel.annotate.ingest.cut import Cut, clip_id, find_clips, load_clip, screen_and_cut
from worldreel.annotate.ingest.screen import Screen
from worldreel.shared import video
from worldreel.shared.errors import InputError, UnreadInput
from worldreel.shared.source_map import SourceMap, load_frames

HEIGHT, WIDTH = 160, 240
CUT = Cut(frames=13, min_frames=13, fps=24, height=HEIGHT, width=WIDTH)


def render_fisheye_video(
    path: Path, angle_deg: float, crf: int = 10, times: Sequence[float] = range(13)
) -> video.Video:
    """Renders a video of an equidistant fisheye camera with this field of view, which moves in a textured sphere."""
    focal = WIDTH / np.radians(angle_deg)
    xy = (np.stack(np.meshgrid(np.arange(WIDTH), np.arange(HEIGHT)), -1) + 0.5 - (WIDTH / 2, HEIGHT / 2)) / focal
    off_axis = np.linalg.norm(xy, axis=-1, keepdims=True)
    rays = np.concatenate((xy * np.sinc(off_axis / np.pi), np.cos(off_axis)), -1)
    (texture,) = panning(1, 500, 700)

    frames = []
    for t in np.array(times) / focal:
        world_rays = rays @ cv2.Rodrigues(t * np.array((1.5, 0, 0)))[0]
        center = (0, 0.5, -0.2) + t * np.array((2.0, 0, 0))
        along = world_rays @ center
        x, y, z = np.moveaxis(center + world_rays * (np.sqrt(along**2 + 1 - center @ center) - along)[..., None], -1, 0)
        texture_xy = np.stack((np.arctan2(x, z), np.arcsin(y.clip(-1, 1))), -1) * focal + (350, 250)
        frames.append(cv2.remap(texture, texture_xy.astype(np.float32), None, cv2.INTER_CUBIC))
    return video.probe(videos.write(path / "a.mp4", frames, options={"crf": str(crf)}))


@pytest.mark.slow
def test_fisheye_clip_is_undistorted_and_can_be_reproduced_from_its_stored_mapping(tmp_path: Path) -> None:
    (span,) = screen_and_cut(render_fisheye_video(tmp_path, 130), CUT, Screen())

    clip = load_clip(span, CUT)
    mapping = SourceMap.from_json(asdict(clip.source_map))

    assert mapping.intrinsics[0] == pytest.approx(WIDTH / np.radians(130), rel=0.06)
    assert mapping.intrinsics_of_fov(130.0)[0] == pytest.approx(mapping.intrinsics[0], rel=0.2)
    assert clip.known_intrinsics is None
    assert np.array_equal(load_frames(clip, (HEIGHT, WIDTH)), clip.rgb)
    assert clip_id(span.video, span.frames.tolist(), span.fps, CUT, mapping) == clip.id

    # Without undistortion, the clip has other pixels and therefore another ID.
    no_undistortion = CUT.changed(layout={"undistort": False})
    assert load_clip(span, no_undistortion).source_map.distortion_model is None
    assert clip_id(span.video, span.frames.tolist(), span.fps, no_undistortion) != clip.id


@pytest.mark.slow
def test_uncertain_fisheye_estimate_warns_instead_of_undistorting_unless_confirm_is_off(tmp_path: Path) -> None:
    (span,) = screen_and_cut(render_fisheye_video(tmp_path, 130, crf=32), CUT, Screen())

    advice = r"add `--set 'cut\.rules_off=\[confirm\]'`.*--redo.*replaces the folder's own"
    with pytest.warns(UnreadInput, match=rf"a\.mp4: may have a fisheye lens.*{advice}"):
        clip = load_clip(span, CUT)

    assert clip.source_map.distortion_model is None
    assert load_clip(span, CUT.without("confirm")).source_map.distortion_model == "fisheye"


@pytest.fixture(scope="module")
def stopping_fisheye(tmp_path_factory: pytest.TempPathFactory) -> video.Video:
    """A shot of two clips. In the second, the camera moves too little to reveal its lens."""
    return render_fisheye_video(
        tmp_path_factory.mktemp("fisheye"), 130, times=[*range(13), *np.linspace(12.03, 12.4, 13)]
    )


def load_lenses(film: video.Video, cut: Cut, folder: Path, **arguments: np.ndarray) -> list[tuple | None]:
    """Cuts a video and loads its clips as workers do. Returns the intrinsics with which each clip was undistorted."""
    spans = []
    find_clips(film, cut, Screen(), spans.extend, **arguments)
    uri = str(folder / "clips.json")
    cut_list.write(uri, "video", film, spans)
    return [load_clip(cut_list.read_span(uri, number), cut).source_map.intrinsics for number in range(len(spans))]


@pytest.mark.slow
def test_all_clips_of_a_shot_get_the_same_lens(stopping_fisheye: video.Video, tmp_path: Path) -> None:
    moving, resting = load_lenses(stopping_fisheye, CUT, tmp_path)

    assert moving is not None
    assert resting == moving


@pytest.mark.slow
def test_without_whole_shots_each_clip_gets_its_own_lens(stopping_fisheye: video.Video, tmp_path: Path) -> None:
    moving, resting = load_lenses(stopping_fisheye, CUT.without("whole_shots"), tmp_path)

    assert moving is not None
    assert resting is None


@pytest.mark.slow
def test_fisheye_estimate_of_one_shot_is_not_applied_to_the_next(stopping_fisheye: video.Video, tmp_path: Path) -> None:
    frames = [*video.read(stopping_fisheye, np.arange(26)), *panning(13, HEIGHT, WIDTH, seed=3)]
    film = video.probe(videos.write(tmp_path / "two.mp4", frames, options={"crf": "10"}))

    lenses = load_lenses(film, CUT.changed(trim_frames=0), tmp_path)

    assert [lens is not None for lens in lenses] == [True, True, False]


@pytest.mark.slow
def test_a_video_with_imported_labels_is_not_undistorted(stopping_fisheye: video.Video, tmp_path: Path) -> None:
    assert load_lenses(stopping_fisheye, CUT, tmp_path, labeled_frames=np.arange(13)) == [None]


def test_mild_distortion_is_left_alone(tmp_path: Path) -> None:
    (span,) = screen_and_cut(render_fisheye_video(tmp_path, 60), CUT, Screen())
    assert load_clip(span, CUT).source_map.distortion_model is None


@pytest.mark.slow
def test_fisheye_that_is_too_wide_to_undistort_is_rejected(tmp_path: Path) -> None:
    (span,) = screen_and_cut(render_fisheye_video(tmp_path, 195), CUT, Screen())
    with pytest.raises(InputError, match=r"a\.mp4: has a fisheye lens of about \d+°"):
        load_clip(span, CUT)


@pytest.mark.slow
def test_gopro_linear_is_not_undistorted_even_if_its_tracks_suggest_a_fisheye(tmp_path: Path) -> None:
    uri = render_fisheye_video(tmp_path, 130).uri
    lens_tags.add_gopro_tags(Path(uri), b"L", 90)
    (span,) = screen_and_cut(video.probe(uri), CUT, Screen())

    mapping = load_clip(span, CUT).source_map

    assert mapping.distortion_model is None
    assert mapping.stated_focal.px == pytest.approx(np.hypot(HEIGHT, WIDTH) / 2)

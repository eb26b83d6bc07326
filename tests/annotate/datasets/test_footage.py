"""SpatialVID and Panda-70M: real video, cut like any other, with the datasets' labels."""

import zipfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tests.support.miniatures import drawing
from tests.support.miniatures import spatialvid as miniature
from worldreel.annotate import labels
from worldreel.annotate.datasets.readers.panda70m import Panda70M
from worldreel.annotate.datasets.readers.spatialvid import SpatialVID
from worldreel.annotate.ingest import cut as cutting
from worldreel.annotate.ingest.cut import Cut
from worldreel.annotate.ingest.screen import Screen
from worldreel.shared import video
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError, UnreadInput
from worldreel.shared.geometry import poses


def _import_clip(uri: str, fps: float, frames: int, height: int = 96, width: int = 128, **options) -> AnnotatedClip:
    cut = Cut(frames=frames, fps=fps, max_fps=fps, height=height, width=width)
    spans = cutting.screen_and_cut(video.probe(uri), cut, Screen())
    clip = AnnotatedClip.of(cutting.load_clip(spans[0], cut))
    return SpatialVID(**options).complete(clip, spans[0].video)


def test_spatialvid_video_is_imported_with_its_cameras_depth_masks_caption_and_scores(tmp_path: Path) -> None:
    (uri,) = SpatialVID().scenes(str((miniature.write(tmp_path)).parents[2]))
    clip = _import_clip(uri, 30.0, drawing.FRAMES)
    truth = drawing.true(height=96, width=128)
    error = np.linalg.norm(clip.pointmap() - truth.clip.pointmap(), axis=-1)

    assert clip.depth.valid.all()
    assert error.max() < 0.0055, "half floats of 1 / z"
    assert np.abs(clip.cameras.world_from_cam - truth.clip.cameras.world_from_cam).max() < 1e-5
    np.testing.assert_array_equal(clip.motion.dynamic, truth.clip.motion.dynamic)
    assert not clip.cameras.metric
    assert (clip.origins.cameras, clip.origins.depth, clip.cameras.focal_source) == ("imported", "imported", "network")

    note = SpatialVID().describe(uri)
    assert note.caption == "a box sways in a room"
    assert note.scores == {"spatialvid_motion": 3.5, "spatialvid_aesthetic": 4.25, "spatialvid_move_dist": 0.1}


def test_spatialvid_poses_that_do_not_fit_are_kept_only_if_they_are_trusted(tmp_path: Path) -> None:
    uri = str(miniature.write(tmp_path))
    (path,) = tmp_path.rglob("poses.npy")
    np.save(path, np.load(path)[::-1])

    with pytest.raises(InputError, match="trust_poses"):
        _import_clip(uri, 30.0, drawing.FRAMES)
    with pytest.warns(UnreadInput, match="are kept"):
        _import_clip(uri, 30.0, drawing.FRAMES, trust_poses=True)


def test_spatialvid_depth_at_half_resolution_stays_aligned_with_the_image(tmp_path: Path) -> None:
    uri = str(miniature.write(tmp_path, depth_size=2))
    truth = drawing.true(height=96, width=128)
    clip = _import_clip(uri, 30.0, drawing.FRAMES, 48, 64)
    small = drawing.true()

    np.testing.assert_allclose(clip.cameras.intrinsics, small.clip.cameras.intrinsics)
    # every second value of the large depth, drawn for pixels of twice the size
    np.testing.assert_allclose(clip.depth.z, truth.z[:, ::2, ::2], rtol=1e-3)


@pytest.mark.slow
def test_spatialvid_interpolates_cameras_but_not_depth_or_masks_between_annotated_frames(tmp_path: Path) -> None:
    uri = str(miniature.write(tmp_path, every=6))
    truth = drawing.true(frames=25, height=96, width=128).clip

    with pytest.warns(UnreadInput, match="between the annotated ones .* the depth and masks are estimated"):
        clip = _import_clip(uri, 30.0, 25)
    assert clip.depth is None, "most frames have none of their own"
    assert clip.motion is None

    error = np.abs(clip.cameras.world_from_cam - truth.cameras.world_from_cam)
    assert error[::6].max() < 1e-9
    assert 0 < error.max() < 3e-3

    clip_at_5_fps = _import_clip(uri, 5.0, 5)
    assert clip_at_5_fps.frames.tolist() == [0, 6, 12, 18, 24]
    assert clip_at_5_fps.depth is not None
    assert clip_at_5_fps.motion is not None


@pytest.mark.parametrize(("name", "label"), [("poses.npy", "cameras"), ("*.zip", "depth"), ("dyn_masks.npz", "motion")])
def test_spatialvid_warns_about_a_missing_label_file(tmp_path: Path, name: str, label: str) -> None:
    uri = str(miniature.write(tmp_path))
    next(tmp_path.rglob(name)).unlink()

    with pytest.warns(UnreadInput, match=f"videos without a {name.removeprefix('*.')}"):
        assert getattr(_import_clip(uri, 30.0, drawing.FRAMES), label) is None


@pytest.mark.slow
def test_spatialvid_infers_the_annotated_frames_from_the_frame_rate_if_indexes_txt_is_missing(tmp_path: Path) -> None:
    uri = str(miniature.write(tmp_path, every=6))
    indexes = next(tmp_path.rglob("indexes.txt"))
    indexes.write_text("# total 5 indexes\n" + indexes.read_text())
    listed = _import_clip(uri, 5.0, 5)

    indexes.unlink()

    clip = _import_clip(uri, 5.0, 5)

    np.testing.assert_array_equal(clip.pointmap(), listed.pointmap())

    # Too many poses for the frame rate cause a warning, and too few an error.
    with pytest.warns(UnreadInput, match="end before their poses"):
        faster = SpatialVID().complete(clip.with_(frames=11 * np.arange(5)), replace(video.probe(uri), fps=59.94))
    np.testing.assert_allclose(faster.pointmap(), listed.pointmap(), atol=1e-6)
    with pytest.raises(InputError, match="holds 5 poses, expected at least 8, one for every 3 frames"):
        SpatialVID().complete(clip, replace(video.probe(uri), fps=15.0))


def test_spatialvid_warns_about_a_clip_beyond_the_annotated_frames(tmp_path: Path) -> None:
    uri = str(miniature.write(tmp_path))
    next(tmp_path.rglob("indexes.txt")).write_text("".join(f"{k} {k + 1}\n" for k in range(drawing.FRAMES)))

    with pytest.warns(UnreadInput, match="reach beyond the annotated frames"):
        assert _import_clip(uri, 30.0, drawing.FRAMES).cameras is None


def test_an_unreadable_depth_map_does_not_shift_the_others(tmp_path: Path) -> None:
    with pytest.warns(UnreadInput, match="has damaged maps"):
        clip = _import_clip(str(miniature.write(tmp_path, torn=2)), 30.0, drawing.FRAMES)
    assert clip.depth.valid.any(axis=(1, 2)).tolist() == [True, True, False, True, True]


def test_spatialvid_depth_outside_the_clamping_range_is_invalid(tmp_path: Path) -> None:
    """The dataset clamps depth to 0.001 to 100. An inverse depth of 0 or NaN is invalid too."""
    uri = str(miniature.write(tmp_path))
    inverse = np.full((96, 128), 0.2, np.float16)
    inverse[0, :5] = 2000, 0.005, 0.0099, 0, np.nan
    with zipfile.ZipFile(next(tmp_path.rglob("*.zip")), "w") as file:
        drawing.exr(tmp_path / "part.exr", {"Z": inverse})
        for k in range(drawing.FRAMES):
            file.write(tmp_path / "part.exr", f"{k:05d}.exr")

    depth = _import_clip(uri, 30.0, drawing.FRAMES).depth

    assert not depth.valid[:, 0, :5].any()
    assert depth.valid[:, 0, 5:].all()
    assert not depth.z[~depth.valid].any()


def test_spatialvid_rejects_different_numbers_of_poses_and_frame_indexes(tmp_path: Path) -> None:
    uri = miniature.write(tmp_path)
    indexes = tmp_path / f"annotations/group_0001/{miniature.UUID}/indexes.txt"
    indexes.write_text("0 0\n1 1\n")

    with pytest.raises(InputError, match=r"5, 7\) poses, .* and 2 indexes, expected one pose"):
        _import_clip(str(uri), 30.0, drawing.FRAMES)


def test_pose_interpolation_is_linear_in_rotation_angle_and_translation() -> None:
    end_pose = np.eye(4)
    angle = np.radians(80)
    end_pose[:2, :2] = [[np.cos(angle), -np.sin(angle)], [np.sin(angle), np.cos(angle)]]
    end_pose[:3, 3] = (4, 0, 2)

    interpolated = poses.interpolate(np.array([10, 14]), np.stack([np.eye(4), end_pose]), np.array([10, 11, 14]))

    assert np.degrees(np.arctan2(interpolated[1, 1, 0], interpolated[1, 0, 0])) == pytest.approx(20)
    np.testing.assert_allclose(interpolated[1, :3, 3], (1, 0, 0.5))
    np.testing.assert_allclose(interpolated[[0, 2]], [np.eye(4), end_pose], atol=1e-12)


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        (
            {"status": "failed_to_download", "error_message": "private"},
            r"download ended with failed_to_download \(private\)",
        ),
        ({"desirable_filtering": "2_tiny_camera_movement"}, "filter says 2_tiny_camera_movement"),
        ({"matching_score": 0.42}, "matching score is 0.42"),
        ({"shot_boundary_detection": [["0", "1"], ["1", "2"]]}, "holds 2 shots"),
    ],
)
def test_panda70m_rejects_videos_by_their_metadata_and_gives_the_reason(
    tmp_path: Path, facts: dict[str, object], reason: str
) -> None:
    miniature.panda(tmp_path, "0000001_00002", video=False, **facts)
    (uri,) = Panda70M().scenes(str(tmp_path))

    with pytest.raises(InputError, match=reason):
        Panda70M().describe(uri)


def test_panda70m_lists_a_video_with_its_caption(tmp_path: Path) -> None:
    miniature.panda(tmp_path, "0000001_00002")
    (uri,) = Panda70M().scenes(str(tmp_path))

    assert uri == f"{tmp_path}/00000/0000001_00002.mp4"
    assert Panda70M().describe(uri).caption == "a box sways"


def test_panda70m_reads_a_null_caption_as_empty(tmp_path: Path) -> None:
    miniature.panda(tmp_path, "0000001_00002", video=False, caption=None, matching_score=None, desirable_filtering=None)
    (uri,) = Panda70M().scenes(str(tmp_path))

    assert Panda70M().describe(uri).caption == ""


@pytest.mark.parametrize("refine", [False, True])
def test_the_depth_of_spatialvid_may_be_corrected_only_on_request(tmp_path: Path, refine: bool) -> None:
    clip = _import_clip(str(miniature.write(tmp_path)), 30.0, drawing.FRAMES, refine=refine)

    assert labels.extract_dataset_labels(clip).raw_depth.in_unit_of_cameras != refine


def test_panda70m_rejects_metadata_that_is_not_a_json_object(tmp_path: Path) -> None:
    (tmp_path / "0000001_00002.json").write_text("[]")

    with pytest.raises(InputError, match="expected a JSON object"):
        Panda70M().describe(f"{tmp_path}/0000001_00002.mp4")

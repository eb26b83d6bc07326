"""Clips with imported cameras keep the world of their file, unless the frames at a seam contradict it."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from tests.support.long_shot import LongShot, circle, path_of, solve
from worldreel.annotate import provenance
from worldreel.annotate.joining.result import Piece
from worldreel.pipelines.export.shots.shot import join_clips
from worldreel.shared import shards
from worldreel.shared.clip import REFINED, AnnotatedClip
from worldreel.shared.origin import Origin
from worldreel.shared.shards.kept import start_at_origin

FRAMES = 5
WALK = LongShot(stage_from_cam=circle(3 * FRAMES, 2.0), clip_frames=FRAMES)


def scaled(poses: np.ndarray, factor: float) -> np.ndarray:
    poses = poses.copy()
    poses[..., :3, 3] *= factor
    return poses


def tilt(pixels: float) -> np.ndarray:
    pose = np.eye(4)
    pose[:3, :3] = Rotation.from_euler("x", pixels / WALK.focal_px).as_matrix()
    return pose


def imported_clip(
    index: int,
    shot: LongShot = WALK,
    *,
    label_file: str | None = "walk.npz",
    first_pose: np.ndarray | None = None,
    file_scale: float = 1.0,
    stored_scale: float = 1.0,
    depth_factor: np.ndarray | float = 1.0,
    has_own_depth: bool = False,
) -> AnnotatedClip:
    """Returns a clip as it is stored after an import.

    The file's lengths are `file_scale` times the true ones, and labeling has multiplied them by `stored_scale`. Earlier
    releases recorded no `label_file`.
    """
    clip = shot.measured_clip(index)
    if first_pose is None:
        first_pose = scaled(shot.world_from_cam[FRAMES * index], file_scale)
    records = provenance.record_import(first_pose, label_file)
    records["alignment"] = {"labels": ["depth"], "unit": {"scale": stored_scale}}
    if has_own_depth:
        records["depth"] = {"labels": ["raw_depth"]}

    poses = scaled(clip.cameras.world_from_cam, file_scale * stored_scale)
    flags = "static_camera" if np.allclose(poses, np.eye(4)) else None
    cameras = replace(clip.cameras, world_from_cam=poses, metric=False, degenerate=flags, origin=Origin.IMPORTED)
    z = (clip.depth.z * file_scale * stored_scale * depth_factor).astype(np.float32)
    return clip.with_(cameras=cameras, depth=replace(clip.depth, z=z, valid=z > 0, metric=False), provenance=records)


def depth_over_truth(piece: Piece, clips: list[AnnotatedClip], shot: LongShot = WALK) -> np.ndarray:
    ratios = []
    for index, (clip, placement) in enumerate(zip(clips, piece.placements)):
        factors = np.stack([placement.depth_factor(t, shot.size) for t in range(FRAMES)])
        ratios.append(np.median(factors * clip.depth.z / shot.measured_clip(index).depth.z, (1, 2)))
    return np.concatenate(ratios)


def walk_with_pause(paused_index: int) -> LongShot:
    moves = np.ones((3, FRAMES), int)
    moves[paused_index, 1:] = 0
    return replace(WALK, stage_from_cam=WALK.stage_from_cam[moves.cumsum() - 1])


@pytest.mark.parametrize("label_file", ["walk.npz", None])
def test_clips_that_were_stored_in_different_units_give_the_exact_path(label_file):
    clips = [imported_clip(index, stored_scale=2.0 ** (index - 1), label_file=label_file) for index in range(3)]

    (piece,) = solve(clips)

    assert path_of(piece) == pytest.approx(WALK.world_from_cam, abs=1e-6)


@pytest.mark.parametrize("depth_factors", [(0, 0, 0), (0, 1, 0), (0.4, 1, 2)], ids=["none", "in one clip", "wrong"])
def test_exact_poses_stay_exact_whatever_depth_was_estimated(depth_factors):
    clips = [imported_clip(index, depth_factor=depth_factors[index], has_own_depth=True) for index in range(3)]

    (piece,) = solve(clips)

    assert path_of(piece) == pytest.approx(WALK.world_from_cam, abs=1e-9)


@pytest.mark.parametrize("label_files", [("a.npz", "b.npz"), (None, None)], ids=["recorded", "earlier release"])
@pytest.mark.parametrize(("shot", "file_scale"), [(WALK, 0.9), (walk_with_pause(0), 0.5)], ids=["walk", "pause"])
def test_the_seam_between_two_label_files_is_measured(label_files, shot, file_scale):
    """After the pause, the second file continues the path exactly, so only its depth reveals the other unit."""
    first_pose = np.eye(4) if shot is WALK else shot.world_from_cam[FRAMES]
    clips = [
        imported_clip(0, shot, label_file=label_files[0]),
        imported_clip(1, shot, label_file=label_files[1], first_pose=first_pose, file_scale=file_scale),
    ]

    (piece,) = solve(clips)

    assert depth_over_truth(piece, clips, shot) == pytest.approx(file_scale**0.5, rel=0.01)
    assert path_of(piece) == pytest.approx(scaled(shot.world_from_cam[: 2 * FRAMES], file_scale**0.5), abs=0.01)


@pytest.mark.parametrize("depth_factor", [1.0, 0.0], ids=["with depth", "without depth"])
def test_a_cut_splits_the_shot_although_the_poses_of_the_file_continue(depth_factor):
    rooms = (WALK, replace(WALK, seed=1))

    _, second = solve([imported_clip(index, room, depth_factor=depth_factor) for index, room in enumerate(rooms)])

    assert "are not joined at frame 5" in second.split_reason


@pytest.mark.parametrize("depth_factors", [(1, 1.1), (0, 1), (0, 0)], ids=["depth", "later depth", "no depth"])
def test_a_jolt_at_a_seam_is_corrected_without_changing_the_unit(depth_factors):
    first = imported_clip(0, depth_factor=depth_factors[0])
    second = imported_clip(1, depth_factor=depth_factors[1], first_pose=WALK.world_from_cam[FRAMES] @ tilt(1))

    (piece,) = solve([first, second])

    assert path_of(piece) == pytest.approx(WALK.world_from_cam[: 2 * FRAMES], abs=0.004)
    assert piece.seams[0]["scale"] == 1
    (warning,) = piece.warnings
    assert warning.startswith("room.mp4: the imported poses contradict the video at frame 5,")


@pytest.mark.parametrize("is_refined", [False, True])
def test_a_small_error_at_a_seam_is_corrected_only_between_refined_cameras(is_refined):
    first_pose = WALK.world_from_cam[FRAMES] @ tilt(0.4)
    clips = [imported_clip(0), imported_clip(1, first_pose=first_pose)]

    (piece,) = solve([clip.with_(scores={REFINED: 1.0} if is_refined else {}) for clip in clips])

    assert np.allclose(path_of(piece)[FRAMES], first_pose) != is_refined
    assert not piece.warnings


def test_shaky_poses_keep_their_step_at_a_seam():
    first, second = imported_clip(0), imported_clip(1)
    poses = first.cameras.world_from_cam @ [tilt(pixels) for pixels in (0, 2, -2, 2, -2)]

    (piece,) = solve([first.with_(cameras=replace(first.cameras, world_from_cam=poses)), second])

    assert path_of(piece)[FRAMES:] == pytest.approx(WALK.world_from_cam[FRAMES : 2 * FRAMES], abs=1e-9)


@pytest.mark.parametrize(("wobble_px", "num_pieces"), [(2, 1), (8, 2)])
def test_a_rolling_shutter_splits_a_shot_only_if_no_step_comes_close(wobble_px, num_pieces):
    first, second = imported_clip(0), imported_clip(1)
    shifts = np.round(wobble_px * np.cos(np.linspace(0, 2 * np.pi, WALK.size[0]))).astype(int)
    rgb = np.stack([np.roll(second.rgb[:, row], shift, axis=1) for row, shift in enumerate(shifts)], axis=1)

    assert len(solve([first, second.with_(rgb=rgb)])) == num_pieces


def test_a_tracker_that_restarts_within_its_file_gets_a_measured_seam():
    clips = [imported_clip(0), imported_clip(1, first_pose=np.eye(4), file_scale=0.5)]

    (piece,) = solve(clips)

    assert depth_over_truth(piece, clips) == pytest.approx(0.5**0.5, rel=0.01)


def test_depth_that_was_estimated_with_low_parallax_takes_the_scale_of_its_neighbor():
    first, second = (imported_clip(index, depth_factor=3.0**index, has_own_depth=True) for index in range(2))
    clips = [first, second.with_(cameras=replace(second.cameras, degenerate="low_parallax"))]

    (piece,) = solve(clips)

    assert depth_over_truth(piece, clips) == pytest.approx(1, rel=0.01)


@pytest.mark.parametrize("paused_index", range(3))
@pytest.mark.parametrize("stored_scale", [1.0, 5.0], ids=["unit of the file", "meters of an earlier release"])
def test_estimated_depth_of_a_paused_camera_takes_the_scale_of_its_neighbors(paused_index, stored_scale):
    shot = walk_with_pause(paused_index)
    options = {"file_scale": 0.2, "has_own_depth": True}
    clips = [imported_clip(index, shot, stored_scale=stored_scale, **options) for index in range(3)]
    clips[paused_index] = imported_clip(paused_index, shot, depth_factor=5.0, **options)

    (piece,) = solve(clips)

    assert depth_over_truth(piece, clips, shot) == pytest.approx(0.2 * stored_scale, rel=0.01)
    assert path_of(piece) == pytest.approx(scaled(shot.world_from_cam, 0.2 * stored_scale), abs=1e-6)


@pytest.mark.parametrize(("depth_factor", "expected"), [(2, "measured"), (0, "network")])
def test_a_shot_is_measured_if_its_paused_clip_can_take_the_scale_of_a_neighbor(depth_factor, expected):
    walk = walk_with_pause(0)
    paused = imported_clip(0, walk, has_own_depth=True, depth_factor=depth_factor)
    clips = {"paused": paused, "traveling": imported_clip(1, walk, has_own_depth=True)}
    rows = [
        shards.index_row(clip) | {"clip_id": name, "metric": True, "score.is_scale_guessed": float(clip is paused)}
        for name, clip in clips.items()
    ]

    (shot,) = join_clips(rows, lambda row, parts: clips[row["clip_id"]])

    assert shot.scale_source == expected


@pytest.mark.parametrize(("has_own_depth", "jump"), [(True, 1.0), (False, 1.1)])
def test_only_estimated_depth_is_blended_at_a_seam(has_own_depth, jump):
    clips = [imported_clip(index, depth_factor=1.1**index, has_own_depth=has_own_depth) for index in range(2)]

    (piece,) = solve(clips)

    ratios = depth_over_truth(piece, clips)
    assert ratios[FRAMES] / ratios[FRAMES - 1] == pytest.approx(jump, abs=0.02)


def test_a_clip_that_lost_its_first_frames_records_its_new_first_pose():
    clip = start_at_origin(imported_clip(1, stored_scale=3.0).cut(2, 4))

    np.testing.assert_allclose(clip.provenance["import"]["first_pose"], WALK.world_from_cam[FRAMES + 2], atol=1e-9)


def test_an_outdated_first_pose_in_a_published_dataset_is_not_trusted():
    first, second = (imported_clip(index, label_file=None) for index in range(2))
    published = replace(start_at_origin(first.cut(2, 4)), provenance=first.provenance)

    (piece,) = solve([published, second])

    assert WALK.world_from_cam[2] @ path_of(piece) == pytest.approx(WALK.world_from_cam[2 : 2 * FRAMES], abs=0.01)

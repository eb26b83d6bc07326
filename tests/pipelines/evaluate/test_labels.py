"""Labels against ground truth: the ground truth itself has no error, and each planted error shows in its metric."""

import json
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import scene
from tests.support.wrong_labels import write_run
from worldreel.pipelines.evaluate.ground_truth.npz import read_packed
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth, video_name
from worldreel.pipelines.evaluate.labels.compare import compare
from worldreel.pipelines.evaluate.labels.run import evaluate_labels
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError


def write_packed_truth(folder: Path, clip: AnnotatedClip) -> Path:
    """Writes the clip's labels as a ground-truth .npz file, with bit-packed masks and delta-coded log depth."""
    shape = clip.shape
    q = np.round((np.log(clip.depth.z.astype(np.float64)) + 3) / 1.5e-4).astype(np.int64)
    delta = np.diff(q, axis=-1, prepend=0).astype(np.uint16)
    starts = np.arange(0, shape[0] - 1, 4)
    path = folder / f"{video_name(clip.source)}.npz"
    np.savez(
        path,
        shape=shape,
        depth_delta=delta,
        valid=np.packbits(clip.depth.valid),
        dynamic=np.packbits(clip.motion.dynamic),
        visible=np.packbits(np.ones((len(starts), *shape[1:]), bool)),
        world_from_cam=clip.cameras.world_from_cam,
        intrinsics=clip.cameras.intrinsics[0],
        frames=starts,
        flow_forward=clip.flow.forward[starts].astype(np.float16),
        scene_flow=clip.motion.scene_flow[starts].astype(np.float16),
        fps=clip.fps,
    )
    return path


def errors_against(clip: AnnotatedClip, true: AnnotatedClip) -> dict[str, float]:
    return compare(clip, GroundTruth.from_clip(true))


def test_labels_compared_with_themselves_have_no_error(tmp_path: Path) -> None:
    clips = [scene.tiny("orbit"), scene.tiny("many_moving")]

    table, result = evaluate_labels(write_run(tmp_path / "a", *clips), write_run(tmp_path / "b", *clips))

    total = result["total"]
    assert set(result["clips"]) == {clip.id for clip in clips}
    assert total["depth.median.abs_rel"] < 1e-6
    assert total["cameras.ate"] < 1e-6
    assert total["flow.epe"] == 0
    assert total["points.rel"] < 1e-5
    assert total["scene_flow.epe3d"] < 1e-6
    assert (total["dynamic.iou"], total["scene_flow.kept"], total["scene_flow.static_zero"]) == (1, 1, 1)
    assert len(table.splitlines()) == 4
    json.dumps(result, allow_nan=False)


def test_label_errors_are_invariant_to_the_unit_of_length() -> None:
    true = scene.tiny("orbit", frames=9)
    poses = true.cameras.world_from_cam.copy()
    poses[:, :3, 3] *= 0.25
    other_unit = true.with_(
        depth=replace(true.depth, z=true.depth.z * np.float32(0.25)),
        cameras=replace(true.cameras, world_from_cam=poses),
        motion=replace(true.motion, scene_flow=true.motion.scene_flow * np.float32(0.25)),
    )

    errors = errors_against(other_unit, true)

    assert max(errors[k] for k in ("depth.median.abs_rel", "cameras.ate", "points.rel", "scene_flow.epe3d")) < 1e-5


def test_drifting_depth_scale_shows_in_abs_rel() -> None:
    true = scene.tiny("orbit", frames=9)
    ramp = np.linspace(0.9, 1.1, 9, dtype=np.float32)[:, None, None]
    drifting = true.with_(depth=replace(true.depth, z=true.depth.z * ramp))

    assert errors_against(drifting, true)["depth.median.abs_rel"] == pytest.approx(0.05, rel=0.15)


def test_a_depth_offset_is_removed_by_affine_alignment_but_not_by_scaling() -> None:
    true = scene.tiny("orbit", frames=9)
    shifted = true.with_(depth=replace(true.depth, z=true.depth.z * np.float32(0.5) + 3))

    errors = errors_against(shifted, true)

    assert errors["depth.affine.abs_rel"] < 1e-4 < 0.05 < errors["depth.lad.abs_rel"]


def test_flow_end_point_error_is_the_length_of_an_added_offset() -> None:
    true = scene.tiny("orbit", frames=9)
    offset = true.with_(flow=replace(true.flow, forward=true.flow.forward + np.float32((3, 4))))

    assert errors_against(offset, true)["flow.epe"] == pytest.approx(5, rel=1e-5)


def test_focal_length_error_is_given_in_percent() -> None:
    true = scene.tiny("orbit", frames=9)
    longer = replace(true.cameras, intrinsics=true.cameras.intrinsics * (1.06, 1.06, 1, 1))

    assert errors_against(true.with_(cameras=longer), true)["cameras.focal_error_percent"] == pytest.approx(6)


def test_an_empty_motion_mask_has_zero_iou() -> None:
    true = scene.tiny("orbit", frames=9)
    empty = replace(true.motion, dynamic=np.zeros_like(true.motion.dynamic))

    assert errors_against(true.with_(motion=empty), true)["dynamic.iou"] == 0


def test_halved_scene_flow_has_an_error_of_half_the_true_motion() -> None:
    true = scene.tiny("orbit", frames=9)
    motion = true.motion
    halved = replace(motion, scene_flow=motion.scene_flow * np.float32(0.5))
    expected = np.linalg.norm(motion.scene_flow[motion.dynamic[:-1]], axis=-1).mean() / 2

    assert errors_against(true.with_(motion=halved), true)["scene_flow.epe3d"] == pytest.approx(expected, rel=1e-4)


def test_depth_coverage_is_the_share_of_valid_pixels() -> None:
    true = scene.tiny("lateral")
    valid = true.depth.valid.copy()
    valid[:, :12] = False
    result = errors_against(
        true.with_(depth=replace(true.depth, valid=valid, z=np.where(valid, true.depth.z, 0))), true
    )
    assert result["depth.coverage"] == pytest.approx(0.75)


def test_a_clip_from_the_middle_of_a_video_is_compared_with_the_matching_ground_truth_frames(tmp_path: Path) -> None:
    whole = scene.tiny("orbit", frames=17)
    other = scene.tiny("dolly", frames=9)
    folder = tmp_path / "truth"
    folder.mkdir()
    write_packed_truth(folder, whole)

    # Cut out frames 4 to 8 by hand, with frame 4's camera as the world frame.
    part = AnnotatedClip(id="part", rgb=whole.rgb[4:9], fps=8.0, source="bucket/orbit-0.mp4", frames=np.arange(4, 9))
    rotation = whole.cameras.world_from_cam[4, :3, :3]
    first_from_world = np.linalg.inv(whole.cameras.world_from_cam[4])
    poses = first_from_world @ whole.cameras.world_from_cam[4:9]
    poses[:, 3] = (0, 0, 0, 1)
    scene_flow = (whole.motion.scene_flow[4:8] @ rotation).astype(np.float32)
    part = part.with_(
        depth=replace(whole.depth, z=whole.depth.z[4:9], valid=whole.depth.valid[4:9]),
        cameras=replace(whole.cameras, world_from_cam=poses, intrinsics=whole.cameras.intrinsics[4:9]),
        flow=replace(whole.flow, forward=whole.flow.forward[4:8], backward=whole.flow.backward[4:8]),
        motion=replace(
            whole.motion,
            dynamic=whole.motion.dynamic[4:9],
            scene_flow=scene_flow,
            scene_flow_valid=whole.motion.scene_flow_valid[4:8],
            key_scene_flow=None,
            key_scene_flow_valid=None,
            instances=None,
        ),
    )

    _, result = evaluate_labels(write_run(tmp_path / "run", part, other), str(folder))

    errors = result["clips"]["part"]
    assert errors["depth.median.abs_rel"] < 1e-4
    assert errors["cameras.ate"] < 1e-6
    assert errors["flow.epe"] < 5e-3  # float16
    assert errors["scene_flow.epe3d"] < 1e-3  # its axes are those of frame 4's camera
    assert errors["dynamic.iou"] == 1
    assert result["unmatched"] == [other.id]


def test_clips_are_matched_to_ground_truth_by_name_if_any_name_matches(tmp_path: Path) -> None:
    """The first clip has no ground truth, and must not be compared with that of the second."""
    first = scene.tiny("dolly")
    second = scene.tiny("orbit")
    folder = tmp_path / "truth"
    folder.mkdir()
    write_packed_truth(folder, second)

    _, result = evaluate_labels(write_run(tmp_path / "run", first, second), str(folder))

    assert list(result["clips"]) == [second.id]
    assert result["unmatched"] == [first.id]
    assert result["matched_by"] == "name"


def test_clips_with_unknown_names_are_matched_in_order_only_if_the_counts_agree(tmp_path: Path, capsys) -> None:
    clips = [scene.tiny("orbit"), scene.tiny("dolly")]
    run = write_run(tmp_path / "run", *(replace(clip, source=f"other-{i}.mp4") for i, clip in enumerate(clips)))

    _, result = evaluate_labels(run, write_run(tmp_path / "true", *clips))
    assert result["total"]["depth.median.abs_rel"] < 1e-6
    assert result["matched_by"] == "order"
    assert "clips with the same frames were paired in order" in capsys.readouterr().err

    with pytest.raises(InputError, match="none of 2 clips has ground truth"):
        evaluate_labels(run, write_run(tmp_path / "one", clips[0]))


@pytest.mark.parametrize(("kind", "seed"), [("orbit", 1), ("dolly", 0)], ids=["another room", "another camera path"])
def test_a_clip_with_another_name_and_other_frames_is_not_matched_in_order(
    tmp_path: Path, kind: str, seed: int
) -> None:
    other = scene.clip(kind, frames=9, height=48, width=64, focal=60.0, seed=seed)
    run = write_run(tmp_path / "run", replace(other, source="other.mp4"))

    with pytest.raises(InputError, match="none of 1 clips has ground truth"):
        evaluate_labels(run, write_run(tmp_path / "true", scene.tiny("orbit")))


def test_similar_frames_under_other_numbers_are_not_matched_in_order(tmp_path: Path) -> None:
    clip = scene.tiny("orbit")
    faint = replace(clip, rgb=clip.rgb // 12)
    backwards = replace(faint, source="other.mp4", rgb=faint.rgb[::-1].copy())

    with pytest.raises(InputError, match="none of 1 clips has ground truth"):
        evaluate_labels(write_run(tmp_path / "run", backwards), write_run(tmp_path / "true", faint))


def test_ground_truth_without_images_is_not_matched_in_order(tmp_path: Path) -> None:
    clip = scene.tiny("orbit")
    truth = write_packed_truth(tmp_path, clip)

    with pytest.raises(InputError, match="must be named like the clip's video"):
        evaluate_labels(write_run(tmp_path / "run", replace(clip, source="other.mp4")), str(truth))


def test_a_renamed_and_compressed_copy_is_matched_in_order(tmp_path: Path) -> None:
    clip = scene.tiny("orbit")
    jpegs = (cv2.imencode(".jpg", rgb, [cv2.IMWRITE_JPEG_QUALITY, 80])[1] for rgb in clip.rgb)
    copy = replace(clip, source="other.mp4", rgb=np.stack([cv2.imdecode(jpeg, cv2.IMREAD_COLOR) for jpeg in jpegs]))

    _, result = evaluate_labels(write_run(tmp_path / "run", copy), write_run(tmp_path / "true", clip))

    assert list(result["clips"]) == [clip.id]


def test_ground_truth_is_resized_and_cropped_to_match_the_prediction() -> None:
    """The prediction shows the same scene at 1.5 times the resolution, with its sides cropped."""
    small = scene.clip("orbit", frames=5, height=48, width=64, focal=60.0)
    large = scene.clip("orbit", frames=5, height=72, width=96, focal=90.0)
    crop = slice(8, 88)
    pred = AnnotatedClip(
        id="crop",
        rgb=large.rgb[:, :, crop],
        fps=8.0,
        source=small.source,
        frames=small.frames,
        depth=replace(large.depth, z=large.depth.z[:, :, crop], valid=large.depth.valid[:, :, crop]),
        cameras=replace(large.cameras, intrinsics=large.cameras.intrinsics - (0, 0, 8, 0)),
        flow=replace(large.flow, forward=large.flow.forward[:, :, crop], backward=large.flow.backward[:, :, crop]),
    )

    true = GroundTruth.from_clip(small).for_clip(pred)
    assert np.allclose(true.intrinsics[0], (90, 90, 40, 36))

    result = compare(pred, GroundTruth.from_clip(small))
    assert result["cameras.focal_error_percent"] < 1e-9
    assert result["flow.epe"] < 0.15
    assert result["depth.median.abs_rel"] < 0.02


def test_a_still_camera_is_flagged(tmp_path: Path) -> None:
    clip = scene.tiny("static")
    table, result = evaluate_labels(write_run(tmp_path / "a", clip), write_run(tmp_path / "b", clip))
    assert result["clips"][clip.id]["cameras.near_still"] == 1
    assert "cameras.auc30" not in result["clips"][clip.id]  # it goes nowhere: there is no direction to be right about
    assert "near_still" in table


def test_evaluation_refuses_missing_unrelated_or_incomplete_ground_truth(tmp_path: Path) -> None:
    run = write_run(tmp_path / "a", scene.tiny("orbit"))

    (tmp_path / "empty").mkdir()
    with pytest.raises(InputError, match="holds no ground truth"):
        evaluate_labels(run, str(tmp_path / "empty"))

    with pytest.raises(InputError, match="none of 1 clips"):
        evaluate_labels(run, write_run(tmp_path / "b", scene.tiny("dolly", frames=5)))

    (tmp_path / "bad").mkdir()
    np.savez(tmp_path / "bad" / "orbit-0.npz", shape=(9, 48, 64))
    with pytest.raises(InputError, match="holds no array 'frames'"):
        evaluate_labels(run, str(tmp_path / "bad"))


def test_a_ground_truth_file_with_truncated_arrays_or_bytes_is_refused(tmp_path: Path) -> None:
    """Missing mask bits would otherwise be read as zeros, and silently give wrong metrics."""
    path = write_packed_truth(tmp_path, scene.tiny("orbit"))
    whole = dict(np.load(path))

    for name in ("valid", "dynamic", "visible", "world_from_cam", "intrinsics", "scene_flow"):
        np.savez(path, **{**whole, name: whole[name][:1]})
        with pytest.raises(InputError, match=rf"orbit-0.npz: not a ground-truth file: {name} has the shape"):
            read_packed(path)

    for data in (path.read_bytes()[:2000], b"text"):
        path.write_bytes(data)
        with pytest.raises(InputError, match="not a ground-truth file: File is not a zip file"):
            read_packed(path)


def test_depth_and_cameras_read_from_a_file_reproduce_its_flow_on_static_pixels(tmp_path: Path) -> None:
    truth = read_packed(write_packed_truth(tmp_path, scene.tiny("orbit")))
    fx, fy, cx, cy = truth.intrinsics[0]

    for t, flow in truth.flow.items():
        v, u = np.mgrid[: truth.size[0], : truth.size[1]] + 0.5
        z = truth.depth[t].astype(np.float64)
        p = np.stack(((u - cx) / fx * z, (v - cy) / fy * z, z, np.ones_like(z)), -1)
        x, y, depth, _ = np.moveaxis(
            p @ (np.linalg.inv(truth.world_from_cam[t + 1]) @ truth.world_from_cam[t]).T, -1, 0
        )
        is_static = (z > 0) & ~truth.dynamic[t]
        error = np.hypot(fx * x / depth + cx - u - flow[..., 0], fy * y / depth + cy - v - flow[..., 1])
        assert np.percentile(error[is_static], 99) < 0.02


def test_a_packed_file_may_be_called_truth_beside_its_video(tmp_path: Path) -> None:
    clip = replace(scene.tiny("orbit"), source=str(tmp_path / "video.mp4"))
    path = write_packed_truth(tmp_path, clip).rename(tmp_path / "truth.npz")
    (tmp_path / "video.mp4").touch()
    assert evaluate_labels(write_run(tmp_path / "out", clip), str(path))[1]["total"]["dynamic.iou"] == 1

"""Tests that each check passes ground truth, and detects the error that it was written for.

SpatialVID's camera statistics are compared with values that are known in closed form.
"""

import re
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from scipy.ndimage import minimum_filter
from scipy.spatial.transform import Rotation

from tests.support import scene
from tests.support.curation import judge
from worldreel.curate import measure
from worldreel.curate.check import Check, Thresholds, thresholds_of
from worldreel.curate.checks import Checks, camera_path, registry
from worldreel.pipelines.evaluate.thresholds.corrupt import CORRUPTIONS
from worldreel.shared.clip import AnnotatedClip, Cameras
from worldreel.shared.config import Config
from worldreel.shared.errors import InputError
from worldreel.shared.labels.weights import UNCERTAIN_SKY_CONFIDENCE

CHECKS = Checks()
SIZE = {"frames": 17, "height": 96, "width": 128, "focal": 120.0}
Change = Callable[[AnnotatedClip], AnnotatedClip]


def ground_truth_clip(kind: str) -> AnnotatedClip:
    return scene.clip(kind, **SIZE)


def with_cameras(clip: AnnotatedClip, **changes: object) -> AnnotatedClip:
    return clip.with_(cameras=replace(clip.cameras, **changes))


def moved(clip: AnnotatedClip, by: np.ndarray) -> AnnotatedClip:
    poses = clip.cameras.world_from_cam.copy()
    poses[:, :3, 3] += by
    return with_cameras(clip, world_from_cam=poses)


@pytest.mark.slow
@pytest.mark.parametrize("kind", scene.KINDS)
def test_true_labels_pass_every_check(kind: str) -> None:
    assert judge(measure.scores(ground_truth_clip(kind))) == {}


def scaled_depth(clip: AnnotatedClip, factor: np.ndarray) -> AnnotatedClip:
    z = clip.depth.z * factor.astype(np.float32).reshape(-1, *(1,) * (3 - factor.ndim))
    return clip.with_(depth=replace(clip.depth, z=z.astype(np.float32)))


def grown_edges(clip: AnnotatedClip) -> AnnotatedClip:
    z = np.stack([minimum_filter(frame, size=7) for frame in clip.depth.z])
    return clip.with_(depth=replace(clip.depth, z=z))


def noisy_flow(clip: AnnotatedClip) -> AnnotatedClip:
    noise = np.random.default_rng(0).normal(0, 2, clip.flow.forward.shape).astype(np.float32)
    return clip.with_(flow=replace(clip.flow, forward=clip.flow.forward + noise))


def swapped_frames(clip: AnnotatedClip) -> AnnotatedClip:
    order = np.arange(len(clip.rgb))
    order[[7, 11]] = order[[11, 7]]
    return with_cameras(clip, world_from_cam=clip.cameras.world_from_cam[order])


def longer_focal(clip: AnnotatedClip) -> AnnotatedClip:
    return with_cameras(clip, intrinsics=clip.cameras.intrinsics * (1.5, 1.5, 1, 1))


def frozen_camera(clip: AnnotatedClip) -> AnnotatedClip:
    return with_cameras(clip, world_from_cam=np.tile(np.eye(4), (len(clip.rgb), 1, 1)))


def inverted_poses(clip: AnnotatedClip) -> AnnotatedClip:
    poses = np.linalg.inv(clip.cameras.world_from_cam)
    poses[:, 3] = (0, 0, 0, 1)
    return with_cameras(clip, world_from_cam=poses)


def jittered_poses(clip: AnnotatedClip) -> AnnotatedClip:
    return moved(
        clip, np.random.default_rng(0).normal(0, 0.2, (len(clip.rgb), 3)) * (np.arange(len(clip.rgb)) > 0)[:, None]
    )


def wrong_scene_flow(clip: AnnotatedClip) -> AnnotatedClip:
    return clip.with_(motion=replace(clip.motion, scene_flow=-clip.motion.scene_flow))


def leaking_scene_flow(clip: AnnotatedClip) -> AnnotatedClip:
    flow = clip.motion.scene_flow.copy()
    flow[~clip.motion.dynamic[:-1]] = 1e-3
    return clip.with_(motion=replace(clip.motion, scene_flow=flow))


def missed_objects(clip: AnnotatedClip) -> AnnotatedClip:
    return clip.with_(motion=replace(clip.motion, dynamic=np.zeros_like(clip.motion.dynamic)))


def one_rotated_camera(clip: AnnotatedClip, radians: float = 0.3) -> AnnotatedClip:
    poses = clip.cameras.world_from_cam.copy()
    poses[8, :3, :3] = Rotation.from_rotvec((0, radians, 0)).as_matrix()
    return with_cameras(clip, world_from_cam=poses)


def zooming(clip: AnnotatedClip) -> AnnotatedClip:
    zoom = np.linspace(1, 1.5, len(clip.rgb))[:, None]
    return with_cameras(clip, intrinsics=clip.cameras.intrinsics * np.concatenate((zoom, zoom, zoom**0, zoom**0), 1))


def flickering_masks(clip: AnnotatedClip) -> AnnotatedClip:
    dynamic = clip.motion.dynamic.copy()
    dynamic[::4] = False
    return clip.with_(motion=replace(clip.motion, dynamic=dynamic))


def as_estimated(clip: AnnotatedClip) -> AnnotatedClip:
    """Gives the depth a confidence, by which the checks tell estimates from ground truth."""
    return clip.with_(depth=replace(clip.depth, confidence=clip.depth.valid * np.float32(0.5)))


def keep_depth_in_rows(clip: AnnotatedClip, rows: slice) -> AnnotatedClip:
    valid = np.zeros_like(clip.depth.valid)
    valid[:, rows] = True
    return clip.with_(depth=replace(clip.depth, valid=valid, z=np.where(valid, clip.depth.z, 0)))


@pytest.mark.parametrize(
    ("check", "change"),
    [
        ("flow_cycle", noisy_flow),
        ("rigid_flow", longer_focal),
        ("rigid_flow", frozen_camera),
        ("rigid_flow", swapped_frames),
        ("depth_reprojection", lambda clip: scaled_depth(clip, np.linspace(1, 2, 17))),
        ("depth_edges", grown_edges),
        ("rigid_flow", missed_objects),
        ("scale_drift", lambda clip: scaled_depth(clip, np.linspace(1, 1.8, 17))),
        ("rigid_flow", inverted_poses),
        ("rigid_flow", jittered_poses),
        ("rigid_flow", one_rotated_camera),
        ("camera_path", lambda clip: one_rotated_camera(clip, 0.5)),
        ("rigid_flow", zooming),
        ("coverage", lambda clip: keep_depth_in_rows(clip, slice(10))),
        ("coverage", lambda clip: as_estimated(keep_depth_in_rows(clip, slice(None, None, 10)))),
        ("scene_flow", wrong_scene_flow),
        ("scene_flow", leaking_scene_flow),
        ("degenerate", lambda clip: with_cameras(clip, degenerate="focal_weak,poor_fit")),
        ("degenerate", lambda clip: with_cameras(clip, degenerate="depth_ambiguous")),
        ("mask", flickering_masks),
        ("mask", lambda clip: as_estimated(flickering_masks(clip))),
        ("rigid_flow", lambda clip: as_estimated(longer_focal(clip))),
    ],
)
def test_quality_check_fails_on_the_label_corruption_that_it_targets(check: str, change: Change) -> None:
    outcome, reason = judge(measure.scores(change(ground_truth_clip("orbit")), [check]))[check]
    assert outcome == "fail"
    assert reason.startswith(f"{check}: ")


@pytest.mark.parametrize(
    ("speed_px", "off", "score"), [(8, 0.05, 0.4), (8, 1.0, 8), (40, 0.05, 1.0), (40, 1.0, 20), (200, 0.05, 1.0)]
)
def test_scene_flow_error_is_relative_to_the_speed_of_fast_objects(speed_px: float, off: float, score: float) -> None:
    """Everything moves right by `speed_px` (at 720 wide), and the scene flow is too short by the fraction `off`."""
    clip = ground_truth_clip("static")
    shape = clip.motion.scene_flow.shape[:3]
    px = speed_px * clip.shape[2] / 720
    step = px * 2 / float(clip.cameras.intrinsics[0, 0])
    flow = np.broadcast_to(np.float32((px, 0)), (*shape, 2)).copy()
    moves = replace(
        clip.motion,
        dynamic=np.ones_like(clip.motion.dynamic),
        scene_flow=np.broadcast_to(np.float32(((1 - off) * step, 0, 0)), (*shape, 3)).copy(),
        scene_flow_valid=np.ones(shape, bool),
    )

    clip = clip.with_(
        depth=replace(clip.depth, z=np.full_like(clip.depth.z, 2), valid=np.ones_like(clip.depth.valid)),
        rgb=np.zeros_like(clip.rgb),  # the frames favor neither flow
        flow=replace(clip.flow, forward=flow),
        key_flow=None,
        motion=moves,
    )

    assert measure.scores(clip, ["scene_flow"])["sf_reproj_px"] == pytest.approx(score, rel=1e-3)


def test_outlier_patch_score_detects_unmasked_objects_but_tolerates_tight_masks() -> None:
    """A motion mask that is too tight leaves only a thin ribbon of reprojection outliers around each object."""
    clip = ground_truth_clip("static")
    tight = np.stack([minimum_filter(frame, size=5) for frame in clip.motion.dynamic])

    ribbon = measure.scores(clip.with_(motion=replace(clip.motion, dynamic=tight)))
    missed = measure.scores(missed_objects(clip))

    assert ribbon["rigid_outliers"] > 0.02
    assert ribbon["rigid_patches"] < 0.002
    assert missed["rigid_patches"] > 0.1
    assert judge(missed)["rigid_flow"][0] == "fail"
    assert measure.scores(clip)["rigid_patches"] == 0


def test_coverage_check_rejects_sparse_depth_only_if_it_is_estimated() -> None:
    clip = ground_truth_clip("orbit")
    valid = clip.depth.valid & (np.arange(128) % 20 < 11)
    sparse = clip.with_(depth=replace(clip.depth, valid=valid, z=clip.depth.z * valid))

    assert "coverage" not in judge(measure.scores(sparse))
    assert judge(measure.scores(as_estimated(sparse)))["coverage"][0] == "fail"
    assert judge(measure.scores(as_estimated(clip))) == {}


def test_reprojection_error_of_3_px_fails_ground_truth_but_only_flags_estimated_depth() -> None:
    """Flow over four frames is off by 3 px at 720 wide."""
    clip = ground_truth_clip("orbit")
    error = np.float32((3 * 128 / 720, 0))
    key_flow = replace(clip.key_flow, forward=clip.key_flow.forward + error, backward=clip.key_flow.backward - error)
    clip = clip.with_(key_flow=key_flow)

    assert [judge(measure.scores(variant))["rigid_flow"][0] for variant in (clip, as_estimated(clip))] == [
        "fail",
        "flag",
    ]


def test_mask_check_tolerates_a_swinging_limb_but_rejects_a_jumping_mask() -> None:
    """Flow says that nothing moves. A limb of 2 x 10 px swings beside a body of 30 x 20 px."""
    clip = as_estimated(ground_truth_clip("static"))
    flow = replace(clip.flow, forward=np.zeros_like(clip.flow.forward), backward=np.zeros_like(clip.flow.backward))
    swings = np.zeros(clip.shape, bool)
    swings[:, 30:60, 40:60] = True
    swings[::2, 32:34, 60:70] = True
    swings[1::2, 42:44, 60:70] = True
    jumps = np.stack([np.roll(mask, 6 * (t % 2), axis=1) for t, mask in enumerate(swings)])

    verdicts = [
        judge(measure.scores(clip.with_(flow=flow, motion=replace(clip.motion, dynamic=masks))))
        for masks in (swings, jumps)
    ]

    assert "mask" not in verdicts[0]
    assert verdicts[1]["mask"][0] == "fail"


def test_scale_drift_is_not_measured_if_the_clip_has_a_held_out_depth_score() -> None:
    clip = as_estimated(ground_truth_clip("orbit"))
    assert "scale_drift" in measure.scores(clip)
    assert "scale_drift" not in measure.scores(clip.with_(scores={"depth_held_out": 0.05}))


def test_mask_lost_score_detects_a_gap_but_not_an_object_that_stops() -> None:
    clip = as_estimated(ground_truth_clip("orbit"))
    stops, gap = (clip.motion.dynamic.copy() for _ in range(2))
    stops[11:] = False
    gap[11:13] = False

    stopped, lost = (measure.scores(clip.with_(motion=replace(clip.motion, dynamic=masks))) for masks in (stops, gap))

    assert max(stopped["mask_lost"], lost["mask_lost@0"]) < 0.1 < 0.8 < lost["mask_lost@1"]


def test_retired_scores_still_reject_older_clips() -> None:
    stored = {"sampson_px": 2.0, "estimated_patches": 0.2}
    assert not stored.keys() & measure.scores(as_estimated(ground_truth_clip("orbit"))).keys()
    assert {name: verdict[0] for name, verdict in judge(stored).items()} == {"sampson": "fail", "rigid_flow": "fail"}


def test_quality_checks_ignore_pixels_under_an_overlay() -> None:
    """A banner over the lower half has no depth, and its flow is noise."""
    clip = ground_truth_clip("orbit")
    overlay = np.broadcast_to(np.arange(96)[:, None] >= 40, clip.shape).copy()
    forward = np.where(overlay[1:, ..., None], np.float32(3), clip.flow.forward)
    depth = replace(clip.depth, valid=clip.depth.valid & ~overlay, z=clip.depth.z * ~overlay)
    covered = as_estimated(clip.with_(flow=replace(clip.flow, forward=forward), depth=depth))

    assert {"coverage", "flow_cycle"} <= judge(measure.scores(covered)).keys()
    assert judge(measure.scores(covered.with_(overlay=overlay))) == {}


def test_shaking_zooming_and_resting_cameras_pass() -> None:
    scores = {"pose_jerk": 5.0, "pose_anomaly": 9.0, "focal_drift": 1.0, "fov_deg": 22.0}
    assert judge(scores | {"is_static_camera": 1.0, "is_rotation_only": 1.0}) == {}


def test_depth_edge_check_rejects_dilated_objects_and_needs_flow_discontinuities() -> None:
    """With a static camera, only moving objects reveal misplaced edges. Static edges would dilute the score."""
    clip = ground_truth_clip("static")
    assert "edge_outliers" in measure.scores(clip)
    assert "depth_edges" not in judge(measure.scores(clip))
    assert judge(measure.scores(with_wide_edges(clip)))["depth_edges"][0] == "fail"

    resting = clip.with_(key_flow=replace(clip.key_flow, forward=np.zeros_like(clip.key_flow.forward)))
    assert "edge_outliers" not in measure.scores(resting), "nothing moves apart: nothing is known"


def with_wide_edges(clip: AnnotatedClip) -> AnnotatedClip:
    """Near surfaces 4 pixels too wide: 22 at 720."""
    return clip.with_(depth=replace(clip.depth, z=np.stack([minimum_filter(frame, size=9) for frame in clip.depth.z])))


def test_checks_refer_only_to_existing_scores_and_corruptions() -> None:
    errors = {corruption.name for corruption in CORRUPTIONS}
    for _, check in Checks():
        assert isinstance(check, Check)
        assert {*check.notices, *check.advice} <= set(thresholds_of(check))
        assert errors.issuperset(error for of_score in check.notices.values() for error in of_score)


def test_every_measured_score_belongs_to_exactly_one_check() -> None:
    scores = measure.scores(ground_truth_clip("orbit"))

    names = [score for _, check in Checks() for score in type(check).model_fields]
    assert len(names) == len(set(names))
    described = {"dist_level"}
    assert {re.split("[@#]", name)[0] for name in scores} <= {*names, *described}


def test_scoring_omits_the_scores_whose_labels_a_clip_lacks() -> None:
    whole = ground_truth_clip("lateral")
    bare = AnnotatedClip(id="bare", rgb=whole.rgb, fps=8.0, source="x", frames=whole.frames)
    assert measure.scores(bare) == {"transition_share": 0}

    assert set(measure.scores(bare.with_(flow=whole.flow))) == {
        "transition_share",
        "flow_px",
        "fb_ok",
        "fb_ok_worst",
        "fb_ok_worst@0",
        "fb_ok_worst@1",
    }

    posed = measure.scores(bare.with_(cameras=whole.cameras))
    assert "pose_turn_deg" in posed
    assert "parallax" not in posed

    single_frame = AnnotatedClip(
        id="one", rgb=whole.rgb[:1], fps=8.0, source="x", frames=whole.frames[:1],
        depth=replace(whole.depth, z=whole.depth.z[:1], valid=whole.depth.valid[:1]),
        cameras=replace(whole.cameras, world_from_cam=np.eye(4)[None], intrinsics=whole.cameras.intrinsics[:1]),
    )  # fmt: skip
    assert measure.scores(single_frame)["depth_cover"] == 1.0
    assert all(np.isfinite(v) for v in measure.scores(single_frame).values())


def test_scoring_handles_full_or_empty_motion_masks_and_no_valid_depth() -> None:
    clip = ground_truth_clip("orbit")
    for where in (np.ones_like(clip.motion.dynamic), np.zeros_like(clip.motion.dynamic)):
        scores = measure.scores(clip.with_(motion=replace(clip.motion, dynamic=where)))
        assert all(np.isfinite(v) for v in scores.values())

    nothing = np.zeros_like(clip.depth.valid)
    scores = measure.scores(clip.with_(depth=replace(clip.depth, valid=nothing, z=np.zeros_like(clip.depth.z))))
    assert scores["depth_cover"] == 0
    assert "rigid_flow_px" not in scores


def test_static_camera_without_depth_is_rejected_for_lack_of_parallax() -> None:
    clip = ground_truth_clip("static")
    blank = replace(clip.depth, valid=np.zeros_like(clip.depth.valid), z=np.zeros_like(clip.depth.z))
    scores = measure.scores(with_cameras(clip, degenerate="static_camera").with_(depth=blank))
    assert "depth_cover" not in scores
    assert judge(scores)["coverage"][1] == "coverage: is_without_parallax is 1, above 0"


def test_reprojection_score_does_not_depend_on_the_resolution() -> None:
    """An error of 0.5 px at 80 wide and one of 1 px at 160 wide are both 4.5 px at 720 wide."""
    small, large = (
        scene.clip("orbit", frames=5, height=h, width=w, focal=f) for h, w, f in ((60, 80, 75.0), (120, 160, 150.0))
    )

    errors_px = []
    for clip, error in ((small, 0.5), (large, 1.0)):
        wrong = replace(
            clip.flow,
            forward=clip.flow.forward + np.float32((error, 0)),
            backward=clip.flow.backward - np.float32((error, 0)),
        )
        errors_px.append(measure.scores(clip.with_(flow=wrong))["rigid_flow_px"])

    assert errors_px == pytest.approx([4.5, 4.5], rel=1e-3)


def test_check_reports_the_most_severe_crossed_threshold_with_its_reason() -> None:
    off = dict.fromkeys(("rigid_flow_worst_px", "rigid_key_px", "rigid_outliers", "rigid_patches"))
    off |= dict.fromkeys(
        ("estimated_key_px", "estimated_outliers", "estimated_patches", "near_sky_share", "points_error")
    )
    check = Checks().rigid_flow.changed(rigid_flow_px=Thresholds(flag_above=1, fail_above=2), **off)
    assert list(thresholds_of(check)) == ["rigid_flow_p90_px", "rigid_flow_px"]
    checks = Checks().model_copy(update={"rigid_flow": check})

    assert judge({}, checks) == {}
    assert judge({"rigid_flow_px": 2.0}, checks)["rigid_flow"][0] == "flag"
    verdict = judge({"rigid_flow_px": 2.5, "rigid_flow_p90_px": 9.0}, checks)["rigid_flow"]
    assert verdict == ("fail", "rigid_flow: rigid_flow_px is 2.5, above 2")


def test_mask_check_flags_low_stability_and_passes_a_clip_without_that_score() -> None:
    cases = ({"motion_mask_stability": 0.2}, {"motion_mask_stability": 0.4}, {})

    outcomes = [judge(scores).get("mask", ("pass",))[0] for scores in cases]

    assert outcomes == ["flag", "pass", "pass"]


def test_a_plug_in_check_of_another_base_class_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    class Redness(Config):
        redness: Thresholds | None = Thresholds(fail_above=0.9)

    monkeypatch.setattr(registry, "load_installed", lambda group: {"redness": Redness})

    with pytest.raises(InputError, match=r"redness .* Derive it from worldreel\.curate\.check\.Check"):
        registry._refuse_other_classes()


# SpatialVID's statistics and the bugs of their code that ours must not have


def poses_of(centers: np.ndarray, rotations: np.ndarray | None = None) -> np.ndarray:
    poses = np.tile(np.eye(4), (len(centers), 1, 1))
    poses[:, :3, 3] = centers
    if rotations is not None:
        poses[:, :3, :3] = rotations
    return poses


def rotated(degrees: np.ndarray) -> np.ndarray:
    return Rotation.from_rotvec(np.radians(degrees)[:, None] * (0, 1, 0)).as_matrix()


def camera_path_scores(poses: np.ndarray, fps: float = 5.0, depth: float = 0.5) -> dict[str, float]:
    """Scores a camera path in a dummy clip. The default frame rate and depth give SpatialVID's units."""
    clip = AnnotatedClip(
        id="path", rgb=np.zeros((len(poses), 8, 8, 3), np.uint8), fps=fps, source="x", frames=np.arange(len(poses))
    )
    cameras = Cameras(
        world_from_cam=poses, intrinsics=np.tile((8.0, 8, 4, 4), (len(poses), 1)), metric=False, source="x"
    )
    z = np.full(clip.shape, depth, np.float32)
    return measure.scores(clip.with_(cameras=cameras, depth=replace(scene.tiny().depth, z=z, valid=z > 0)))


def test_camera_travel_scores_match_hand_computed_values() -> None:
    centers = np.array([[0, 0, 0], [0.3, 0, 0], [0.3, 0.4, 0], [0.3, 0.4, 0.2]])
    scores = camera_path_scores(poses_of(centers))
    assert scores["move_dist"] == pytest.approx(0.9)
    assert scores["dist_level"] == 2  # 0.28 is reached, 0.92 is not
    # In a room that is ten times as large, the same path counts a tenth as much.
    assert camera_path_scores(poses_of(centers), depth=5.0)["move_dist"] == pytest.approx(0.09)
    assert scores["parallax"] == pytest.approx(0.9 / 0.5)


def test_camera_travel_is_measured_from_five_poses_per_second() -> None:
    zigzag = np.zeros((25, 3))
    zigzag[1::2, 0] = 0.1
    assert camera_path_scores(poses_of(zigzag), fps=5.0)["move_dist"] == pytest.approx(2.4)
    # At 10 fps, only every second pose is used, and those are all at 0.
    assert camera_path_scores(poses_of(zigzag), fps=10.0)["move_dist"] == pytest.approx(0)


def test_panning_in_place_adds_nothing_to_the_camera_path_length() -> None:
    """SpatialVID measures the cam-from-world translation instead of the center, and gets 2.57 instead of 1."""
    forward = np.linspace((0, 0, 0), (0, 0, 1), 11)
    pan = np.r_[np.zeros(11), np.linspace(0, 90, 16)[1:]]
    centers = np.r_[forward, np.tile(forward[-1], (15, 1))]

    scores = camera_path_scores(poses_of(centers, rotated(pan)))

    assert scores["move_dist"] == pytest.approx(1.0)
    assert scores["rot_angle_rad"] == pytest.approx(np.pi / 2)
    spatialvid_path = -np.einsum("tji,tj->ti", rotated(pan), centers)
    assert np.linalg.norm(np.diff(spatialvid_path, axis=0), axis=1).sum() == pytest.approx(2.57, abs=0.01)


def test_panning_far_from_the_origin_does_not_count_as_a_camera_jump() -> None:
    """SpatialVID sees a jump: 3 units from the origin, a pan of 6° moves its -Rᵀc by 2 · 3 sin 3° = 0.31."""
    centers = np.tile((0.0, 0, 3), (20, 1))
    pan = rotated(np.r_[np.zeros(8), 6.0 * np.arange(12)])
    assert camera_path_scores(poses_of(centers, pan))["pose_anomaly"] == 0
    spatialvid_path = -np.einsum("tji,tj->ti", pan, centers)
    assert np.linalg.norm(np.diff(spatialvid_path, axis=0), axis=1).max() == pytest.approx(6 * np.sin(np.radians(3)))
    assert camera_path.count_anomalies(spatialvid_path) > 0


def test_camera_travel_direction_is_relative_to_the_current_camera() -> None:
    """After a pan of 90° to the right, driving on is a dolly. Along the first camera's axes, it would be a truck."""
    centers = np.r_[np.zeros((7, 3)), np.linspace((0, 0, 0), (2, 0, 0), 9)[1:]]
    pan = rotated(np.r_[np.linspace(0, 90, 7), np.full(8, 90.0)])
    scores = camera_path_scores(poses_of(centers, pan))
    assert (scores["dolly"], scores["truck"], scores["pedestal"]) == pytest.approx((1, 0, 0), abs=1e-12)

    back_and_up = camera_path_scores(poses_of(np.linspace((0, 0, 0), (0, -3, -4), 6)))  # y leads down
    assert (back_and_up["dolly"], back_and_up["truck"], back_and_up["pedestal"]) == pytest.approx((-0.8, 0, 0.6))

    still = camera_path_scores(poses_of(np.linspace((0, 0, 0), (0.05, 0, 0), 6)))  # dist_level 0
    assert "truck" not in still


def test_total_rotation_of_a_full_turn_is_two_pi() -> None:
    """q and -q are one rotation: a turn through 180 degrees sums to its angle, whatever the quaternion's sign."""
    scores = camera_path_scores(poses_of(np.zeros((37, 3)), rotated(np.linspace(0, 360, 37))))
    assert scores["rot_angle_rad"] == pytest.approx(2 * np.pi)


def test_camera_jump_count_detects_a_large_step_but_no_small_step_or_acceleration() -> None:
    """A jump is counted where the extrapolated position is off by more than 0.03 twice in a row."""
    centers = np.zeros((8, 3))
    centers[4:, 0] = 0.1
    assert camera_path.count_anomalies(centers) == 2  # misses at 4, 5, 6: two pairs running

    slow = np.zeros((8, 3))
    slow[4:, 0] = 0.012  # guesses err by 0.012, 0.018 and 0.006
    assert camera_path.count_anomalies(slow) == 0

    smooth = np.zeros((12, 3))
    smooth[:, 0] = 0.002 * np.arange(12) ** 2  # constant acceleration of 0.004: each guess errs by 0.002
    assert camera_path.count_anomalies(smooth) == 0


def test_turn_count_detects_a_corner_but_no_line_or_smooth_arc() -> None:
    line = np.linspace((0, 0, 0), (3, 0, 0), 60)
    corner = np.r_[np.linspace((0, 0, 0), (1, 0, 0), 30), np.linspace((1, 0, 0), (1, 0, 1), 31)[1:]]
    angle = np.linspace(0, 2, 49)
    arc = np.stack((np.cos(angle), np.sin(angle), 0 * angle), 1)

    assert camera_path.count_turns(line) == 0
    assert camera_path.count_turns(corner) == 1
    assert camera_path.count_turns(arc) == 0  # all points of an arc see its ends under the same angle


def test_motionless_camera_has_no_turns() -> None:
    assert camera_path.count_turns(np.zeros((10, 3))) == 0  # SpatialVID's code crashes here
    assert camera_path.count_turns(np.zeros((2, 3))) == 0


def test_camera_jumps_are_not_measured_with_fewer_than_four_poses() -> None:
    """SpatialVID counts such a path as anomalous."""
    assert "pose_anomaly" not in camera_path_scores(poses_of(np.zeros((3, 3))))


def test_static_cameras_have_no_jerk() -> None:
    assert "pose_jerk" not in measure.scores(ground_truth_clip("static"))
    assert "pose_jerk" not in measure.scores(ground_truth_clip("pure_rotation"))


def test_jerk_is_zero_at_constant_speed_and_two_for_a_zigzag() -> None:
    even = camera_path.measure_shake(np.linspace((0, 0, 0), (1, 0, 0), 20))
    assert even == pytest.approx(0, abs=1e-9)
    back_and_forth = np.zeros((21, 3))
    back_and_forth[1::2, 0] = 1
    assert camera_path.measure_shake(back_and_forth) == pytest.approx(2)


@pytest.mark.parametrize(("name", "is_confirmed"), [("dog", True), ("", False)])
def test_only_an_instance_that_a_detector_named_confirms_a_mask(name: str, is_confirmed: bool) -> None:
    clip = scene.tiny("orbit", frames=5)
    motion = replace(clip.motion, instances=clip.motion.dynamic.astype(np.int32), classes=(name,))
    assert measure.scores(clip.with_(motion=motion))["mask_detected"] == pytest.approx(float(is_confirmed), abs=0.2)


def test_depth_that_may_be_sky_does_not_count_as_flicker() -> None:
    clip = ground_truth_clip("orbit")
    z = clip.depth.z.copy()
    z[::2, :70] *= 2
    confidence = np.ones_like(z)
    confidence[:, :70] = UNCERTAIN_SKY_CONFIDENCE

    scores = measure.scores(clip.with_(depth=replace(clip.depth, z=z, confidence=confidence)))

    assert scores["depth_ratio_1"] < 0.01

"""Depth is continuous at a seam, even if the two clips disagree about a moving object or about details."""

from dataclasses import replace

import numpy as np
import pytest

from tests.pipelines.export.test_shots import clips, joined  # noqa: F401
from worldreel.pipelines.export import shots
from worldreel.pipelines.export.shots import object_depth, seam_depth
from worldreel.pipelines.export.shots.placing import place_clip
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.labels.tracks.tracker import track
from worldreel.shared.source_map import SourceMap

pytestmark = pytest.mark.slow

PATCH = np.s_[8:20, 8:20]
"""A part of the static background."""


@pytest.fixture(scope="module")
def exact(clips: list[AnnotatedClip]) -> shots.Shot:  # noqa: F811
    """Two clips with exact labels. The first also gets a key scene flow, which extends its first step."""
    first, second = clips[:2]
    steps, valid = first.motion.scene_flow[:1], first.motion.scene_flow_valid[:1]
    motion = replace(first.motion, key_scene_flow=4 * steps, key_scene_flow_valid=valid)
    return joined([first.with_(motion=motion), second])[0]


def with_depth_error(exact: shots.Shot, region: np.ndarray, ratio: float) -> shots.Shot:
    """Returns the shot with the second clip's depth multiplied by `ratio` in a region.

    The solved depth factors are expanded to a grid, as for estimated depth, so that blending between the clips is
    enabled.
    """
    first, second = (exact.world.read(row, None) for row in exact.rows)
    z = np.where(region, ratio * second.depth.z, second.depth.z)
    clips_by_id = {first.id: first, second.id: second.with_(depth=replace(second.depth, z=z))}
    placements = [
        replace(placement, depth_factors=np.tile(placement.depth_factors, (1, 2, 2)))
        for placement in exact.world.piece.placements
    ]
    piece = replace(exact.world.piece, placements=placements)
    return replace(exact, world=replace(exact.world, piece=piece, read=lambda row, parts: clips_by_id[row["clip_id"]]))


def depth_of(shot: shots.Shot) -> np.ndarray:
    return np.concatenate([clip.depth.z for clip in shot.clips()])


@pytest.fixture(scope="module")
def dynamic(exact: shots.Shot) -> np.ndarray:
    return np.concatenate([clip.motion.dynamic for clip in exact.clips()])


def test_two_clips_meet_halfway_in_an_objects_distance_in_all_their_frames(
    exact: shots.Shot, dynamic: np.ndarray
) -> None:
    ratios = depth_of(with_depth_error(exact, dynamic[5:], 1.2)) / depth_of(exact)

    for ratio, mask in zip(ratios, dynamic):
        assert np.quantile(ratio[mask], [0.1, 0.9]) == pytest.approx(np.sqrt(1.2), abs=0.01)


def with_factors(shot: shots.Shot, ratios: list[float]) -> shots.Shot:
    """Returns the shot with the solved depth factors of each frame of its first clip multiplied by a ratio."""
    first, second = shot.world.piece.placements
    first = replace(first, depth_factors=first.depth_factors * np.float32(ratios)[:, None, None])
    return replace(shot, world=replace(shot.world, piece=replace(shot.world.piece, placements=[first, second])))


def test_noise_in_the_depth_factors_changes_neither_scene_flow_nor_tracks(
    exact: shots.Shot, dynamic: np.ndarray
) -> None:
    without_noise = with_depth_error(exact, dynamic[5:], 1.0)
    noisy = with_factors(without_noise, [1.02, 0.97, 1.03, 1.0, 0.98])
    queries = np.argwhere(dynamic[:1])[::20, (0, 2, 1)] + (0, 0.5, 0.5)

    def motions(shot: shots.Shot) -> list[np.ndarray]:
        clip, later = shot.clips()
        return [
            clip.motion.scene_flow[dynamic[:4]],
            clip.motion.key_scene_flow[dynamic[:1]],
            shot.measure_seam(clip, later).scene_flow[dynamic[4]],
            np.diff(track(clip, queries).p_world, axis=0),
        ]

    for motion, true_motion in zip(motions(noisy), motions(without_noise)):
        errors = np.linalg.norm(motion - true_motion, axis=-1)
        assert np.median(errors) < 0.05 * np.median(np.linalg.norm(true_motion, axis=-1))


def test_an_object_follows_a_large_drift_of_its_clips_scale(exact: shots.Shot, dynamic: np.ndarray) -> None:
    placement = with_factors(exact, [0.5, 0.7, 1.0, 1.4, 2.0]).world.piece.placements[0]

    steady = object_depth.steady_placement(placement, exact.world.read(exact.rows[0], None), {})

    assert np.abs(steady.depth_factors / placement.depth_factors - 1).max() < 0.11


def test_jumps_of_an_objects_distance_do_not_add_up_along_a_shot() -> None:
    offsets = object_depth.solve_offsets([object_depth.Jump(index, 1, 1, 0.03) for index in range(99)], 100)

    assert max(abs(of_clip[1]) for of_clip in offsets) < 0.1


def test_repeated_large_jumps_move_an_object_no_farther_than_a_single_one() -> None:
    offsets = object_depth.solve_offsets([object_depth.Jump(index, 1, 1, 0.35) for index in range(9)], 10)

    assert max(abs(of_clip[1]) for of_clip in offsets) <= 0.2


def test_a_jump_names_the_id_that_its_object_has_in_each_clip(exact: shots.Shot) -> None:
    world = exact.world
    renumbered = []
    for row, object_id in zip(exact.rows, (3, 7)):
        clip = world.read(row, None)
        renumbered.append(clip.with_(motion=replace(clip.motion, instances=np.int32(object_id) * clip.motion.dynamic)))

    (jump,) = object_depth.measure_jumps(renumbered, world.piece.placements, world.flow_after, None)

    assert (jump.earlier_id, jump.later_id) == (3, 7)


def test_each_object_gets_its_own_offset_and_the_static_scene_gets_none() -> None:
    jumps = [object_depth.Jump(0, 1, 2, 0.2), object_depth.Jump(0, 2, 0, -0.1)]

    earlier, later = object_depth.solve_offsets(jumps, 2)

    assert earlier == pytest.approx({1: 0.1, 2: -0.1}, abs=0.01)
    assert later == pytest.approx({2: -0.1}, abs=0.01)


@pytest.mark.parametrize(("name", "stride"), [("scene_flow", 1), ("key_scene_flow", 4)])
def test_scene_flow_ends_in_the_solved_camera_of_its_last_frame(exact: shots.Shot, name: str, stride: int) -> None:
    clip = exact.world.read(exact.rows[0], None)
    placement = exact.world.piece.placements[0]
    poses = placement.world_from_cam.copy()
    poses[:, 0, 3] += 0.1 * np.arange(5)

    before, after = (
        getattr(place_clip(clip, version, None, metric=False).motion, name)[0][clip.motion.dynamic[0]]
        for version in (placement, replace(placement, world_from_cam=poses))
    )

    assert np.median(after - before, axis=0) == pytest.approx([0.1 * stride, 0, 0], abs=1e-4)


def test_blending_an_objects_depth_between_clips_leaves_the_background_unchanged(
    exact: shots.Shot, dynamic: np.ndarray
) -> None:
    ratios = depth_of(with_depth_error(exact, dynamic[5:], 1.2)) / depth_of(with_depth_error(exact, dynamic[5:], 1.0))

    assert np.quantile(np.abs(ratios[~dynamic] - 1), 0.999) < 0.01


@pytest.mark.parametrize(("ratio", "is_valid"), [(1.1, True), (2.0, False)])
def test_scene_flow_between_clips_is_valid_unless_the_objects_depth_jumps_too_far(
    exact: shots.Shot, dynamic: np.ndarray, ratio: float, is_valid: bool
) -> None:
    shot = with_depth_error(exact, dynamic[5:], ratio)

    seam = shot.measure_seam(*shot.clips())

    assert (seam.scene_flow_valid[dynamic[4]].mean() > 0.5) == is_valid


def test_depth_blending_splits_a_local_disagreement_evenly_between_two_clips(
    exact: shots.Shot, dynamic: np.ndarray
) -> None:
    region = np.zeros(dynamic.shape[1:], bool)
    region[PATCH] = True

    ratios = depth_of(with_depth_error(exact, region, 1.21)) / depth_of(exact)

    assert np.median(ratios[5][PATCH]) == pytest.approx(1.1, abs=0.01)


def test_depth_correction_between_clips_fades_smoothly_on_an_object_that_stops_moving(
    exact: shots.Shot, dynamic: np.ndarray
) -> None:
    clip = exact.world.read(exact.rows[1], None)
    is_object = dynamic[5:]
    moves = is_object.copy()
    moves[1:] = False
    clip = clip.with_(motion=replace(clip.motion, dynamic=moves))
    placement = exact.world.piece.placements[1]
    correction = np.float32(0.2) * is_object[0]
    at_start = seam_depth.SeamCorrection(before=-correction, after=correction)

    blended = seam_depth.blend_placement(placement, clip, at_start, None)

    corrections = np.log(blended.depth_factors / placement.depth_factors)
    medians = [np.median(field[mask]) for field, mask in zip(corrections, is_object)]
    assert medians == pytest.approx([0.2, 0.15, 0.1, 0.05, 0], abs=0.01)


def test_joining_clips_only_rescales_ground_truth_depth(exact: shots.Shot) -> None:
    for row, clip in zip(exact.rows, exact.clips()):
        stored = exact.world.read(row, None).depth
        ratios = clip.depth.z[stored.valid] / stored.z[stored.valid]
        assert ratios.max() == pytest.approx(ratios.min(), rel=1e-5)


def test_blending_hardly_changes_depth_that_is_right(exact: shots.Shot, dynamic: np.ndarray) -> None:
    ratios = depth_of(with_depth_error(exact, dynamic[5:], 1.0)) / depth_of(exact)

    assert np.quantile(np.abs(ratios - 1), 0.99) < 0.005


def test_cache_of_depth_corrections_stays_bounded_in_a_shot_of_many_clips(
    exact: shots.Shot, dynamic: np.ndarray
) -> None:
    world = with_depth_error(exact, dynamic[5:], 1.1).world
    piece = replace(world.piece, placements=world.piece.placements * 20, seam_flows=world.piece.seam_flows * 39)
    world = replace(world, rows=world.rows * 20, piece=piece)

    for index in range(40):
        world.blend_placement(index)

    assert len(world._seam_corrections) < 20


def test_scene_flow_ignores_the_depth_correction_of_the_frame_in_which_it_ends(exact: shots.Shot) -> None:
    clip = exact.world.read(exact.rows[0], None)
    placement = exact.world.piece.placements[0]
    factors = placement.depth_factors.copy()
    factors[1] *= 1.2

    corrected = place_clip(clip, replace(placement, depth_factors=factors), None, metric=False)

    uncorrected = place_clip(clip, placement, None, metric=False)
    np.testing.assert_array_equal(corrected.motion.scene_flow[0], uncorrected.motion.scene_flow[0])


def test_seam_after_a_repeated_frame_has_the_duration_at_which_it_was_recorded(exact: shots.Shot) -> None:
    """Frames of 30 fps were stored at 150 fps. A quarter of a recorded frame is jitter, but exceeds a stored one."""

    def at_ticks(clip: AnnotatedClip, ticks: np.ndarray) -> AnnotatedClip:
        times = {"seconds": tuple((ticks / 30).tolist()), "recorded_frames": tuple(ticks.tolist())}
        return clip.with_(frames=5 * ticks, source_map=replace(SourceMap.centered((8, 8), (8, 8)), **times))

    earlier, later = exact.clips()
    later = at_ticks(later, np.arange(5, 15, 2))
    jittered = replace(
        later.source_map,
        seconds=(5 / 30, 6 / 30 + 0.008, *later.source_map.seconds[2:]),
        recorded_frames=(5, 6, 9, 11, 13),
    )

    assert seam_depth._seam_steps(at_ticks(earlier, np.arange(5)), later) == pytest.approx(0.5)
    assert seam_depth._seam_steps(at_ticks(earlier, np.arange(5)), later.with_(source_map=jittered)) == 1

"""Depth as layers: bodies with a distance and a shape, one static surface that the cameras carry, and the sky."""

from dataclasses import replace

import cv2
import numpy as np
import pytest

from tests.support import scene
from tests.support.labeling import bare, label
from worldreel.annotate.cameras.rough_depth import to_log
from worldreel.annotate.cameras.triangulate import Triangulation
from worldreel.annotate.depth import sky
from worldreel.annotate.depth.scene_layers import correction, distance
from worldreel.annotate.depth.scene_layers.trust import MAX_FLICKER
from worldreel.annotate.depth.views import PosedFrames
from worldreel.shared.clip import AnnotatedClip, Cameras, Flow, Instances, Motion, RawDepth

FRAMES = 17
HEIGHT = 72
WIDTH = 96
FOCAL = 90.0
STILL = Cameras(
    world_from_cam=np.tile(np.eye(4), (FRAMES, 1, 1)),
    intrinsics=np.tile((FOCAL, FOCAL, WIDTH / 2, HEIGHT / 2), (FRAMES, 1)),
    metric=False,
    source="still",
)


def walker(distances: np.ndarray, name: str = "person") -> tuple[AnnotatedClip, np.ndarray]:
    """A plain disc of 0.5 m radius that crosses a wall at 8 m, and the true depth. Flow has lost the disc."""
    v, u = np.mgrid[:HEIGHT, :WIDTH]
    mask = np.stack([np.hypot(u - 20 - 3 * t, v - 36) < 0.5 * FOCAL / z for t, z in enumerate(distances)])
    wall = cv2.resize(np.random.default_rng(0).integers(0, 255, (18, 24, 3), np.uint8), (WIDTH, HEIGHT))
    none = np.zeros((FRAMES - 1, HEIGHT, WIDTH, 2), np.float32)
    clip = AnnotatedClip(
        id="walker",
        rgb=np.where(mask[..., None], np.uint8(200), wall),
        fps=16.0,
        source="drawn",
        frames=np.arange(FRAMES),
        cameras=STILL,
        flow=Flow(forward=none, backward=none, source="lost"),
        key_flow=Flow(forward=none[:4], backward=none[:4], stride=4, source="lost"),
        motion=Motion.of_masks(mask, "drawn", instances=mask.astype(np.int32), classes=[name]),
    )
    return clip, np.where(mask, distances[:, None, None], 8).astype(np.float32)


def aligned(clip: AnnotatedClip, said: np.ndarray, frames: list[int]) -> AnnotatedClip:
    raw = RawDepth.of_frames(said[frames], frames, len(said), metric=True, source="network")
    return label(clip.with_(depth=None, raw_depth=raw), until="alignment")


@pytest.mark.slow
def test_a_body_takes_nothing_from_the_background_and_leaves_no_ghost() -> None:
    clip, true = walker(np.linspace(4, 3, FRAMES))
    smeared = np.stack([np.exp(cv2.blur(np.log(z), (5, 5))) for z in true])
    errors = np.abs(aligned(clip, smeared, [0, 16]).depth.z / true - 1)
    assert errors[clip.motion.dynamic].max() < 0.05
    assert np.percentile(errors[~clip.motion.dynamic], 99.5) < 0.05


def test_a_part_that_a_weak_network_misplaces_stays_with_its_body() -> None:
    clip, true = walker(np.full(FRAMES, 3.0))
    said = true.copy()
    said[8, :30] = np.where(clip.motion.dynamic[8, :30], 6, 8)  # the head at twice its distance
    said[8] *= np.linspace(0.95, 1.05, WIDTH, dtype=np.float32)  # it flickers, and blurs its edges
    z = aligned(clip, np.stack([cv2.blur(one, (5, 5)) for one in said]), [0, 8, 16]).depth.z
    assert np.abs(z / true - 1)[clip.motion.dynamic].max() < 0.1


@pytest.mark.slow
def test_a_network_that_jitters_does_not_shake_a_body() -> None:
    clip, true = walker(np.linspace(4, 3, FRAMES))
    jitter = np.exp(np.random.default_rng(0).normal(0, 0.08, (FRAMES, 1, 1))).astype(np.float32)
    z = aligned(clip, np.where(clip.motion.dynamic, true * jitter, true), list(range(FRAMES))).depth.z
    steps = np.diff([np.median(one[mask]) for one, mask in zip(z, clip.motion.dynamic)])
    assert np.abs(steps + 1 / 16).max() < 0.03  # the network's own steps are off by 0.4


def test_a_body_that_no_seen_frame_shows_is_not_behind_the_scene() -> None:
    clip, true = walker(np.array([np.inf, *[3] * 15, np.inf]))
    assert (aligned(clip, true, [0, 16]).depth.z[clip.motion.dynamic] < 8.5).all()


def test_a_body_that_no_seen_frame_shows_is_as_far_as_the_body_that_it_touches() -> None:
    clip, true = walker(np.full(FRAMES, 3.0))
    ids = clip.motion.instances.copy()
    ids[4:12, 40:] *= 2
    z = aligned(clip.with_(motion=replace(clip.motion, instances=ids)), true, [0, 16]).depth.z
    np.testing.assert_allclose(z[ids == 2], 3, rtol=0.05)


def sighting(**known: object) -> distance.Sighting:
    nothing = dict.fromkeys(("network", "ground", "ground_slope", "behind"), np.nan)
    usual = {"center": np.array((48.0, 36.0)), "size_px": 20.0, "is_whole": True}
    return distance.Sighting(**nothing | usual | known)


def test_the_ground_tells_where_a_body_goes_after_the_network_saw_it() -> None:
    true = np.log(np.linspace(4, 2.8, FRAMES))
    seen = {t: sighting(ground=z, ground_slope=0.005) for t, z in enumerate(true)}
    seen[0] = replace(seen[0], network=true[0])
    found = distance.solve(seen, STILL, 4.0, MAX_FLICKER)
    assert 0.5 < (found[16] - found[0]) / (true[16] - true[0]) < 1.05


def test_a_body_that_only_one_frame_measures_stays_at_that_distance() -> None:
    seen = {t: sighting(network=1.0 if t == 8 else np.nan, is_whole=False, size_px=6.0) for t in range(5, 12)}
    np.testing.assert_allclose(list(distance.solve(seen, STILL, 30.0, MAX_FLICKER).values()), 1, atol=1e-6)


def test_a_camera_that_shakes_does_not_shake_a_body() -> None:
    poses = STILL.world_from_cam.copy()
    poses[:, 2, 3] = 0.2 * np.sin(2.0 * np.arange(FRAMES))
    true = np.log(4 - poses[:, 2, 3])
    seen = {t: sighting(network=z if t in (0, 16) else np.nan, is_whole=False) for t, z in enumerate(true)}
    found = distance.solve(seen, replace(STILL, world_from_cam=poses), 16.0, MAX_FLICKER)
    np.testing.assert_allclose(list(found.values()), true, atol=0.005)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dolly", "orbit"])
def test_the_cameras_carry_the_static_scene_where_flow_fails(kind: str) -> None:
    true = scene.clip(kind, frames=FRAMES, height=HEIGHT, width=WIDTH, focal=FOCAL)
    torn = replace(true.flow, forward=true.flow.forward + 5, backward=true.flow.backward - 5)
    z = aligned(true.with_(flow=torn), true.depth.z, [0, 16]).depth.z
    assert np.abs(z / true.depth.z - 1)[~true.motion.dynamic].mean() < 0.025


def test_a_network_need_not_see_the_first_and_the_last_frame() -> None:
    true = scene.clip("dolly", frames=FRAMES, height=HEIGHT, width=WIDTH, focal=FOCAL)
    depth = aligned(true, true.depth.z, [3, 12]).depth
    assert depth.valid.all()
    assert np.median(np.abs(depth.z / true.depth.z - 1), (1, 2)).max() < 0.02


def test_parallax_corrects_a_poor_network_on_texture_but_not_on_a_plain_road() -> None:
    clip, _ = walker(np.full(FRAMES, np.inf))
    clip.rgb[:, HEIGHT // 2 :] = 90
    shape = (1, HEIGHT // 2, WIDTH // 2)
    waves = np.full(shape, 0.6 * np.sin(np.arange(WIDTH // 2) / 2), np.float32)
    found = Triangulation(
        frames=[0],
        inverse_depth=np.exp(-waves),
        precision=np.full(shape, 1e4, np.float32),
        is_outlier=np.zeros(shape, bool),
        median_depth=1.0,
        residual_px=0.1,
    )
    (log_z,) = correction.correct(np.zeros_like(waves), [0], found, PosedFrames.of(clip)).log_z
    assert np.abs(log_z - waves[0])[:12].mean() < 0.05
    assert log_z[-8:].std() < 0.1


def test_a_warped_depth_map_is_that_of_the_other_camera() -> None:
    true = scene.clip("dolly", frames=FRAMES, height=HEIGHT, width=WIDTH, focal=FOCAL)
    views = PosedFrames(rgb=true.rgb, world_from_cam=true.cameras.world_from_cam, intrinsics=true.cameras.intrinsics)
    warped = views.warp(to_log(true.depth.z[0]), 0, 16)
    expected = np.log(true.depth.z[16])
    assert np.isfinite(warped).mean() > 0.95  # the scene grows, and would be full of cracks
    assert np.nanmedian(np.abs(warped - expected)) < 0.003


def outdoors(color: tuple[int, int, int], z: float, **facts: bool) -> tuple[AnnotatedClip, np.ndarray]:
    """A room whose top third has this color and, by the network, this depth; and that third."""
    room = scene.clip("static", frames=9, height=HEIGHT, width=WIDTH, focal=FOCAL)
    top = np.broadcast_to(np.arange(HEIGHT)[:, None] < HEIGHT // 3, room.shape)
    said = np.where(top, np.float32(z), np.minimum(room.depth.z, 4))[::8]
    raw = RawDepth.of_frames(said, [0, 8], 9, metric=True, source="network", **facts)
    rgb = np.where(top[..., None], np.uint8(color), room.rgb // 3)
    return bare(replace(room, rgb=rgb), flow=room.flow, cameras=room.cameras, raw_depth=raw), top


@pytest.mark.parametrize(
    ("color", "z", "is_sky"),
    [
        ((110, 160, 220), 20, True),
        ((110, 160, 220), 5, False),
        ((240, 240, 245), 20, True),
        ((240, 240, 245), 5, False),
        ((200, 170, 120), 20, False),
    ],
    ids=["blue", "blue wall", "overcast", "ceiling", "facade"],
)
def test_the_sky_is_found_where_the_network_gives_it_a_depth(
    color: tuple[int, int, int], z: float, is_sky: bool
) -> None:
    clip, top = outdoors(color, z)
    assert np.mean(sky.find_sky(clip) == (top & is_sky)) > 0.99


def test_the_sky_of_a_network_that_marks_it_is_never_dynamic_and_has_no_depth() -> None:
    clip, top = outdoors((30, 30, 30), 0, marks_sky=True)
    clip = label(clip, until="alignment")
    assert np.mean(clip.motion.sky == top) > 0.99
    assert not (clip.motion.sky & (clip.motion.dynamic | clip.depth.valid)).any()
    assert clip.depth.valid[~top].mean() > 0.99


def test_an_instance_is_not_sky() -> None:
    clip, top = outdoors((110, 160, 220), 20)
    shirt = top & (np.arange(WIDTH) < 20)
    assert not sky.find_sky(clip.with_(instances=Instances(ids=shirt.astype(np.int32), source="drawn")))[shirt].any()


@pytest.mark.parametrize(
    ("color", "is_doubted"), [((110, 160, 220), True), ((240, 240, 245), False)], ids=["blue", "white"]
)
def test_a_wall_that_may_be_sky_keeps_its_depth_with_a_low_confidence(
    color: tuple[int, int, int], is_doubted: bool
) -> None:
    clip, top = outdoors(color, 5)
    depth = label(clip, until="alignment").depth
    assert np.median(depth.z[top]) == pytest.approx(5, rel=0.02)
    assert (0 < np.median(depth.confidence[top]) < 0.25) == is_doubted
    assert np.median(depth.confidence[~top]) > 0.25

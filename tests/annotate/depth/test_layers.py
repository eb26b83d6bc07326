"""Tests the layered depth model: moving objects, the static scene, and the sky."""

from dataclasses import replace

import cv2
import numpy as np
import pytest

from tests.support import scene
from tests.support.labeling import bare, label, workspace
from worldreel.annotate.cameras.geometry.triangulate import Triangulation
from worldreel.annotate.cameras.inputs.rough_depth import to_log
from worldreel.annotate.datasets.importing import estimates
from worldreel.annotate.depth import sky
from worldreel.annotate.depth.scene_layers import bodies, correction, distance
from worldreel.annotate.depth.scene_layers.trust import MAX_FLICKER
from worldreel.annotate.depth.views import PosedFrames
from worldreel.annotate.flow.frames import ClipFrames
from worldreel.shared.clip import AnnotatedClip, Cameras, Flow, Instances, Motion, RawDepth
from worldreel.shared.config.store import Store
from worldreel.shared.labels.weights import LabelWeights
from worldreel.shared.shards import members

pytestmark = pytest.mark.slow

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


def make_moving_disc_clip(distances: np.ndarray, name: str = "person") -> tuple[AnnotatedClip, np.ndarray]:
    """Returns a clip in which a plain disc crosses in front of a wall at 8 m, and the clip's true depth.

    The disc has a radius of 0.5 m, and lies at `distances`. The flow is zero, as if it had failed to track the disc.
    """
    v, u = np.mgrid[:HEIGHT, :WIDTH]
    mask = np.stack([np.hypot(u - 20 - 3 * t, v - 36) < 0.5 * FOCAL / z for t, z in enumerate(distances)])
    wall = cv2.resize(np.random.default_rng(0).integers(0, 255, (18, 24, 3), np.uint8), (WIDTH, HEIGHT))
    zero_flow = np.zeros((FRAMES - 1, HEIGHT, WIDTH, 2), np.float32)

    clip = AnnotatedClip(
        id="walker",
        rgb=np.where(mask[..., None], np.uint8(200), wall),
        fps=16.0,
        source="drawn",
        frames=np.arange(FRAMES),
        cameras=STILL,
        flow=Flow(forward=zero_flow, backward=zero_flow, source="lost"),
        key_flow=Flow(forward=zero_flow[:4], backward=zero_flow[:4], stride=4, source="lost"),
        motion=Motion.of_masks(mask, "drawn", instances=mask.astype(np.int32), classes=[name]),
    )
    return clip, np.where(mask, distances[:, None, None], 8).astype(np.float32)


def align_depth(clip: AnnotatedClip, predicted: np.ndarray, frames: list[int]) -> AnnotatedClip:
    raw = RawDepth.of_frames(predicted[frames], frames, len(predicted), metric=True, source="network")
    return label(clip.with_(depth=None, raw_depth=raw), until="alignment")


def test_blurred_depth_does_not_bleed_between_a_moving_object_and_the_background() -> None:
    clip, truth = make_moving_disc_clip(np.linspace(4, 3, FRAMES))
    smeared = np.stack([np.exp(cv2.blur(np.log(z), (5, 5))) for z in truth])
    errors = np.abs(align_depth(clip, smeared, [0, 16]).depth.z / truth - 1)
    assert errors[clip.motion.dynamic].max() < 0.05
    assert np.percentile(errors[~clip.motion.dynamic], 99.5) < 0.05


def test_object_part_with_wrong_depth_in_one_frame_is_pulled_back_to_the_object() -> None:
    clip, truth = make_moving_disc_clip(np.full(FRAMES, 3.0))
    predicted = truth.copy()
    predicted[8, :30] = np.where(clip.motion.dynamic[8, :30], 6, 8)  # the head at twice its distance
    predicted[8] *= np.linspace(0.95, 1.05, WIDTH, dtype=np.float32)  # it flickers, and blurs its edges
    z = align_depth(clip, np.stack([cv2.blur(frame, (5, 5)) for frame in predicted]), [0, 8, 16]).depth.z
    assert np.abs(z / truth - 1)[clip.motion.dynamic].max() < 0.1


def test_object_distance_is_smooth_despite_jitter_in_the_network_depth() -> None:
    clip, truth = make_moving_disc_clip(np.linspace(4, 3, FRAMES))
    jitter = np.exp(np.random.default_rng(0).normal(0, 0.08, (FRAMES, 1, 1))).astype(np.float32)
    z = align_depth(clip, np.where(clip.motion.dynamic, truth * jitter, truth), list(range(FRAMES))).depth.z
    steps = np.diff([np.median(frame[mask]) for frame, mask in zip(z, clip.motion.dynamic)])
    assert np.abs(steps + 1 / 16).max() < 0.03  # the network's own steps are off by 0.4


def test_object_without_network_depth_is_not_placed_behind_the_background() -> None:
    clip, truth = make_moving_disc_clip(np.array([np.inf, *[3] * 15, np.inf]))
    assert (align_depth(clip, truth, [0, 16]).depth.z[clip.motion.dynamic] < 8.5).all()


def test_object_without_network_depth_takes_the_distance_of_an_object_that_it_touches() -> None:
    clip, truth = make_moving_disc_clip(np.full(FRAMES, 3.0))
    ids = clip.motion.instances.copy()
    ids[4:12, 40:] *= 2
    z = align_depth(clip.with_(motion=replace(clip.motion, instances=ids)), truth, [0, 16]).depth.z
    np.testing.assert_allclose(z[ids == 2], 3, rtol=0.05)


@pytest.mark.parametrize("blur", [0.0, 0.5])
@pytest.mark.parametrize("half_width", [3, 30], ids=["thin", "thick"])
def test_an_object_gets_the_correction_of_the_scene_at_its_own_distance(half_width: int, blur: float) -> None:
    clip, _ = make_moving_disc_clip(np.full(FRAMES, 4.0))
    v, u = np.mgrid[:HEIGHT, :WIDTH]
    is_rod = np.broadcast_to(
        (np.abs(u - v) < half_width) & (np.minimum(u, v) > 10) & (np.maximum(u, v) < 40), clip.shape
    )
    log_z = np.log(np.where(is_rod | (v > 45), 3, 9), dtype=np.float32)
    network = np.where(log_z > np.log(4), log_z - np.float32(0.3), log_z)  # only the far wall is too near
    evidence = bodies.DepthEvidence(
        frames=list(range(FRAMES)),
        network=network,
        scales=np.zeros(FRAMES, np.float32),
        gains=np.where(is_rod, np.float32(np.nan), log_z - network),
        blur=blur,
        flicker=0.0,
    )
    log_z[is_rod] = np.log(9)

    bodies.paint_object_depth(log_z, is_rod.astype(np.int32), evidence, clip)

    assert np.exp(np.median(log_z[is_rod])) == pytest.approx(3, rel=0.03)


def filmed_by(cameras: Cameras, fps: float) -> AnnotatedClip:
    return make_moving_disc_clip(np.full(FRAMES, 4.0))[0].with_(cameras=cameras, fps=fps)


def sighting(**overrides: object) -> distance.Sighting:
    unmeasured = dict.fromkeys(("network", "ground", "ground_slope", "behind"), np.nan)
    defaults = {"center": np.array((48.0, 36.0)), "size_px": 20.0, "is_whole": True}
    return distance.Sighting(**unmeasured | defaults | overrides)


def test_object_distance_follows_ground_contact_in_frames_without_network_depth() -> None:
    truth = np.log(np.linspace(4, 2.8, FRAMES))
    sightings = {t: sighting(ground=z, ground_slope=0.005) for t, z in enumerate(truth)}
    sightings[0] = replace(sightings[0], network=truth[0])
    solved = distance.solve(sightings, filmed_by(STILL, 4.0), MAX_FLICKER)
    assert 0.5 < (solved[16] - solved[0]) / (truth[16] - truth[0]) < 1.05


def test_object_distance_is_constant_if_only_one_frame_measures_it() -> None:
    sightings = {t: sighting(network=1.0 if t == 8 else np.nan, is_whole=False, size_px=6.0) for t in range(5, 12)}
    np.testing.assert_allclose(
        list(distance.solve(sightings, filmed_by(STILL, 30.0), MAX_FLICKER).values()), 1, atol=1e-6
    )


def test_object_distance_compensates_for_camera_shake() -> None:
    poses = STILL.world_from_cam.copy()
    poses[:, 2, 3] = 0.2 * np.sin(2.0 * np.arange(FRAMES))
    truth = np.log(4 - poses[:, 2, 3])
    sightings = {t: sighting(network=z if t in (0, 16) else np.nan, is_whole=False) for t, z in enumerate(truth)}
    solved = distance.solve(sightings, filmed_by(replace(STILL, world_from_cam=poses), 16.0), MAX_FLICKER)
    np.testing.assert_allclose(list(solved.values()), truth, atol=0.005)


@pytest.mark.parametrize("kind", ["dolly", "orbit"])
def test_static_depth_is_propagated_by_the_cameras_even_if_flow_is_wrong(kind: str) -> None:
    truth = scene.clip(kind, frames=FRAMES, height=HEIGHT, width=WIDTH, focal=FOCAL)
    wrong_flow = replace(truth.flow, forward=truth.flow.forward + 5, backward=truth.flow.backward - 5)
    z = align_depth(truth.with_(flow=wrong_flow), truth.depth.z, [0, 16]).depth.z
    assert np.abs(z / truth.depth.z - 1)[~truth.motion.dynamic].mean() < 0.025


def test_depth_is_extrapolated_beyond_the_first_and_last_network_frames() -> None:
    truth = scene.clip("dolly", frames=FRAMES, height=HEIGHT, width=WIDTH, focal=FOCAL)
    depth = align_depth(truth, truth.depth.z, [3, 12]).depth
    assert depth.valid.all()
    assert np.median(np.abs(depth.z / truth.depth.z - 1), (1, 2)).max() < 0.02


def test_triangulation_corrects_depth_in_textured_regions_but_not_in_textureless_ones() -> None:
    """The network predicts a plane, and triangulation a wavy surface. Only the frame's upper half has texture."""
    clip, _ = make_moving_disc_clip(np.full(FRAMES, np.inf))
    clip.rgb[:, HEIGHT // 2 :] = 90
    shape = (1, HEIGHT // 2, WIDTH // 2)
    waves = np.full(shape, 0.6 * np.sin(np.arange(WIDTH // 2) / 2), np.float32)
    triangulation = Triangulation(
        frames=[0],
        inverse_depth=np.exp(-waves),
        precision=np.full(shape, 1e4, np.float32),
        is_outlier=np.zeros(shape, bool),
        residual_px=0.1,
    )

    (log_z,) = correction.correct_by_triangulation(
        np.zeros_like(waves), [0], triangulation, PosedFrames.of(ClipFrames(clip.rgb), clip.cameras)
    ).log_z

    assert np.abs(log_z - waves[0])[:12].mean() < 0.05
    assert log_z[-8:].std() < 0.1


def test_warped_depth_matches_the_depth_of_the_target_camera_without_cracks() -> None:
    truth = scene.clip("dolly", frames=FRAMES, height=HEIGHT, width=WIDTH, focal=FOCAL)
    views = PosedFrames.of(ClipFrames(truth.rgb), truth.cameras)
    (warped,) = views.warp(views.upload(to_log(truth.depth.z[:1])), 0, 16).numpy()
    expected = np.log(truth.depth.z[16])
    assert np.isfinite(warped).mean() > 0.95  # the scene grows, and would be full of cracks
    assert np.nanmedian(np.abs(warped - expected)) < 0.003


def make_clip_with_plain_top(
    color: tuple[int, int, int], z: float, **depth_fields: bool
) -> tuple[AnnotatedClip, np.ndarray]:
    """Returns a clip whose top third has a plain `color` and the predicted depth `z`, and the mask of that third."""
    room = scene.clip("static", frames=9, height=HEIGHT, width=WIDTH, focal=FOCAL)
    top = np.broadcast_to(np.arange(HEIGHT)[:, None] < HEIGHT // 3, room.shape)
    predicted = np.where(top, np.float32(z), np.minimum(room.depth.z, 4))[::8]
    raw = RawDepth.of_frames(predicted, [0, 8], 9, metric=True, source="network", **depth_fields)
    rgb = np.where(top[..., None], np.uint8(color), room.rgb // 3)
    return bare(replace(room, rgb=rgb), flow=room.flow, cameras=room.cameras, raw_depth=raw), top


@pytest.mark.parametrize(
    ("color", "z", "is_sky"),
    [
        ((110, 160, 220), 20, True),
        ((110, 160, 220), 5, False),
        ((240, 240, 245), 20, True),
        ((240, 240, 245), 5, False),
        ((200, 170, 120), 20, True),
    ],
    ids=["blue", "blue wall", "overcast", "ceiling", "dusk"],
)
def test_plain_top_region_is_sky_only_if_it_is_far(color: tuple[int, int, int], z: float, is_sky: bool) -> None:
    clip, top = make_clip_with_plain_top(color, z)
    assert np.mean(sky.find_sky(clip, workspace(clip)).mask == (top & is_sky)) > 0.99


def test_sky_marked_by_the_depth_network_is_never_dynamic_and_has_no_depth() -> None:
    clip, top = make_clip_with_plain_top((30, 30, 30), 0, marks_sky=True)
    clip = label(clip, until="alignment")
    assert np.mean(clip.motion.sky == top) > 0.99
    assert not (clip.motion.sky & (clip.motion.dynamic | clip.depth.valid)).any()
    assert clip.depth.valid[~top].mean() > 0.99


def test_sky_mask_excludes_object_instances() -> None:
    clip, top = make_clip_with_plain_top((110, 160, 220), 20)
    shirt = top & (np.arange(WIDTH) < 20)
    instances = Instances(ids=shirt.astype(np.int32), source="drawn")
    assert not sky.find_sky(clip.with_(instances=instances), workspace(clip)).mask[shirt].any()


@pytest.mark.parametrize(
    ("color", "has_low_confidence"), [((110, 160, 220), True), ((240, 240, 245), False)], ids=["blue", "white"]
)
def test_near_wall_keeps_its_depth_and_gets_low_confidence_only_if_it_is_sky_blue(
    color: tuple[int, int, int], has_low_confidence: bool
) -> None:
    clip, top = make_clip_with_plain_top(color, 5)

    depth = label(clip, until="alignment").depth

    assert np.median(depth.z[top]) == pytest.approx(5, rel=0.02)
    assert (0 < np.median(depth.confidence[top]) < 0.25) == has_low_confidence
    assert np.median(depth.confidence[~top]) > 0.25


@pytest.mark.parametrize("source", ["network", "imported depth", "motion masks without sky", "empty sky mask"])
def test_a_stored_uncertain_region_is_trained_neither_as_depth_nor_as_not_sky(source: str) -> None:
    clip, top = make_clip_with_plain_top((110, 160, 220), 5)
    if source == "imported depth":
        z = clip.raw_depth.z[:1].repeat(len(top), 0)
        clip = estimates.attach(bare(clip), clip.cameras, file_id="file", z=z, scale_source="network")
    elif source == "motion masks without sky":
        clip = clip.with_(motion=Motion.of_masks(np.zeros(clip.shape, bool), "tool"))
    elif source == "empty sky mask":
        empty = np.zeros(clip.shape, bool)
        clip = clip.with_(motion=Motion.of_masks(empty, "tool", sky=empty))

    stored = members.decode(clip.id, members.encode(label(clip, until="alignment"), Store()))
    weights = LabelWeights(stored)

    assert stored.depth.valid[top].all()
    assert (weights.depth()[top] < 0.2).mean() > 0.97
    assert weights.sky()[top].mean() < 0.03
    assert weights.sky()[~top].mean() > 0.97

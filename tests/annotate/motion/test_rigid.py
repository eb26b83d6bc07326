"""Rigid things: their ways through space, and the labels that follow from them."""

import subprocess
import sys
from dataclasses import replace

import cv2
import numpy as np
import pytest

from annotate.motion.options import Motion as MotionConfig
from annotate.motion.rigid import labels, ways
from annotate.motion.rigid.equations import Equations, Linear
from annotate.motion.scene_flow import fill_scene_flow
from shared.clip import AnnotatedClip, Motion
from tests import scene

SIZE = {"frames": 9, "height": 96, "width": 128, "focal": 120.0}


def rigid_steps(clip: AnnotatedClip, stride: int = 1) -> tuple[np.ndarray, np.ndarray]:
    """Where things are given scene flow as a whole, and its errors as a share of the mean true length."""
    true = clip.motion.scene_flow if stride == 1 else clip.motion.key_scene_flow
    vectors, valid = np.zeros_like(true), np.zeros(true.shape[:3], bool)
    labels.go(clip, ways.ways(clip), stride, vectors, valid)
    length = np.linalg.norm(true, axis=-1)
    return valid, np.linalg.norm(vectors - true, axis=-1) / length[length > 0].mean()


@pytest.mark.parametrize(("stride", "kept"), [(1, 0.97), (4, 0.94)])
def test_a_rigid_thing_goes_its_way_though_its_depth_drifts(stride: int, kept: float) -> None:
    """The stored depth of what moves grows by a hundredth a frame: it would seem to recede at the speed at which it moves."""
    clip = scene.clip("many_moving", **SIZE)
    drift = np.exp(np.linspace(-0.04, 0.04, len(clip.rgb)))[:, None, None]
    z = np.where(clip.motion.dynamic, clip.depth.z * drift, clip.depth.z).astype(np.float32)
    valid, errors = rigid_steps(clip.with_(depth=replace(clip.depth, z=z)), stride)
    moving = clip.motion.dynamic[:-1:stride]
    assert valid[moving].mean() > kept  # not what others hide, where no frame before shows it
    assert not valid[~moving].any()
    assert errors[valid].mean() < 0.1


def test_a_rigid_thing_is_followed_where_flow_loses_it_and_mends_that() -> None:
    true = scene.clip("lateral", **SIZE)
    clip = true.with_(flow=replace(true.flow, forward=true.flow.forward + 9, backward=true.flow.backward - 9))
    valid, errors = rigid_steps(clip)
    assert (valid == clip.motion.dynamic[:-1]).all()
    assert errors[valid].mean() < 0.1
    flow = labels.mended_flow(clip, ways.ways(clip), clip.flow)
    assert np.abs(flow.forward - true.flow.forward)[valid].mean() < 0.1
    assert np.abs(flow.backward - true.flow.backward)[:-1][valid[1:]].mean() < 0.1
    assert (flow.forward == clip.flow.forward)[~valid].all()
    assert labels.mended_flow(true, ways.ways(true), true.flow) is true.flow


def test_a_step_that_the_next_frame_contradicts_is_not_valid() -> None:
    clip = scene.clip("lateral", **SIZE)
    rgb = clip.rgb.copy()
    rgb[4:] = 255 - rgb[4:]
    valid, _ = rigid_steps(clip.with_(rgb=rgb))
    assert not valid[3].any()
    assert valid[:3][clip.motion.dynamic[:3]].mean() > 0.995


def test_what_lies_within_an_outline_and_goes_another_way_is_not_valid() -> None:
    clip = scene.clip("static", **SIZE)
    thing, (left, top, width, height) = clip.motion.dynamic, cv2.boundingRect(clip.motion.dynamic[4].view(np.uint8))
    other = np.zeros_like(thing)
    other[:, top + 2 : top + height // 4, left : left + width] = True
    rgb = np.where(
        other[..., None], np.random.default_rng(0).integers(256, size=clip.rgb.shape, dtype=np.uint8), clip.rgb
    )
    valid, errors = rigid_steps(clip.with_(rgb=rgb))
    assert valid[(thing & other)[:-1]].mean() < 0.1
    assert valid[(thing & ~other)[:-1]].mean() > 0.7
    assert errors[valid].mean() < 0.15


def test_a_step_that_the_pictures_leave_open_is_not_valid() -> None:
    """Every motion explains a thing without a pattern, also the wrong one that its flow has."""
    clip = scene.clip("lateral", **SIZE)
    plain = clip.with_(rgb=np.full_like(clip.rgb, 128))
    (way,) = ways.ways(plain)
    assert not any(move.sure for move in way.values())


def test_what_bends_is_left_to_flow() -> None:
    clip = scene.clip("static", **SIZE)
    v, u = np.mgrid[: SIZE["height"], : SIZE["width"]].astype(np.float32)
    wave = np.sin(v / 2)
    rgb = np.stack([cv2.remap(clip.rgb[0], u - t * wave, v, cv2.INTER_CUBIC) for t in range(len(clip.rgb))])
    flow = np.broadcast_to(np.stack((wave, 0 * wave), -1), clip.flow.forward.shape)
    assert not rigid_steps(clip.with_(rgb=rgb, flow=replace(clip.flow, forward=flow)))[0].any()


def test_a_thing_that_is_hidden_for_a_moment_goes_on() -> None:
    clip = scene.clip("lateral", **SIZE)
    instances = clip.motion.instances * (np.arange(len(clip.rgb), dtype=np.int32) != 4)[:, None, None]
    valid, errors = rigid_steps(clip.with_(motion=replace(clip.motion, instances=instances)))
    assert (valid[3] == clip.motion.dynamic[3]).all()
    assert errors[3][valid[3]].mean() < 0.15


@pytest.mark.parametrize("frames", [2, 3])
def test_the_shortest_clips_have_steps(frames: int) -> None:
    valid, errors = rigid_steps(scene.clip("lateral", **SIZE | {"frames": frames}))
    assert errors[valid].mean() < 0.2


def test_a_box_that_a_network_took_for_flat_and_receding_goes_right_and_true_depth_stays() -> None:
    true = scene.clip("orbit", **SIZE)
    box, drift = true.motion.dynamic, np.exp(np.linspace(-0.04, 0.04, len(true.rgb), dtype=np.float32))
    flat = np.stack([np.where(mask, more * np.median(z[mask]), z) for mask, z, more in zip(box, true.depth.z, drift)])
    masks = true.with_(motion=Motion.of_masks(box, "masks", instances=true.motion.instances))
    config = MotionConfig(objects="sam2")
    clip = fill_scene_flow(masks.with_(depth=replace(true.depth, z=flat, from_network=True)), config, "dis")
    left = [np.median(found[mask] / z[mask]) for mask, found, z in zip(box, clip.depth.z, true.depth.z)]
    assert np.ptp(left) < np.ptp(drift) / 4
    assert (clip.depth.z == flat)[~box].all()
    off, length = (np.linalg.norm(true.motion.scene_flow - one, axis=-1) for one in (clip.motion.scene_flow, 0))
    assert clip.motion.scene_flow_valid[box[:-1]].mean() > 0.99
    assert off.sum() < 0.1 * length.sum()
    assert fill_scene_flow(masks, config, "dis").depth is true.depth


def test_a_step_that_is_not_sure_takes_the_validity_of_flow_away() -> None:
    clip = scene.clip("lateral", **SIZE | {"frames": 5})
    (way,) = ways.ways(clip)
    doubted = [{t: replace(move, sure=t != 2) for t, move in way.items()}]
    for stride, kept in ((1, [True, True, False, True]), (4, [False])):
        vectors = np.ones((len(kept), *clip.shape[1:], 3), np.float32)
        valid = np.ones(vectors.shape[:3], bool)
        labels.go(clip, doubted, stride, vectors, valid)
        assert valid.all((1, 2)).tolist() == kept
        assert not vectors[~valid].any()


def test_equations_of_frames_solve_as_one_large_system_does() -> None:
    rng, (frames, each) = np.random.default_rng(0), (7, 4)
    equations, rows, wanted = (
        Equations(frames, np.full(each, 2.0)),
        [np.eye(frames * each) / 2],
        [np.zeros(frames * each)],
    )
    for firsts, widths in (((0,), (4,)), ((3, 0), (4, 2)), ((1, 2), (3, 4))):
        count = frames - max(firsts)
        slopes = {first: rng.normal(size=(count, 5, width)) for first, width in zip(firsts, widths)}
        errors, weight = Linear(values=rng.normal(size=(count, 5)), slopes=slopes), rng.uniform(1, 3, (count, 5))
        equations.add(errors, weight)
        for n in range(count):
            row = np.zeros((5, frames, each))
            for first, slope in slopes.items():
                row[:, first + n, : slope.shape[-1]] = slope[n]
            rows.append(row.reshape(5, -1) * np.sqrt(weight[n, :, None]))
            wanted.append(-errors.values[n] * np.sqrt(weight[n]))
    expected = np.linalg.lstsq(np.concatenate(rows), np.concatenate(wanted))[0]
    np.testing.assert_allclose(equations.solved().ravel(), expected, atol=1e-10)
    covariance = np.linalg.inv(np.concatenate(rows).T @ np.concatenate(rows))
    drawn = np.cov(equations.errors(20_000).reshape(frames * each, -1))
    np.testing.assert_allclose(drawn, covariance, atol=0.04 * covariance.max())


def test_a_clip_without_things_does_not_wait_for_scipy() -> None:
    program = "import sys, annotate.motion.options, annotate.motion.rigid.labels; assert 'scipy' not in sys.modules"
    assert not subprocess.run([sys.executable, "-c", program], check=False).returncode

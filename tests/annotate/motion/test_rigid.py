"""The trajectories of rigid instances, and the labels that follow from them."""

import subprocess
import sys
from dataclasses import replace

import cv2
import numpy as np
import pytest

from annotate.motion.rigid import labels, trajectories
from annotate.motion.rigid.banded import NormalEquations, Residuals
from annotate.motion.rigid.crops import crop
from shared.clip import AnnotatedClip, Motion
from tests.support import labeling, scene

SIZE = {"frames": 9, "height": 96, "width": 128, "focal": 120.0}


def rigid_steps(clip: AnnotatedClip, stride: int = 1) -> tuple[np.ndarray, np.ndarray]:
    """Where trajectories give scene flow, and its errors as a share of the mean true length."""
    true = clip.motion.scene_flow if stride == 1 else clip.motion.key_scene_flow
    vectors, valid = np.zeros_like(true), np.zeros(true.shape[:3], bool)
    labels.write_scene_flow(clip, trajectories.estimate(clip), stride, vectors, valid)
    length = np.linalg.norm(true, axis=-1)
    return valid, np.linalg.norm(vectors - true, axis=-1) / length[length > 0].mean()


@pytest.mark.parametrize(("stride", "kept"), [(1, 0.97), (4, 0.94)])
def test_scene_flow_is_right_although_depth_drifts(stride: int, kept: float) -> None:
    """The depth of dynamic objects grows by one percent a frame: they would seem to recede as fast as they move."""
    clip = scene.clip("many_moving", **SIZE)
    drift = np.exp(np.linspace(-0.04, 0.04, len(clip.rgb)))[:, None, None]
    z = np.where(clip.motion.dynamic, clip.depth.z * drift, clip.depth.z).astype(np.float32)
    valid, errors = rigid_steps(clip.with_(depth=replace(clip.depth, z=z)), stride)
    moving = clip.motion.dynamic[:-1:stride]
    assert valid[moving].mean() > kept  # except pixels that get occluded and that no earlier frame shows
    assert not valid[~moving].any()
    assert errors[valid].mean() < 0.1


def test_an_instance_is_tracked_where_flow_loses_it_and_flow_is_repaired() -> None:
    true = scene.clip("lateral", **SIZE)
    clip = true.with_(flow=replace(true.flow, forward=true.flow.forward + 9, backward=true.flow.backward - 9))
    valid, errors = rigid_steps(clip)
    assert (valid == clip.motion.dynamic[:-1]).all()
    assert errors[valid].mean() < 0.1
    flow = labels.repair_flow(clip, trajectories.estimate(clip), clip.flow)
    assert np.abs(flow.forward - true.flow.forward)[valid].mean() < 0.1
    assert np.abs(flow.backward - true.flow.backward)[:-1][valid[1:]].mean() < 0.1
    assert (flow.forward == clip.flow.forward)[~valid].all()
    assert labels.repair_flow(true, trajectories.estimate(true), true.flow) is true.flow


def test_a_step_that_the_next_frame_contradicts_is_not_valid() -> None:
    clip = scene.clip("lateral", **SIZE)
    rgb = clip.rgb.copy()
    rgb[4:] = 255 - rgb[4:]
    valid, _ = rigid_steps(clip.with_(rgb=rgb))
    assert not valid[3].any()
    assert valid[:3][clip.motion.dynamic[:3]].mean() > 0.995


def test_pixels_of_a_mask_that_do_not_move_with_it_are_not_valid() -> None:
    clip = scene.clip("static", **SIZE)
    mask, (left, top, width, height) = clip.motion.dynamic, cv2.boundingRect(clip.motion.dynamic[4].view(np.uint8))
    other = np.zeros_like(mask)
    other[:, top + 2 : top + height // 4, left : left + width] = True
    rgb = np.where(
        other[..., None], np.random.default_rng(0).integers(256, size=clip.rgb.shape, dtype=np.uint8), clip.rgb
    )
    valid, errors = rigid_steps(clip.with_(rgb=rgb))
    assert valid[(mask & other)[:-1]].mean() < 0.1
    assert valid[(mask & ~other)[:-1]].mean() > 0.7
    assert errors[valid].mean() < 0.15


def test_a_step_that_the_images_do_not_determine_is_not_valid() -> None:
    """Every motion explains an instance without texture, even a wrong one."""
    clip = scene.clip("lateral", **SIZE)
    plain = clip.with_(rgb=np.full_like(clip.rgb, 128))
    (trajectory,) = trajectories.estimate(plain)
    assert not any(step.reliable for step in trajectory.values())


def test_an_instance_that_deforms_is_left_to_flow() -> None:
    clip = scene.clip("static", **SIZE)
    v, u = np.mgrid[: SIZE["height"], : SIZE["width"]].astype(np.float32)
    wave = np.sin(v / 2)
    rgb = np.stack([cv2.remap(clip.rgb[0], u - t * wave, v, cv2.INTER_CUBIC) for t in range(len(clip.rgb))])
    flow = np.broadcast_to(np.stack((wave, 0 * wave), -1), clip.flow.forward.shape)
    assert not rigid_steps(clip.with_(rgb=rgb, flow=replace(clip.flow, forward=flow)))[0].any()


@pytest.mark.parametrize(("name", "count"), [("person", 0), ("horse", 0), ("car", 1), ("", 1)])
def test_people_and_animals_have_no_trajectory(name: str, count: int) -> None:
    clip = scene.clip("lateral", **SIZE | {"frames": 3})
    assert len(trajectories.estimate(clip.with_(motion=replace(clip.motion, classes=[name])))) == count


def test_a_static_instance_that_a_dynamic_mask_touches_has_no_trajectory() -> None:
    clip = scene.clip("lateral", **SIZE | {"frames": 3})
    instances, dynamic = clip.motion.instances.copy(), clip.motion.dynamic.copy()
    instances[:, :20, :30], dynamic[:, :20, :3] = 2, True
    assert (
        len(trajectories.estimate(clip.with_(motion=replace(clip.motion, instances=instances, dynamic=dynamic)))) == 1
    )


def test_a_large_instance_is_solved_in_small_crops_and_labeled_at_full_size() -> None:
    clip = scene.clip("orbit", frames=5, height=251, width=333, focal=400.0)
    assert crop(clip, clip.motion.dynamic).mask.sum() < clip.motion.dynamic.sum() / 3
    valid, errors = rigid_steps(clip)
    assert valid[clip.motion.dynamic[:-1]].mean() > 0.97
    assert errors[valid].mean() < 0.05


@pytest.mark.parametrize("shape", ["line", "specks", "whole frame", "one frame"])
def test_odd_masks_give_finite_labels(shape: str) -> None:
    true = scene.clip("lateral", **SIZE | {"frames": 5})
    mask = np.zeros_like(true.motion.dynamic)
    mask[
        {"line": np.s_[:, 40], "specks": np.s_[:, ::9, ::9], "whole frame": np.s_[:], "one frame": np.s_[2]}[shape]
    ] = True
    masks = Motion.of_masks(mask, "masks", instances=mask.astype(np.int32))
    motion = labeling.label(true.with_(motion=masks), "motion.objects=sam2", instances=None, dynamic=None).motion
    assert motion.scene_flow_valid[~mask[:-1]].all()
    assert not motion.scene_flow[~(mask[:-1] & motion.scene_flow_valid)].any()


def test_a_trajectory_bridges_a_short_occlusion() -> None:
    clip = scene.clip("lateral", **SIZE)
    instances = clip.motion.instances * (np.arange(len(clip.rgb), dtype=np.int32) != 4)[:, None, None]
    valid, errors = rigid_steps(clip.with_(motion=replace(clip.motion, instances=instances)))
    assert (valid[3] == clip.motion.dynamic[3]).all()
    assert errors[3][valid[3]].mean() < 0.15


@pytest.mark.parametrize("frames", [2, 3])
def test_the_shortest_clips_have_steps(frames: int) -> None:
    valid, errors = rigid_steps(scene.clip("lateral", **SIZE | {"frames": frames}))
    assert errors[valid].mean() < 0.2


def test_an_unreliable_step_invalidates_the_scene_flow_from_flow() -> None:
    clip = scene.clip("lateral", **SIZE | {"frames": 5})
    (trajectory,) = trajectories.estimate(clip)
    doubted = [{t: replace(step, reliable=t != 2) for t, step in trajectory.items()}]
    for stride, kept in ((1, [True, True, False, True]), (4, [False])):
        vectors = np.ones((len(kept), *clip.shape[1:], 3), np.float32)
        valid = np.ones(vectors.shape[:3], bool)
        labels.write_scene_flow(clip, doubted, stride, vectors, valid)
        assert valid.all((1, 2)).tolist() == kept
        assert not vectors[~valid].any()


def test_banded_equations_have_the_solution_and_covariance_of_the_dense_system() -> None:
    rng, (frames, each) = np.random.default_rng(0), (7, 4)
    equations, rows, wanted = (
        NormalEquations(frames, np.full(each, 2.0)),
        [np.eye(frames * each) / 2],
        [np.zeros(frames * each)],
    )
    for firsts, widths in (((0,), (4,)), ((3, 0), (4, 2)), ((1, 2), (3, 4))):
        count = frames - max(firsts)
        jacobians = {first: rng.normal(size=(count, 5, width)) for first, width in zip(firsts, widths)}
        errors, weight = Residuals(rng.normal(size=(count, 5)), jacobians), rng.uniform(1, 3, (count, 5))
        equations.add(errors, weight)
        for n in range(count):
            row = np.zeros((5, frames, each))
            for first, jacobian in jacobians.items():
                row[:, first + n, : jacobian.shape[-1]] = jacobian[n]
            rows.append(row.reshape(5, -1) * np.sqrt(weight[n, :, None]))
            wanted.append(-errors.values[n] * np.sqrt(weight[n]))
    expected = np.linalg.lstsq(np.concatenate(rows), np.concatenate(wanted))[0]
    np.testing.assert_allclose(equations.solve().ravel(), expected, atol=1e-10)
    covariance = np.linalg.inv(np.concatenate(rows).T @ np.concatenate(rows))
    drawn = np.cov(equations.sample_errors(20_000).reshape(frames * each, -1))
    np.testing.assert_allclose(drawn, covariance, atol=0.04 * covariance.max())


def test_a_clip_without_instances_does_not_wait_for_scipy() -> None:
    program = "import sys, annotate.motion.scene_flow; assert 'scipy' not in sys.modules"
    assert not subprocess.run([sys.executable, "-c", program], check=False).returncode

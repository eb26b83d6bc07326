"""The dense geometry gives about the same labels on every device, seldom waits for a GPU, and survives a full one."""

import gc
import sys
import weakref
from dataclasses import replace
from functools import cache
from itertools import count

import numpy as np
import pytest
import torch

from tests.support import jointed
from tests.support.gpu import card
from tests.support.gpu.card import needs_gpu
from tests.support.labeling import bare
from tests.support.networks.true_masks import TrueMasks, telling
from worldreel.annotate.annotator import PairFlow
from worldreel.annotate.instances.detection import DetectInstances
from worldreel.annotate.labels import Labels
from worldreel.annotate.plan import Plan
from worldreel.annotate.runner import Runner
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared.clip import AnnotatedClip, RawDepth
from worldreel.shared.geometry import filters
from worldreel.shared.process.clock import Clock

PORTED_STAGES = {"flow", "instances", "attached", "dynamic", "alignment", "scene_flow"}


@cache
def scene(frames: int = 9) -> jointed.Scene:
    return jointed.scene(20, frames=frames, height=64, width=96)


def make_runner(device: str, frames: int = 9) -> Runner:
    """Returns the stages of `light`, whose networks answer with noisy ground truth. The detector finds nothing."""
    truth = scene(frames).clip
    masks = TrueMasks(truth, {1: "person"})
    flicker = np.random.default_rng(0).normal(0, 0.03, (frames, 1, 1)) * np.linspace(-1, 1, truth.shape[2])
    z = truth.depth.z * np.exp(flicker, dtype=np.float32)
    raw = RawDepth.of_frames(z, range(frames), frames, metric=True, source="network")

    def flow(rgb: np.ndarray, pairs: np.ndarray) -> PairFlow:
        fields = np.stack([scene(frames).flow(*pair) for pair in pairs.tolist()]).astype(np.float32) + 0.1
        return PairFlow(flow=fields, uncertainty=np.abs(fields[..., 0]) / 10)

    flow.source = "network"
    models = {
        "flow": flow,
        "depth": lambda clip, flow: Labels(raw_depth=raw),
        "instances": DetectInstances(
            detect=lambda rgb: [[] for _ in rgb], segment=masks, every=4, long_side_px=384, source="truth"
        ),
        "dynamic": telling(truth.motion.dynamic, masks),
    }
    stages = annotate_recipe("light", []).plan.stages
    stages = (replace(s, load=lambda s=s: models[s.name]) if s.name in models else s for s in stages)
    return Runner(Plan(tuple(stages)), device=device)


def label(device: str, frames: int = 9) -> AnnotatedClip:
    return make_runner(device, frames)(bare(scene(frames).clip))


@cache
def on_cpu() -> AnnotatedClip:
    return label("cpu")


def assert_close_to_the_cpu(clip: AnnotatedClip) -> None:
    expected = on_cpu()
    assert [clip.provenance[stage]["key"] for stage in PORTED_STAGES] == [
        expected.provenance[stage]["key"] for stage in PORTED_STAGES
    ]
    assert expected.motion.instances.any()
    assert np.abs(clip.key_flow.forward - expected.key_flow.forward).mean() < 0.01
    assert np.abs(clip.key_flow.uncertainty - expected.key_flow.uncertainty).mean() < 1e-4
    assert np.mean(clip.motion.instances != expected.motion.instances) < 1e-3
    assert np.median(np.abs(clip.depth.z / expected.depth.z - 1)[expected.depth.valid]) < 0.005
    assert np.mean(clip.motion.scene_flow_valid != expected.motion.scene_flow_valid) < 1e-3
    error = np.abs(clip.motion.scene_flow - expected.motion.scene_flow).mean()
    assert error < 0.05 * np.abs(expected.motion.scene_flow).mean()


@pytest.mark.slow
def test_the_code_for_a_gpu_gives_about_the_labels_of_opencv(monkeypatch: pytest.MonkeyPatch) -> None:
    on_cpu()
    monkeypatch.setattr(filters, "_has_opencv", lambda _: False)
    assert_close_to_the_cpu(label("cpu"))


@needs_gpu
def test_a_gpu_gives_about_the_labels_of_a_cpu() -> None:
    assert_close_to_the_cpu(label("cuda"))


@needs_gpu
def test_no_loop_over_frames_waits_for_the_gpu() -> None:
    if not card.IS_SIMULATED:
        pytest.skip("only the simulated GPU counts the waits")
    waits = sys.modules["second_device"].waits
    counts = []
    for frames in (9, 25):
        waits.clear()
        label("cuda", frames)
        counts.append(waits.total())

    assert 0 < counts[1] < 60
    assert counts[1] - counts[0] < (25 - 9) / 2


@needs_gpu
def test_a_full_gpu_leaves_the_clip_to_the_cpu() -> None:
    with card.memory(free=0):
        clip = label("cuda")
    np.testing.assert_array_equal(clip.depth.z, on_cpu().depth.z)


@pytest.mark.slow
@pytest.mark.parametrize("stage", sorted(PORTED_STAGES))
def test_a_stage_in_which_the_device_fills_up_is_repeated_on_the_cpu(stage: str, monkeypatch) -> None:
    """`cpu:0` stands for the GPU, so the labels must be exactly those of a CPU."""
    runner = make_runner("cpu:0")
    upload = filters.upload
    uploads = count()

    def upload_until_full(array: np.ndarray, device: filters.Device) -> torch.Tensor:
        if device == "cpu:0" and runner.running.name == stage and next(uploads) >= 3:
            raise RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`")
        return upload(array, device)

    monkeypatch.setattr(filters, "upload", upload_until_full)
    clock = Clock()
    clip = runner(bare(scene().clip), clock)

    assert next(uploads) == 4
    assert f"{stage}_on_full_gpu" in clock.cpu
    np.testing.assert_array_equal(clip.cameras.world_from_cam, on_cpu().cameras.world_from_cam)
    np.testing.assert_array_equal(clip.motion.key_scene_flow, on_cpu().motion.key_scene_flow)
    assert clip.scores == pytest.approx(on_cpu().scores, abs=0, rel=0, nan_ok=True)


def test_another_error_of_the_gpu_is_not_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    upload = filters.upload

    def fail_on_gpu(array: np.ndarray, device: filters.Device) -> torch.Tensor:
        if device == "cuda":
            raise RuntimeError("CUDA error: an illegal memory access was encountered")
        return upload(array, device)

    monkeypatch.setattr(filters, "upload", fail_on_gpu)
    with pytest.raises(RuntimeError, match="illegal memory access"):
        label("cuda")


def test_the_workspace_is_freed_with_its_clip_without_a_garbage_collection() -> None:
    references = []

    def look(clip: AnnotatedClip, workspace) -> Labels:
        grid = workspace.follow_refined(clip.flow, 48).reduced((16, 24))
        references.extend(map(weakref.ref, (workspace, workspace.frames, workspace.at_most(48), grid)))
        return depth.load()(clip, workspace)

    flow, depth = make_runner("cpu").plan.stages[:2]
    runner = Runner(
        Plan((flow, replace(depth, load=lambda: look, provides=("raw_depth", "not stored"), requires=("flow",))))
    )
    gc.disable()
    try:
        runner(bare(scene().clip))
        assert [reference() for reference in references] == [None] * 4
    finally:
        gc.enable()


def test_a_full_gpu_does_not_make_the_flow_network_run_again(monkeypatch) -> None:
    runner = make_runner("cpu:0")
    model, upload, calls = runner.flow.model, filters.upload, []
    runner.flow.model = lambda rgb, pairs: calls.append(pairs) or model(rgb, pairs)

    def upload_until_full(array, device):
        if device == "cpu:0" and runner.running.name == "instances":
            raise torch.OutOfMemoryError
        return upload(array, device)

    monkeypatch.setattr(filters, "upload", upload_until_full)
    runner(bare(scene().clip))
    assert len(calls) == 1

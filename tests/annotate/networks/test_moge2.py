"""MoGe-2 against the official program's numbers, and its annotator against a scene."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

from tests.annotate.networks import official
from tests.support import labeling, scene
from tests.support.networks import filling
from tests.support.networks.stand_in import StandIn, load_moge
from worldreel.annotate.annotator import PairFlow
from worldreel.annotate.cameras.inputs import rough_depth
from worldreel.annotate.depth import frame_selection
from worldreel.annotate.depth import moge2 as annotator
from worldreel.annotate.networks import moge
from worldreel.annotate.networks.moge2 import BACKBONES, VALID_THRESHOLD, MoGe2, grid
from worldreel.shared.clip import AnnotatedClip


def make_test_weights(net: MoGe2) -> dict[str, torch.Tensor]:
    """Generates deterministic MoGe-2 weights, adjusted so that the predicted points roughly fit a pinhole camera."""
    state = filling.state(net)
    for i in 0, 1:
        state["neck.input_blocks.4.weight"][i, i] = 10
        state["points_head.input_blocks.4.weight"][i, i] = 1
    last = state["points_head.output_blocks.4.weight"]
    last *= 0.1
    last[0, 0] = last[1, 1] = 0.1
    state["mask_head.output_blocks.4.bias"][0] = 1
    state["normal_head.output_blocks.4.bias"][2] = -3
    return state


@pytest.fixture(scope="module")
def small() -> MoGe2:
    with torch.device("meta"):
        net = MoGe2("S")
    return net.load_checkpoint(make_test_weights(net))


@pytest.mark.parametrize(("variant", "parameters"), [("S", 35_103_656), ("B", 104_743_592), ("L", 330_901_544)])
def test_moge2_architecture_matches_the_official_checkpoints(variant, parameters):
    with torch.device("meta"):
        net = MoGe2(variant)

    # The shapes of ViT-B are not stored, so they are derived from those of ViT-S.
    shapes = official.shapes("moge2_vitl" if variant == "L" else "moge2_vits")
    wider = BACKBONES["B"]["width"] // BACKBONES["S"]["width"] if variant == "B" else 1
    resized = {384: 384 * wider, 386: 384 * wider + 2, 1152: 1152 * wider, 1536: 1536 * wider}
    expected = shapes if variant == "L" else {key: [resized.get(n, n) for n in shape] for key, shape in shapes.items()}

    assert official.shapes_of(net) == expected
    assert sum(p.numel() for p in net.parameters()) == parameters
    assert {m.eps for m in net.modules() if isinstance(m, nn.LayerNorm)} == {1e-6}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "num_tokens", "step"), [("A", 150, 1), ("B", 60, 2)])
def test_moge2_matches_the_official_outputs(small, name, num_tokens, step):
    assert filling.checksum(small.state_dict()).startswith("13e133eeeb7317a1")
    image = official.images(f"moge2.{name}_image").float() / 255

    with torch.inference_mode():
        points, normal, mask, metric_scale = small(image, num_tokens)

    assert official.error(points[:, ::step, ::step], f"moge2.{name}_points") < 2e-5
    assert official.error(normal[:, ::step, ::step], f"moge2.{name}_normal") < 2e-5
    assert official.error(mask, f"moge2.{name}_mask") < 2e-5
    assert official.error(metric_scale, f"moge2.{name}_metric_scale") < 2e-5


@pytest.mark.slow
def test_moge2_cpu_optimization_preserves_the_outputs_up_to_rounding(small):
    tuned = copy.deepcopy(small)
    image = official.images("moge2.B_image").float() / 255

    tuned.tune_for_cpu()

    with torch.inference_mode():
        for actual, expected in zip(tuned(image, 60), small(image, 60), strict=True):
            torch.testing.assert_close(actual, expected, rtol=1e-3, atol=1e-4)


@pytest.mark.slow
def test_moge2_metric_depth_and_focal_length_match_the_official_outputs(small):
    with torch.inference_mode():
        points, _, mask, metric_scale = small(official.images("moge2.A_image").float() / 255, 150, normals=False)
    focal, shift = moge.solve(points, mask > VALID_THRESHOLD)

    z = (points[..., 2] + shift[:, None, None]) * metric_scale[:, None, None]
    assert official.error(z, "moge2.A_infer_depth") < 1e-4

    height, width = mask.shape[1:]
    actual = [moge.focal_px(image_focal, height, width) / width for image_focal in focal.tolist()]
    assert official.error(torch.tensor(actual), "moge2.A_focal") < 1e-4


def test_patch_grid_keeps_the_aspect_ratio_of_the_image():
    assert grid(1350, 480, 720) == (30, 45)
    assert grid(1, 20, 2000) == (1, 10)


def test_moge2_reads_the_backbone_blocks_that_its_checkpoint_configures():
    with torch.device("meta"):
        net = MoGe2("S")
        state = MoGe2("S").state_dict()

    net.load_checkpoint({"model_config": {"encoder": {"intermediate_layers": 2}}, "model": state})
    assert net.encoder.blocks == (10, 11)

    net.load_checkpoint({"model_config": {"encoder": {"intermediate_layers": [5, 11]}}, "model": state})
    assert net.encoder.blocks == (5, 11)


@pytest.mark.slow
def test_moge2_depth_is_not_quantized_under_bfloat16_autocast(small):
    """The last convolution and the exponential stay in float32, so most pixels have a distinct depth."""
    image = filling.noise("image", (1, 3, 60, 80)).abs()

    with torch.inference_mode(), torch.autocast("cpu", dtype=torch.bfloat16):
        points = small(image, 20, normals=False)[0]

    assert points.dtype == torch.float32
    assert len(points[..., 2].unique()) > 3700


class NoFlow:
    """A flow model that returns zeros. The test clips already have their flow."""

    source = "none"

    def __call__(self, rgb, pairs):
        return PairFlow(flow=np.zeros((len(pairs), *rgb.shape[1:3], 2), np.float32))


def without_depth(frames: int = 9, **labels) -> tuple[AnnotatedClip, AnnotatedClip]:
    truth = scene.clip("lateral", frames=frames, height=120, width=160, focal=150.0)
    return truth, truth.with_(depth=None, **labels)


@pytest.mark.slow
def test_moge2_annotator_recovers_metric_depth_and_the_focal_length():
    truth, unlabeled = without_depth()

    clip = load_moge(annotator.MoGe2(every=1), StandIn(truth.rgb, truth.depth.z, 150.0, jitter=0, bias=0))(
        unlabeled, NoFlow()
    )

    relative_error = np.abs(clip.raw_depth.z / truth.depth.z - 1)
    assert np.median(relative_error) < 0.03
    assert clip.raw_depth.metric
    assert clip.raw_depth.focal_px == pytest.approx(150, rel=0.03)


def test_depth_of_every_eighth_frame_is_propagated_by_flow_to_the_frames_between():
    truth, unlabeled = without_depth()
    exact = StandIn(truth.rgb, truth.depth.z, 150.0, jitter=0, bias=0, focal_error=0, soft_px=0.1)

    clip = load_moge(annotator.MoGe2(every=8), exact)(unlabeled, NoFlow())
    assert clip.raw_depth.valid.any((1, 2)).tolist() == [t in (0, 8) for t in range(9)]

    ratio = rough_depth.inverse_depth(clip.raw_depth, labeling.grid(truth), truth.shape[1:]) * truth.depth.z
    relative_error = np.abs(ratio / np.median(ratio[0]) - 1)
    assert np.median(relative_error[4]) < 0.005
    assert (relative_error[4] > 0.05).mean() < 0.05
    assert frame_selection.choose_depth_frames(unlabeled, 6) == [0, 4, 8]


def test_moge2_gives_no_depth_for_frames_or_clips_without_valid_pixels():
    truth, unlabeled = without_depth()
    z = truth.depth.z.copy()
    z[3] = 0

    clip = load_moge(annotator.MoGe2(every=1), StandIn(truth.rgb, z, 150.0))(unlabeled, NoFlow())
    assert clip.raw_depth.valid.any((1, 2)).tolist() == [t != 3 for t in range(9)]

    clip = load_moge(annotator.MoGe2(), StandIn(truth.rgb, 0 * z, 150.0))(unlabeled, NoFlow())
    assert not clip.raw_depth.valid.any()
    assert clip.raw_depth.focal_px is None


class MemoryLimitedNetwork(nn.Module):
    """Wraps a network, and raises an out-of-memory error for batches of more than `room` frames."""

    def __init__(self, net: nn.Module, room: int) -> None:
        super().__init__()
        self.net = net
        self.room = room

    def forward(self, image, num_tokens, *, normals):
        if len(image) > self.room:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return self.net(image, num_tokens, normals=normals)


def test_moge2_retries_with_smaller_batches_after_running_out_of_memory():
    truth, unlabeled = without_depth()
    network = StandIn(truth.rgb, truth.depth.z, 150.0)
    config = annotator.MoGe2(every=1, frames_at_once=9)

    whole, parts = (
        load_moge(config, net)(unlabeled, NoFlow()) for net in (network, MemoryLimitedNetwork(network, room=2))
    )
    assert np.array_equal(whole.raw_depth.z, parts.raw_depth.z)

    with pytest.raises(torch.OutOfMemoryError):
        load_moge(config, MemoryLimitedNetwork(network, room=0))(unlabeled, NoFlow())

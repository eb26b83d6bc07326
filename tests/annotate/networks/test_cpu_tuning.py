"""Networks that are tuned for a CPU give what the published ones give, whatever runs beside them."""

import copy
import itertools
import threading
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from tests.support import scene
from tests.support.networks import filling
from worldreel.annotate.depth.transformers import LoadedDepthModel, Transformers
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.instances.segmenter import CachingSegmenter, Segmenter
from worldreel.annotate.networks.cpu import idle_cores, int8, winograd, zoedepth
from worldreel.annotate.networks.detr import Detr
from worldreel.annotate.networks.sam2 import Sam2

needs_int8 = pytest.mark.skipif(not int8.is_fast(), reason="this CPU has no 8-bit kernels")
LAYERS = {
    "linear": (lambda: nn.Linear(96, 64), (3, 5, 96)),
    "3x3": (lambda: nn.Conv2d(64, 16, 3, padding=1), (3, 64, 7, 9)),
    "strided": (lambda: nn.Conv2d(64, 64, (1, 3), stride=2, padding=(0, 1), bias=False), (3, 64, 7, 9)),
}


def relative_error(actual: Tensor, expected: Tensor) -> float:
    return float((actual - expected).norm() / expected.norm())


def with_quantized(layer: nn.Module) -> tuple[nn.Module, nn.Module]:
    quantized = nn.Sequential(copy.deepcopy(layer))
    int8.quantize(quantized)
    assert type(quantized[0]) is not type(layer)
    return layer, quantized


@needs_int8
@pytest.mark.parametrize("name", LAYERS)
@pytest.mark.parametrize("offset", [-1.0, 0.0, 0.4, 1.0])
@torch.no_grad()
def test_int8_layer_matches_float32_regardless_of_the_other_inputs_in_its_batch(name: str, offset: float) -> None:
    build, shape = LAYERS[name]
    layer, quantized = with_quantized(build())
    x = filling.noise("x", shape) + offset
    x[0] = 1000 * x[0]
    x[1] = 0

    for item, actual, expected in zip(x, quantized(x), layer(x)):
        assert (actual - expected).norm() <= 0.02 * expected.norm() + 1e-6
        assert torch.equal(actual, quantized(item[None])[0])


@needs_int8
@pytest.mark.parametrize("name", LAYERS)
@torch.no_grad()
def test_int8_layer_does_not_overflow_with_maximal_weights_and_inputs(name: str) -> None:
    build, shape = LAYERS[name]
    layer = build()
    x = torch.ones(shape)
    nn.init.ones_(layer.weight)
    x[..., 0] = 0

    layer, quantized = with_quantized(layer)

    assert relative_error(quantized(x), layer(x)) < 1e-4


@needs_int8
@torch.no_grad()
def test_int8_convolution_does_not_repack_its_weights_for_a_known_input_shape(
    capfd: pytest.CaptureFixture[str],
) -> None:
    _, quantized = with_quantized(nn.Conv2d(512, 2048, 1))
    landscape = torch.ones(1, 512, 13, 20)
    frames = landscape, landscape.transpose(2, 3)
    for frame in frames:
        quantized(frame)

    with torch.backends.mkldnn.verbose(torch.backends.mkldnn.VERBOSE_ON):
        for frame in frames:
            quantized(frame)

    operations = capfd.readouterr().out
    assert operations.count(",convolution,") == 2
    assert ",reorder," not in operations


@torch.no_grad()
@pytest.mark.slow
def test_detr_computes_nearly_the_same_features_after_cpu_optimization() -> None:
    with torch.device("meta"):
        net = Detr().eval()
    net.load_checkpoint(filling.state(net.model))
    image = filling.noise("image", (1, 3, 64, 96))
    expected = net.model(image).encoder_last_hidden_state

    net.tune_for_cpu()

    assert relative_error(net.model(image).encoder_last_hidden_state, expected) < 0.06


@pytest.mark.slow
def test_sam_reuses_the_embedding_of_a_frame_that_is_segmented_twice() -> None:
    with torch.device("meta"):
        net = Sam2("tiny", 64)
    net.load_checkpoint(filling.state(net.model)).tune_for_cpu()
    calls = []
    net.model.vision_encoder.register_forward_hook(lambda *_: calls.append(1))
    segment = CachingSegmenter(Segmenter("filled", net, "cpu"))
    rgb = scene.tiny().rgb
    point = np.float32([(0.5, 0.5)])

    first, other, again = (segment(rgb.copy())({t: point})[t].logits for t in (0, 1, 0))

    assert len(calls) == 2
    assert np.array_equal(first, again)

    together = Segmenter("filled", net, "cpu")(rgb)({1: point, 0: point})
    assert np.array_equal(together[0].logits, first)
    assert np.array_equal(together[1].logits, other)
    assert not np.array_equal(first, other)


@pytest.mark.parametrize(
    ("frame", "seen"), [((240, 368), (256, 384)), ((720, 480), (384, 256)), ((176, 512), (192, 544))]
)
def test_zoedepth_input_has_about_the_same_area_for_any_frame_size(
    frame: tuple[int, int], seen: tuple[int, int]
) -> None:
    assert zoedepth.small_size(*frame) == seen


def test_zoedepth_output_is_aligned_with_the_frame_and_excludes_the_unreliable_border() -> None:
    """The fake network returns the red channel as depth, with wrong values in its outermost three pixels."""
    from transformers import ZoeDepthImageProcessor

    def red_with_bad_border(images: Tensor) -> SimpleNamespace:
        red = (images[:, 0, 3:-3, 3:-3] + 1) * 127.5
        return SimpleNamespace(predicted_depth=nn.functional.pad(red, (3,) * 4, value=1000), domain_logits=None)

    rgb = np.zeros((1, 100, 150, 3), np.uint8)
    rgb[..., 0] = np.arange(100)[:, None] + np.arange(150)

    actual = zoedepth.predict_small(red_with_bad_border, ZoeDepthImageProcessor(), rgb).depth

    assert np.abs(actual.numpy() - rgb[..., 0]).max() < 2


def small_zoe_depth(monkeypatch: pytest.MonkeyPatch, **options: object) -> tuple[LoadedDepthModel, nn.Module]:
    """Builds a tiny ZoeDepth with random weights. Returns the depth estimator and the network inside it."""
    from transformers import BeitConfig, ZoeDepthConfig, ZoeDepthForDepthEstimation, ZoeDepthImageProcessor

    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 4, "num_attention_heads": 2}
    backbone = BeitConfig(
        **sizes, out_indices=[1, 2, 3, 4], reshape_hidden_states=False, use_relative_position_bias=True
    )
    config = ZoeDepthConfig(
        backbone_config=backbone, neck_hidden_sizes=[64] * 4, fusion_hidden_size=64, bottleneck_features=64, **options
    )
    monkeypatch.setattr(zoedepth, "NUM_PIXELS_ON_CPU", 64 * 96)
    net = ZoeDepthForDepthEstimation(config)
    return LoadedDepthModel(Transformers(every=1), ZoeDepthImageProcessor(), net), net


@pytest.mark.slow
def test_zoedepth_uses_either_its_indoor_or_its_outdoor_head_for_a_whole_clip(monkeypatch: pytest.MonkeyPatch) -> None:
    heads = [
        {"name": name, "n_bins": 4, "min_depth": 0.001, "max_depth": max_depth}
        for name, max_depth in (("indoors", 10.0), ("outdoors", 80.0))
    ]
    classifier = {
        "num_patch_transformer_layers": 4,
        "patch_transformer_hidden_size": 128,
        "patch_transformer_intermediate_size": 16,
        "patch_transformer_num_attention_heads": 2,
    }

    model, net = small_zoe_depth(monkeypatch, bin_configurations=heads, **classifier)
    net.metric_head.seed_bin_regressors["outdoors"].conv2.bias.data.fill_(20)
    monkeypatch.setattr(idle_cores, "free_cores", lambda: 1)
    clip = scene.tiny("lateral", frames=6).with_(depth=None)

    # Two outdoor votes among six frames select the outdoor head, but one does not.
    for votes, is_outdoors in (([0, 1, 1, 0, 0, 0], True), ([1, 0, 0, 0, 0, 0], False)):
        logits = itertools.cycle(torch.eye(2)[votes].split(1))
        monkeypatch.setattr(net.metric_head.mlp_classifier, "forward", lambda _, logits=logits: next(logits))
        z = model(clip, Dis().load()).raw_depth.z
        assert (z.mean((1, 2)) > 10).tolist() == [is_outdoors] * 6


@pytest.mark.slow
def test_zoedepth_output_is_identical_on_any_number_of_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    model, _ = small_zoe_depth(monkeypatch)
    clip = scene.clip("lateral", frames=3, height=56, width=70, focal=70.0).with_(depth=None)

    depths = []
    for cores in (3, 1):
        monkeypatch.setattr(idle_cores, "free_cores", lambda cores=cores: cores)
        depths.append(model(clip, Dis().load()).raw_depth.z)

    assert depths[0].shape == clip.shape
    assert (depths[0] > 0).all()
    assert np.array_equal(*depths)


@pytest.mark.parametrize(("running", "free"), [(1, 4), (3, 2), (9, 1), (0, 1), (None, 1)])
def test_free_core_count_excludes_cores_that_other_threads_use(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, running: int | None, free: int
) -> None:
    monkeypatch.setattr(idle_cores.limits, "num_cores", lambda: 4)
    monkeypatch.setattr(idle_cores.system, "PROC", tmp_path)
    if running is not None:
        (tmp_path / "loadavg").write_text(f"0.20 0.18 0.12 {running}/80 11206\n")

    assert idle_cores.free_cores() == free


def test_map_frames_runs_in_parallel_on_a_cpu_and_serially_otherwise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle_cores, "free_cores", lambda: 2)
    both_running = threading.Barrier(2, timeout=120)

    def meet(frame: int) -> int:
        both_running.wait()
        return frame

    assert idle_cores.map_frames(meet, [3, 1, 4, 2], on_cpu=True) == [3, 1, 4, 2]
    assert set(idle_cores.map_frames(lambda _: threading.get_ident(), [0, 1], on_cpu=False)) == {threading.get_ident()}


@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() not in ("AVX2", "AVX512"), reason="needs an x86 CPU")
def test_working_int8_kernels_are_used() -> None:
    assert int8.is_fast()


@pytest.mark.skipif(not torch.backends.nnpack.is_available(), reason="this torch has no NNPACK")
def test_a_working_winograd_kernel_passes_its_check() -> None:
    assert winograd._kernels_work()


@pytest.mark.parametrize("fault", ["removed", "wrong"])
@pytest.mark.parametrize(
    ("tuning", "owner", "name"),
    [
        (int8, torch.ops.onednn, "qlinear_pointwise"),
        (int8, torch.ops.onednn, "qconv_pointwise"),
        (winograd, torch, "_nnpack_spatial_convolution"),
    ],
    ids=["linear", "convolution", "winograd"],
)
def test_cpu_optimization_is_disabled_if_its_private_torch_kernel_is_missing_or_wrong(
    monkeypatch, tuning, owner, name, fault
) -> None:
    kernel = getattr(owner, name)
    monkeypatch.setattr(owner, name, None if fault == "removed" else lambda *arguments: 2 * kernel(*arguments))
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: "AVX2")
    monkeypatch.setattr(tuning, "_kernels_work", tuning._kernels_work.__wrapped__)

    assert not tuning.is_fast()

"""The closed form of the cost of a step, against published figures and against an operator-by-operator count."""

import pytest
import torch
from diffusers.models.transformers.cogvideox_transformer_3d import CogVideoXBlock
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from worldreel.train.config import SIZES, ModelConfig, Size
from worldreel.train.forecast.flops import ThroughputMeter, TransformerFlops, decoder_forward, peak, per_sample
from worldreel.train.saved.loading import build

BASE = TransformerFlops()


@pytest.mark.parametrize(
    ("size", "tokens", "forward", "train", "recomputed"),
    [
        ((49, 480, 720), 17_776, 332, 997, 1329),
        ((49, 384, 576), 11_458, 177, 530, 707),
        ((25, 480, 720), 9_676, 140, 421, 561),
        ((49, 240, 368), 4_711, 56, 169, 225),
    ],
)
def test_token_and_flop_counts_match_reference_values_for_cogvideox_5b(size, tokens, forward, train, recomputed):
    """The reference values are in TFLOP."""
    frames, height, width = size
    num_tokens = BASE.tokens(Size(frames=frames, height=height, width=width))

    assert num_tokens == tokens
    assert BASE.forward(num_tokens) / 1e12 == pytest.approx(forward, rel=0.01)
    assert BASE.step(num_tokens) / 1e12 == pytest.approx(train, rel=0.01)
    assert BASE.executed(num_tokens, "full") / 1e12 == pytest.approx(recomputed, rel=0.01)
    assert BASE.step(num_tokens) < BASE.executed(num_tokens, "selective") < BASE.executed(num_tokens, "full")


def test_flops_per_token_include_attention():
    """56.1 GFLOP a token at full size, where the rule of six per parameter says 33.4."""
    tokens = BASE.tokens(Size())
    assert BASE.step(tokens) / tokens / 1e9 == pytest.approx(56.1, rel=0.01)


def test_transformer_flop_formula_matches_torchs_flop_counter():
    """One real block at full width and length, on tensors without storage."""
    tokens = BASE.tokens(Size())
    with FakeTensorMode(), sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False) as counter:
        block = CogVideoXBlock(dim=3072, num_attention_heads=48, attention_head_dim=64, time_embed_dim=512)
        block(torch.empty(1, tokens - 226, 3072), torch.empty(1, 226, 3072), torch.empty(1, 512))

    one_layer = TransformerFlops(layers=1)
    assert counter.get_total_flops() == pytest.approx(one_layer.forward(tokens), rel=0.01)


@pytest.mark.slow
def test_decoder_flops_grow_faster_than_the_number_of_pixels():
    """Attention makes them superlinear. Counting also works at full size, because it allocates no tensors."""
    small = Size(frames=9, height=64, width=96)
    large = Size(frames=9, height=128, width=192)
    ratio = decoder_forward(SIZES["tiny"], large) / decoder_forward(SIZES["tiny"], small)
    assert 4 < ratio < 8
    assert decoder_forward(SIZES["paper"], Size()) > 1e12


def test_mfu_is_not_reported_on_a_cpu():
    assert peak(torch.device("cpu")) is None
    assert "mfu" not in ThroughputMeter(build(ModelConfig()), {"dit"}, torch.device("cpu"), 1).read()


def test_upsampling_by_the_renderer_adds_no_transformer_flops() -> None:
    with torch.device("meta"):
        plain, fine = (build(ModelConfig(renderer=True, detail=detail)) for detail in (1, 2))
    small = Size(frames=9, height=64, width=96)
    large = Size(frames=17, height=128, width=192)
    assert per_sample(fine, {"dit"}, large) == per_sample(plain, {"dit"}, small)


@pytest.mark.slow
def test_decoder_flops_include_the_motion_branch():
    size = Size(frames=9, height=64, width=96)
    assert decoder_forward(SIZES["tiny"].changed(motion_branch=8), size) > decoder_forward(SIZES["tiny"], size)

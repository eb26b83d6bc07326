"""Generation fits into a GPU by moving idle networks to the host, or is refused before the work."""

import numpy as np
import pytest
import torch
from diffusers import AutoencoderKLCogVideoX, CogVideoXTransformer3DModel
from torch._subclasses.fake_tensor import FakeTensorMode
from transformers import T5Config, T5EncoderModel

from tests.support.gpu.card import memory, needs_gpu
from worldreel.shared.errors import InputError
from worldreel.train.bases.cogvideox import CogVideoX
from worldreel.train.config import PAPER_MODEL, ModelConfig, Parallel, Size, TextConfig
from worldreel.train.encoding import text_encoders
from worldreel.train.forecast.activations import Peak
from worldreel.train.generate import placement
from worldreel.train.generate.sampling import generate
from worldreel.train.models import dit, world_model
from worldreel.train.models.dpt import TemporalDPT
from worldreel.train.saved import loading
from worldreel.train.step import parallel

SIZE = Size(frames=9, height=16, width=32)


@needs_gpu
def test_low_gpu_memory_triggers_offloading_with_the_same_result_or_else_an_error():
    config = Parallel()
    device = torch.device("cuda", 0)

    def run(free=None):
        text = TextConfig(kind="bytes", length=16, width=256, dtype="float32")
        with memory(free) as counted:
            before = counted.now
            models = placement.place(loading.build(ModelConfig(base="small", text=text)), config, [SIZE], device)
            with parallel.precision(config, device):
                clip = generate(models, np.full((16, 32, 3), 90, np.uint8), "a room", steps=1, **SIZE.model_dump())
            return clip.rgb, models.swaps_on, counted.peak - before

    expected, swaps_on, peak = run()
    assert swaps_on is None

    swapped, swaps_on, _ = run(free=peak - 1)
    assert swaps_on == device
    assert np.array_equal(swapped, expected)

    with pytest.raises(InputError, match=r"needs .* GiB, but the GPU has"):
        run(free=peak / 10)


def _transformer(num_layers):
    """CogVideoX-5B, widened."""
    sizes = {"num_attention_heads": 48, "in_channels": 48, "out_channels": 32, "num_layers": num_layers}
    return CogVideoXTransformer3DModel(**sizes, use_rotary_positional_embeddings=True)


@pytest.mark.release
def test_generation_with_the_papers_model_needs_less_than_20_gib_of_gpu_memory():
    """Memory is counted on meta and fake tensors. With -s, the test prints the figures of the manual."""
    with torch.device("meta"):
        t5 = T5Config(d_model=4096, d_ff=10240, num_layers=24, num_heads=64, feed_forward_proj="gated-gelu")
        networks = {"vae": AutoencoderKLCogVideoX(), "dit": _transformer(42), "dpt": TemporalDPT()}
        text = text_encoders.T5(None, T5EncoderModel(t5), 226)
    models = world_model.Models(
        config=PAPER_MODEL, base=CogVideoX(), text=text, alpha_bar=torch.ones(1, dtype=torch.float64), **networks
    )
    for module in models.modules:
        parallel.freeze(module, Parallel(precision="bfloat16"), torch.device("cpu"))

    plans = {gib: placement.choose(models, Size(), (gib - 0.5) * 2**30) for gib in (24, 80)}
    print({gib: (plan.swaps, plan.tiles, round(plan.peak / 2**30, 1)) for gib, plan in plans.items()})
    assert plans[24].peak < 20 * 2**30
    assert not plans[80].swaps
    assert placement.choose(models, Size(frames=9, height=768, width=1360), 23.5 * 2**30).tiles

    # The plan's estimate must cover a traced denoising step.
    with FakeTensorMode(allow_non_fake_inputs=True), torch.no_grad(), torch.autocast("cpu", torch.bfloat16):
        two_blocks = _transformer(2)
        inputs = torch.empty(2, 13, 32, 60, 90), torch.empty(2, 13, 16, 60, 90), torch.empty(2, 226, 4096)
        with Peak() as denoising:
            dit.predict(two_blocks, *inputs, torch.zeros(2, dtype=torch.int64))
    weights = sum(p.nbytes for module in (models.dit, models.vae, models.dpt) for p in module.parameters())
    print(f"a denoising step: {(weights + denoising.most) / 2**30:.1f} GiB")
    assert weights + denoising.most < plans[24].peak

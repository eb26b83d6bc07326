"""Generation fits into a GPU by moving idle networks to the host, or is refused before the work."""

import numpy as np
import pytest
import torch

from shared.errors import InputError
from tests.support.gpu.card import memory, needs_gpu
from train.config import ModelConfig, Parallel, Size, TextConfig
from train.generate import placement
from train.generate.sampling import generate
from train.models import parts
from train.step import parallel

SIZE = Size(frames=9, height=16, width=32)


@needs_gpu
def test_a_small_gpu_gives_the_same_clip_or_refuses():
    config, device = Parallel(), torch.device("cuda", 0)

    def run(free=None):
        text = TextConfig(kind="bytes", length=16, width=256, dtype="float32")
        with memory(free) as counted:
            before = counted.now
            models = placement.place(parts.build(ModelConfig(base="small", text=text)), config, [SIZE], device)
            with parallel.precision(config, device):
                clip = generate(models, np.full((16, 32, 3), 90, np.uint8), "a room", steps=1, **SIZE.model_dump())
            return clip.rgb, models.swaps_on, counted.peak - before

    whole, swaps_on, peak = run()
    assert swaps_on is None
    swapped, swaps_on, _ = run(free=peak - 1)
    assert swaps_on == device
    assert np.array_equal(swapped, whole)
    with pytest.raises(InputError, match=r"needs .* GiB, but the GPU has"):
        run(free=peak / 10)

"""The counted costs of the encoders, against real encodings."""

from dataclasses import replace

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from tests.support.training import tiny_bases
from worldreel.train.config import ModelConfig, Size, TextConfig
from worldreel.train.config.model import SHIPPED
from worldreel.train.data import sample, targets
from worldreel.train.data.latent_cache import LatentCache, LatentWriter
from worldreel.train.data.noise import Noise
from worldreel.train.forecast import encoders
from worldreel.train.models import conditioning
from worldreel.train.saved import loading

pytestmark = pytest.mark.slow

SIZE = Size(frames=9, height=128, width=128)


@pytest.fixture(scope="module", params=[*tiny_bases.PARTS, "included"])
def models(request, tmp_path_factory):
    if request.param == "included":
        return loading.load(SHIPPED / "model")
    base = tiny_bases.write(request.param, tmp_path_factory.mktemp("base"))
    return loading.build(ModelConfig(base=str(base), text=TextConfig(length=8, dtype="float32")))


@pytest.fixture
def batch():
    return sample.collate([targets.placeholder(SIZE.frames, SIZE.height, SIZE.width, id="clip")])


def test_estimated_latent_cache_entry_size_equals_the_real_file_size(models, batch, tmp_path):
    writer = LatentWriter(LatentCache(folder=tmp_path, identity="vae"), None)
    replace(models, cache=writer).latents(replace(batch, cache_names=("window",)))
    writer.finish()

    assert encoders.cache_entry_bytes(models.base, SIZE, models.vae.dtype) == writer.cache.num_bytes()


def test_estimated_encoder_flops_match_those_of_a_real_encoding(models, batch):
    noise = Noise(seed=0, positions=(0,))
    with torch.no_grad(), FlopCounterMode(display=False) as latent_counter:
        latents = models.latents(batch)
    with torch.no_grad(), FlopCounterMode(display=False) as conditioning_counter:
        inputs = replace(conditioning.from_batch(models, batch, noise), first_latent=latents.image)
        conditioning.assemble(models, inputs, 3, noise, blur=True)

    counts = encoders.count_flops(models, SIZE)

    assert counts.window == pytest.approx(latent_counter.get_total_flops(), rel=0.05)
    # The estimate leaves out attention, which adds little in a real encoder, but outweighs the layers of a tiny one.
    by_operator = conditioning_counter.get_flop_counts().get("Global", {})
    of_layers = sum(flops for operator, flops in by_operator.items() if "attention" not in str(operator))
    assert counts.conditioning == pytest.approx(of_layers, rel=0.1)

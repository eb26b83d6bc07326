"""The pipeline that is saved with a model, as plain diffusers uses it."""

import diffusers
import pytest
import torch
from PIL import Image

from tests.support.training import tiny_bases
from worldreel.train.config import ModelConfig
from worldreel.train.models import world_model


@pytest.mark.slow
@pytest.mark.filterwarnings("default")  # those of diffusers
@pytest.mark.parametrize("base", list(tiny_bases.PARTS))
def test_a_pipeline_that_diffusers_saved_in_bfloat16_loads_and_runs(base, tmp_path):
    def load(name, **options):
        return diffusers.DiffusionPipeline.from_pretrained(tmp_path / name, trust_remote_code=True, **options)

    def generate(pipeline):
        options = {"height": 32, "width": 64, "num_frames": 9, "num_inference_steps": 1, "output_type": "pt"}
        image = Image.new("RGB", (64, 32), "red")
        return pipeline(image=image, prompt="a ball", generator=torch.Generator().manual_seed(0), **options).frames

    world_model.build(ModelConfig(base=str(tiny_bases.write(base, tmp_path / "base")))).save(tmp_path / "model")
    load("model", torch_dtype=torch.bfloat16).save_pretrained(tmp_path / "saved")

    expected = generate(load("saved", torch_dtype=torch.float32))
    assert torch.allclose(generate(load("saved")), expected, atol=0.05)
    assert generate(load("saved", torch_dtype=torch.bfloat16)).isfinite().all()

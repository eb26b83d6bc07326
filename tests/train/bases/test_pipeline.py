"""The pipeline that is saved with a model, as plain diffusers uses it."""

import diffusers
import pytest
import torch
from PIL import Image

from tests.support.training import tiny_bases
from worldreel.train.config import ModelConfig, TextConfig
from worldreel.train.generate import sampling
from worldreel.train.saved import loading, saving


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

    folder = tiny_bases.write(base, tmp_path / "base")
    saving.save(loading.build(ModelConfig(base=str(folder), text=TextConfig(kind="t5"))), tmp_path / "model")
    load("model", torch_dtype=torch.bfloat16).save_pretrained(tmp_path / "saved")

    expected = generate(load("saved", torch_dtype=torch.float32))
    assert torch.allclose(generate(load("saved")), expected, atol=0.05)
    assert generate(load("saved", torch_dtype=torch.bfloat16)).isfinite().all()


class TextWasSeen(Exception):
    """Ends a pipeline's call at its first denoising step, with the text embeddings that the transformer got."""


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("base", ["cogvideox", "wan-2.2"])
def test_the_pipeline_encodes_the_same_prompt_as_generate(base, tmp_path):
    folder = tiny_bases.write(base, tmp_path / "base")
    models = loading.build(ModelConfig(base=str(folder), fps=24, text=TextConfig(kind="t5", length=40)))
    saving.save(models, tmp_path / "model")
    pipeline = diffusers.DiffusionPipeline.from_pretrained(tmp_path / "model", trust_remote_code=True)
    pipeline.text_encoder = models.text.encoder  # in the same precision

    def stop(transformer, inputs, named):
        raise TextWasSeen(named["encoder_hidden_states"])

    def encode(prompt, **options):
        size = {"height": 32, "width": 64, "num_frames": 9}
        with pytest.raises(TextWasSeen) as seen:
            pipeline(image=Image.new("RGB", (64, 32)), prompt=prompt, guidance_scale=1, **size, **options)
        return seen.value.args[0]

    def expected(prompt, fps=None):
        return models.text(sampling.texts(models, prompt, sampling.Sampler(guidance=1, fps=fps))).float()

    pipeline.transformer.register_forward_pre_hook(stop, with_kwargs=True)
    too_long = "a red  ball " * 300
    for prompt in ("a ball", "", "a ball (24 frames a second)", too_long, f"{too_long}. Camera: left."):
        assert torch.equal(encode(prompt), expected(prompt)), prompt
    assert torch.equal(encode("a ball", fps=8), expected("a ball", fps=8))
    assert torch.equal(encode("a ball (12 frames a second)"), expected("a ball", fps=12))
    assert not torch.equal(expected("a ball"), expected("a ball", fps=8))

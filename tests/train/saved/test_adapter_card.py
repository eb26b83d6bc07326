"""The code in the README beside saved adapters loads them."""

import hashlib
import re

import diffusers
import pytest
import torch
from PIL import Image

from tests.support.training import tiny_bases
from worldreel.train.config import Conditions, ModelConfig, TextConfig
from worldreel.train.models import lora
from worldreel.train.saved import adapter_card, loading, saving


def generate(pipeline):
    options = {"height": 32, "width": 64, "num_frames": 9, "num_inference_steps": 1, "output_type": "latent"}
    image = Image.new("RGB", (64, 32), "red")
    output = pipeline(image=image, prompt="a red ball", generator=torch.Generator().manual_seed(0), **options)
    return torch.cat((output.frames, output.geometry))


def set_base(code, base):
    """Does what the README asks of its reader."""
    return re.sub('base = "/path/to/base"  # replace this.*', f'base = "{base}"', code)


@pytest.mark.slow
@pytest.mark.filterwarnings("default")  # those of diffusers
@pytest.mark.parametrize("camera", [None, {}], ids=["plain", "camera"])
@pytest.mark.parametrize("base", [*tiny_bases.PARTS, "tiny"])
def test_lora_readme_code_reproduces_the_merged_model(tmp_path, monkeypatch, base, camera):
    """Runs the README's snippet, which loads the adapters onto the base model, and compares the generated latents."""
    config = ModelConfig(lora_rank=2, conditions=Conditions(camera=camera))
    if base != "tiny":
        config = config.changed(base=str(tiny_bases.write(base, tmp_path / "base")), text=TextConfig(dtype="float32"))
    models = loading.build(config)
    for weight in lora.trainable(models.dit).parameters():
        torch.nn.init.normal_(weight, std=0.2)
    saving.save(models, tmp_path / "model")

    (code,) = re.findall(r"```python\n(.*?)```", (tmp_path / "model/adapters/README.md").read_text(), re.DOTALL)
    monkeypatch.chdir(tmp_path / "model")
    variables = {}
    exec(set_base(code, config.base), variables)
    adapted = variables["pipeline"]

    merged = diffusers.DiffusionPipeline.from_pretrained(".", trust_remote_code=True)
    first_layers = (
        pipeline.transformer.get_submodule(models.base.input_layer).weight for pipeline in (adapted, merged)
    )
    assert torch.equal(*first_layers)  # also the camera's channels, which the pipeline fills with zeros
    expected = generate(merged)
    assert torch.allclose(generate(adapted), expected, atol=1e-3)

    adapted.disable_lora()
    assert (generate(adapted) - expected).abs().max() > 0.01


def test_lora_readme_pins_the_hub_revision_of_the_base_model(tmp_path, monkeypatch):
    monkeypatch.setattr(adapter_card, "_list_checksums", lambda _: "")
    adapter_card.write(tmp_path, loading.build(ModelConfig()).dit, ModelConfig(base="maker/model"), "maker/model@abc")
    assert "revision='abc'" in (tmp_path / "README.md").read_text()


def test_lora_readme_lists_the_checksum_of_the_base_weights(tmp_path):
    base = tmp_path / "base"
    (base / "transformer").mkdir(parents=True)
    (base / "transformer/config.json").write_text("{}")
    (base / "transformer/model.safetensors").write_bytes(b"weights")

    adapter_card.write(tmp_path, loading.build(ModelConfig()).dit, ModelConfig(base=str(base)), str(base))

    checksum = hashlib.sha256(b"weights").hexdigest()
    assert f"{checksum}  transformer/model.safetensors" in (tmp_path / "README.md").read_text()


@pytest.mark.parametrize("base", ["private/wan", "/home/private/wan", "s3://private/wan"])
def test_lora_readme_asks_for_a_base_that_is_not_on_the_hub_and_hides_its_path(tmp_path, base):
    """The run has read the base from its own copy, and the original may be gone."""
    copy = tmp_path / "pinned"
    copy.mkdir()

    adapter_card.write(tmp_path, loading.build(ModelConfig()).dit, ModelConfig(base=base), str(copy))

    card = (tmp_path / "README.md").read_text()
    assert 'base = "/path/to/base"' in card
    assert "private" not in card
    assert "pinned" not in card

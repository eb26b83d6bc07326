"""Writes the README beside saved LoRA adapters: which weights they fit, and the code that loads them."""

from pathlib import Path

from ...shared import files
from .. import bases
from ..bases import snapshot
from ..config import ModelConfig
from ..models.dit import Transformer

WIDENED = "widened.safetensors"
"""The file beside the adapters that holds the transformer's first and last layers."""
_CARD = """\
# LoRA adapters

These adapters are already merged into `../transformer`, so you do not need them to generate videos.
Do not load them onto that transformer, because that would apply them twice.

They fit only {weights}

## Load the adapters onto the base model

Run this code in the model's folder, which is the folder above this file. It needs `diffusers`, `transformers` and `peft`.

```python
import diffusers
from safetensors.torch import load_file

{load_base}

# Training added channels to the first and the last layer, and changed all weights of these two layers.
for name, weight in load_file("adapters/{widened}").items():
    parameter = transformer.get_parameter(name)
    parameter.data = weight.to(parameter.dtype)
transformer.register_to_config(in_channels={config.in_channels}, out_channels={config.out_channels})

pipeline = diffusers.DiffusionPipeline.from_pretrained(".", transformer=transformer, trust_remote_code=True)
pipeline.transformer = transformer  # some pipelines ignore the argument above and load the merged transformer
pipeline.load_lora_weights("adapters", weight_name="pytorch_lora_weights.safetensors")
```
"""
_CONDITIONS = """
The pipeline generates without the model's conditions ({names}). To use them, run `worldreel generate`.
"""
_BUILD_RANDOM_BASE = """\
from pathlib import Path
from worldreel.shared.config import load
from worldreel.train.config import ModelConfig
from worldreel.train.saved.loading import build

transformer = build(load(ModelConfig, Path("model.yaml"), ["lora_rank=0"])).dit"""


def write(folder: Path, transformer: Transformer, model: ModelConfig, base_location: str) -> None:
    """Writes a README.md beside saved LoRA adapters, which names their base weights and shows how to load them.

    `base_location` is where `model.base` was actually read, such as a local copy or a pinned hub revision.
    """
    if bases.is_published(model.base):
        # The path of a folder would fit only the machine that trained the model, and would reveal private names.
        is_folder = files.is_remote(base_location) or Path(base_location).is_dir()
        name = "the base model that `../model.yaml` names" if is_folder else f"`{model.base}`"
        weights = f"the transformer of {name}.{_list_checksums(base_location)}"
        load_base = _make_loading_snippet(None if is_folder else base_location, type(transformer).__name__)
    else:
        weights = f"the random weights of `model.base={model.base}` with `model.seed={model.seed}`."
        load_base = _BUILD_RANDOM_BASE

    card = _CARD.format(weights=weights, load_base=load_base, widened=WIDENED, config=transformer.config)
    if model.conditions.active:
        card += _CONDITIONS.format(names=", ".join(model.conditions.active))
    (folder / "README.md").write_text(card, encoding="utf-8")


def _make_loading_snippet(hub_name: str | None, class_name: str) -> str:
    """Returns code that loads the base's transformer from the hub, or else from a folder that the reader names."""
    options = 'subfolder="transformer"'
    if hub_name is None:
        source = 'base = "/path/to/base"  # replace this with the folder in which you have the base model'
    else:
        name, _, revision = hub_name.partition("@")
        source = f"base = {name!r}"
        options += f", revision={revision!r}" if revision else ""
    return f"{source}\ntransformer = diffusers.{class_name}.from_pretrained(base, {options})"


def _list_checksums(base: str) -> str:
    """Formats the SHA-256 sums of the base transformer's weight files for a README, or returns "" if it has none.

    They identify the base model even if its name later refers to other weights.
    """
    config_file = snapshot.find_file(base, "transformer/config.json")
    if config_file is None:
        return ""

    weight_files = sorted(config_file.parent.glob("*.safetensors"))
    lines = [f"    {files.hash_content(path.resolve())}  transformer/{path.name}" for path in weight_files]
    return "\n".join([" Its files have these SHA-256 sums:\n", *lines]) if lines else ""

"""Starts a run from a model that worldreel trained: it inherits the parts, and the options that their weights need."""

from collections.abc import Sequence
from pathlib import Path

from ...shared import config
from ...shared.errors import InputError
from .. import bases
from ..bases import snapshot
from ..config import ModelConfig, TrainRecipe

INHERITED = ("text", "latent", "decoder", "renderer", "detail")
"""The options of a model without which its weights would be lost, or would read other inputs than they were trained on."""
SAMPLING = ("sampling_steps", "guidance", "gate_scene_flow")
WARPING = ("warp", "upscale", "object_paths")
"""Without these and `SAMPLING`, the same weights would generate other clips."""
TRAINED_PATTERNS = ("model.yaml", "text_encoder/*", "decoder/*", "renderer/*", "painter/*")
"""The files that are read only from a base that worldreel trained."""
SHIPPED = Path(__file__).parents[1] / "weights" / "rooms"
"""The small model that ships with worldreel. It was trained on synthetic rooms only: see its README.md."""


def find(base: str) -> tuple[Path, ModelConfig] | None:
    """The folder and the options of a base that worldreel trained; None for any other base."""
    if not bases.is_published(base) or snapshot.find_file(base, "model.yaml") is None:
        return None
    folder = snapshot.fetch(base, TRAINED_PATTERNS)
    return folder, config.load(ModelConfig, folder / "model.yaml")


def inherit(
    recipe: TrainRecipe, place: str = "", typed: Sequence[str] = (), begun: ModelConfig | None = None
) -> TrainRecipe:
    """The recipe with its base's values in place of the defaults of `INHERITED`, `SAMPLING` and `WARPING`.

    `place` is a copy of the base to read. `typed` are the options of `--set`, which hold even if they name a default.
    `begun` is the model of a run that has begun, which keeps its own way to generate.
    Raises InputError if it asks for another decoder than the base has.
    """
    if (found := find(place or recipe.model.base)) is None:
        return recipe
    folder, base = found
    can_warp = recipe.model.geometry_latent and not recipe.model.renderer
    generation = {*SAMPLING, *(WARPING if can_warp else ())}
    generation -= {option.partition("=")[0].removeprefix("model.") for option in typed}
    inherited = base.model_dump(mode="json", include=set(INHERITED))
    inherited |= (begun or base).model_dump(mode="json", include=generation)
    default, options = (
        model.model_dump(mode="json", include=set(inherited)) for model in (ModelConfig(), recipe.model)
    )
    chosen = [
        f"model.{name}={config.to_inline_yaml(new)}" for name, (_, new) in config.differences(default, options).items()
    ]
    tree = recipe.model_dump(mode="json")
    tree["model"] |= inherited
    recipe = config.load(TrainRecipe, tree, chosen)
    model = recipe.model
    if (
        (folder / "decoder").is_dir()
        and base.geometry_latent == model.geometry_latent
        and not loads_decoder(model, found)
    ):
        raise InputError(
            f"{model.base}: its decoder is not that of model.decoder; add --set 'model.decoder="
            f"{config.to_inline_yaml(base.decoder)}', or remove the folder `decoder` from a copy of it to train a new one"
        )
    return recipe


def loads_decoder(model: ModelConfig, base: tuple[Path, ModelConfig]) -> bool:
    """Whether a model starts with the decoder of its base. A renderer learns behind that one, whatever its size."""
    return (base[0] / "decoder").is_dir() and (model.renderer or model.decoder_config == base[1].decoder_config)

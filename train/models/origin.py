"""Starts a run from a model that worldreel trained: it inherits the parts, and the options that their weights need."""

from collections.abc import Collection
from pathlib import Path

from ...shared import config
from ...shared.config import precedence
from ...shared.errors import InputError
from .. import bases
from ..bases import snapshot
from ..config import Conditions, Decoder, ModelConfig, TrainRecipe

INHERITED = ("text", "latent", "conditions", "decoder", "renderer", "detail")
"""The options of a model without which its weights would be lost, or would read other inputs than they were trained on."""
SAMPLING = ("sampling_steps", "guidance", "gate_scene_flow")
WARPING = ("warp", "upscale", "object_paths")
"""Without these and `SAMPLING`, the same weights would generate other clips."""
_ONLY_PRINTED_TOGETHER = ("text", "latent", "decoder", "geometry_rows", "dtype", "seed")
"""A file with all of these was printed or stored. Its defaults do not ask to discard the weights of a base."""
TRAINED_PATTERNS = ("model.yaml", "text_encoder/*", "decoder/*", "renderer/*", "painter/*")
"""The files that are read only from a base that worldreel trained."""


def find(base: str) -> tuple[Path, ModelConfig] | None:
    """The folder and the options of a base that worldreel trained; None for any other base."""
    if not bases.is_published(base) or snapshot.find_file(base, "model.yaml") is None:
        return None
    folder = snapshot.fetch(base, TRAINED_PATTERNS)
    return folder, config.load(ModelConfig, folder / "model.yaml")


def inherit(recipe: TrainRecipe, place: str = "", resumed: ModelConfig | None = None) -> TrainRecipe:
    """The recipe with its base's values for the options of `INHERITED`, `SAMPLING` and `WARPING` that it does not set.

    `place` is a copy of the base to read. `resumed` is the model of a resumed run, whose values come before the base's.
    Raises InputError if it asks for another decoder than the base has.
    """
    if (found := find(place or recipe.model.base)) is None:
        return recipe
    folder, base = found
    if recipe.model.model_fields_set.issuperset(_ONLY_PRINTED_TOGETHER):
        recipe = unset_defaults(recipe, INHERITED)
    model = recipe.model
    has_decoder = (folder / "decoder").is_dir() and base.geometry_latent == model.geometry_latent
    can_warp = model.geometry_latent and not model.renderer
    # A built-in recipe keeps what it exists for, such as a renderer. Only the shapes of trained weights come first.
    names = {"text", "latent", "decoder"} if has_decoder else {"text", "latent"}
    for name in (*INHERITED, *SAMPLING, *(WARPING if can_warp else ())):
        if getattr(model, name) == getattr(ModelConfig(), name):
            names.add(name)
    if resumed is None and adds_motion_branch(model, base) and _trains_branch_alone(recipe):
        names.discard("decoder")
    values = {name: getattr(resumed or base, name) for name in names}
    conditions = resumed.conditions if resumed else with_dropout(base.conditions)
    values["conditions"] = {name: one for name, one in conditions.active.items() if name not in model.conditions.active}
    recipe = precedence.fill(recipe, {"model": values})
    model = recipe.model
    if has_decoder and not loads_decoder(model, found):
        raise InputError(
            f"{model.base}: this model's decoder does not match the option model.decoder, "
            "so the trained decoder would be lost. To keep it, add "
            f"--set 'model.decoder={config.to_inline_yaml(base.decoder)}'. To train a new decoder instead, start from a copy "
            "of the model without its folder `decoder`."
        )
    return recipe


def with_dropout(conditions: Conditions) -> Conditions:
    """Returns a base's conditions for a new run. A dropout of 0 suited the base's data, and is replaced with the default.

    Otherwise the model would never see the new clips without the condition, and could not generate their like without it.
    """
    changed = {
        name: condition.changed(dropout=type(condition).model_fields["dropout"].default)
        for name, condition in conditions.active.items()
        if not condition.dropout
    }
    return conditions.changed(**changed)


def _trains_branch_alone(recipe: TrainRecipe) -> bool:
    return any(isinstance(phase.stage, Decoder) and phase.stage.trains != "all" for phase in recipe.phases)


def unset_defaults(recipe: TrainRecipe, names: Collection[str]) -> TrainRecipe:
    """An equal recipe in which these options of the model count as set only where they differ from the default."""
    default = ModelConfig().model_dump(mode="json")
    changed = [f"{path}." for path in config.differences(default, recipe.model.model_dump(mode="json"))]

    def is_choice(path: str) -> bool:
        is_changed = any(other.startswith(f"{path}.") or path.startswith(other) for other in changed)
        return is_changed or path.partition(".")[0] not in names

    chosen = set(filter(is_choice, precedence.chosen(recipe.model)))
    return recipe.changed(model=precedence.with_chosen(recipe.model, chosen))


def loads_decoder(model: ModelConfig, base: tuple[Path, ModelConfig]) -> bool:
    """Whether a model starts with the decoder of its base. A renderer learns behind that one, whatever its size."""
    is_same = model.decoder_config == base[1].decoder_config
    return (base[0] / "decoder").is_dir() and (model.renderer or is_same or adds_motion_branch(model, base[1]))


def adds_motion_branch(model: ModelConfig, base: ModelConfig) -> bool:
    """Whether a model has the decoder of its base, and a motion branch that the base lacks."""
    decoder = model.decoder_config
    return decoder != base.decoder_config and decoder.changed(motion_branch=0) == base.decoder_config

"""Lets a run that fine-tunes a worldreel model inherit its networks, and the options that their weights need."""

from pathlib import Path

from ...shared import config
from ...shared.config import precedence
from ...shared.errors import InputError
from .. import bases
from ..bases import snapshot
from ..config import Conditions, ModelConfig, TrainRecipe
from ..config.upgrade import load_model_config
from .upgrade import RENDERER_FOLDERS

INHERITED = ("text", "latent", "conditions", "decoder", "renderer", "detail")
"""The options without which a model's weights would be lost, or would get other inputs than they were trained on."""
SAMPLING = ("sampling_steps", "guidance", "gate_scene_flow")
WARPING = ("warp", "upscale", "object_paths")
"""Without these and `SAMPLING`, the same weights would generate other clips."""
_ONLY_PRINTED_TOGETHER = ("text", "latent", "decoder", "geometry_rows", "dtype", "seed")
"""A recipe that sets all of these is a full dump, so its default values must not override those of the base model."""
TRAINED_PATTERNS = ("model.yaml", "text_encoder/*", "decoder/*", *(f"{name}/*" for name in RENDERER_FOLDERS))
"""The files that are read only from a base that worldreel trained."""


def find(base: str) -> tuple[Path, ModelConfig] | None:
    """Returns the folder and the options of a base model that worldreel trained, or None for any other base."""
    if not bases.is_published(base) or snapshot.find_file(base, "model.yaml") is None:
        return None
    folder = snapshot.fetch(base, TRAINED_PATTERNS)
    return folder, load_model_config(folder / "model.yaml")


def inherit(recipe: TrainRecipe, place: str = "", resumed: ModelConfig | None = None) -> TrainRecipe:
    """Completes a fine-tuning recipe with its base model's options for the architecture, the inputs and sampling.

    Only options that the recipe leaves unset are filled, and only if worldreel trained that base. In a full dump of a
    recipe, default values of the `INHERITED` options count as unset.

    Args:
        recipe: The training recipe.
        place: A copy of the base model to read instead of `model.base`.
        resumed: The model options of a resumed run, which take precedence over those of the base.

    Raises:
        InputError: If the recipe asks for a different decoder than the base has.
    """
    trained_base = find(place or recipe.model.base)
    if trained_base is None:
        return recipe
    folder, base = trained_base
    if recipe.model.model_fields_set.issuperset(_ONLY_PRINTED_TOGETHER):
        recipe = _unset_defaults(recipe)

    model = recipe.model
    has_decoder = (folder / "decoder").is_dir() and base.geometry_latent == model.geometry_latent
    can_warp = model.geometry_latent and not model.renderer

    # A built-in recipe keeps its non-default values, such as a renderer, unless the trained weights depend on them.
    inherited_names = {"text", "latent", "decoder"} if has_decoder else {"text", "latent"}
    inheritable_names = [*INHERITED, *SAMPLING]
    if can_warp:
        inheritable_names += WARPING
    for name in inheritable_names:
        if getattr(model, name) == getattr(ModelConfig(), name):
            inherited_names.add(name)
    trains_branch_alone = any(phase.stage.trains_branch_alone for phase in recipe.phases)
    if resumed is None and adds_motion_branch(model, base) and trains_branch_alone:
        inherited_names.discard("decoder")

    values = {name: getattr(resumed or base, name) for name in inherited_names}
    conditions = resumed.conditions if resumed else with_dropout(base.conditions)
    values["conditions"] = {
        name: condition for name, condition in conditions.active.items() if name not in model.conditions.active
    }
    recipe = precedence.fill(recipe, {"model": values})

    model = recipe.model
    if has_decoder and not loads_decoder(model, trained_base):
        raise InputError(
            f"{model.base}: this model's decoder does not match the option model.decoder, so the trained decoder would "
            f"be lost. To keep it, add --set 'model.decoder={config.to_inline_yaml(base.decoder)}'. "
            "To train a new decoder instead, start from a copy of the model without its folder `decoder`."
        )
    return recipe


def with_dropout(conditions: Conditions) -> Conditions:
    """Turns conditioning dropout back on for fine-tuning, where the pretrained model was trained with a rate of 0.

    Such rates are reset to the default. Otherwise, the model would never see the new clips without the conditioning
    input, such as a camera path, and could not generate similar ones without it.
    """
    changed = {
        name: condition.changed(dropout=type(condition).model_fields["dropout"].default)
        for name, condition in conditions.active.items()
        if not condition.dropout
    }
    return conditions.changed(**changed)


def _unset_defaults(recipe: TrainRecipe) -> TrainRecipe:
    """Treats the `INHERITED` options as not set by the user if they have their default values.

    When fine-tuning, they can then be taken from the pretrained model.
    """
    default = ModelConfig().model_dump(mode="json")
    changed_paths = [f"{path}." for path in config.differences(default, recipe.model.model_dump(mode="json"))]

    def stays_set(path: str) -> bool:
        is_changed = any(other.startswith(f"{path}.") or path.startswith(other) for other in changed_paths)
        return is_changed or path.partition(".")[0] not in INHERITED

    chosen = set(filter(stays_set, precedence.list_explicit_paths(recipe.model)))
    return recipe.changed(model=precedence.with_explicit_paths(recipe.model, chosen))


def loads_decoder(model: ModelConfig, base: tuple[Path, ModelConfig]) -> bool:
    """Returns whether a model starts with its base's trained decoder. With a renderer, their sizes need not match."""
    base_folder, base_config = base
    is_same = model.decoder_config == base_config.decoder_config
    return (base_folder / "decoder").is_dir() and (model.renderer or is_same or adds_motion_branch(model, base_config))


def adds_motion_branch(model: ModelConfig, base: ModelConfig) -> bool:
    """Whether a model has the decoder of its base, and a motion branch that the base lacks."""
    decoder = model.decoder_config
    return decoder != base.decoder_config and decoder.changed(motion_branch=0) == base.decoder_config

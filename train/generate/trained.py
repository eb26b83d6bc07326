"""Says what training has prepared a model for: which clip sizes it has seen, and which networks it has trained.

Previews, `generate` and the model card all ask this module. They read their tables with `lists`.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from .. import bases
from ..config import ModelConfig, Size, Stage, TrainRecipe

REMEDY = "Use a step after the phase that trains it, or add such a phase to the run."
_NETWORKS = frozenset({"transformer", "decoder", "renderer"})


def select_sizes(sizes: Sequence[Size], used: Collection[Size]) -> tuple[Size, ...]:
    """Returns those of a recipe's sizes for which there were clips, or all of them if that was not recorded."""
    return tuple(size for size in sizes if size in used) or tuple(sizes)


def with_trained_sizes(recipe: TrainRecipe, history: Mapping[str, Any]) -> TrainRecipe:
    """Restricts a recipe to the sizes that were trained. `history` is the content of a model's training.json."""
    used = [Size.model_validate(size) for size in history.get("used_sizes", ())]
    return recipe.changed(sizes=select_sizes(recipe.sizes, used))


def describe_untrained(model: ModelConfig, history: Mapping[str, Any]) -> list[str]:
    """Returns a sentence for each network that no run has trained yet, which says what is wrong with the results.

    `history` is the content of a model's training.json. If it does not tell, a network counts as trained.
    """
    untrained = _find_untrained(history)
    sentences = []
    if "transformer" in untrained and _began_with_random_weights(history):
        sentences.append("The transformer has not been trained yet, so the video is noise.")
    elif "transformer" in untrained and model.geometry_latent:
        sentences.append("The transformer has not learned to generate geometry yet, so only the video is meaningful.")

    if model.renderer and "renderer" in untrained:
        sentences.append("The renderer has not been trained yet, so it does not improve the video or its labels.")

    if not makes_labels(model, history):
        sentences.append(
            "The decoder has not been trained yet, so depth, cameras and motion come from random weights and are "
            "meaningless."
        )
    return sentences


def makes_labels(model: ModelConfig, history: Mapping[str, Any]) -> bool:
    """Tells whether a trained network gives the labels. A renderer learns to correct whatever the decoder gives."""
    untrained = _find_untrained(history)
    return "decoder" not in untrained or bool(model.renderer and "renderer" not in untrained)


def list_networks_of_stage(stage: Stage) -> list[str]:
    """Returns the networks that a stage trains. The motion branch alone does not count as the decoder."""
    is_trained = {
        "transformer": stage.trains_transformer,
        "decoder": stage.supervises_decoder,
        "renderer": "renderer" in stage.networks,
    }
    return [network for network in is_trained if is_trained[network]]


def find_networks_of_spans(spans: Iterable[Mapping[str, Any]]) -> set[str]:
    """Returns the networks that the steps of a run have trained. `spans` are those of its training.json."""
    return {network for span in spans if span["steps"] > span["skipped"] for network in span["networks"]}


def _find_untrained(history: Mapping[str, Any]) -> set[str]:
    """Returns the networks that were untrained when the run started, and that none of its steps has trained."""
    at_start = set[str](history.get("new_parts", ()))
    trained_earlier = _find_networks_of_base(history)
    if trained_earlier is not None:
        at_start |= _NETWORKS - trained_earlier
    return at_start - find_networks_of_spans(history.get("spans", ()))


def _find_networks_of_base(history: Mapping[str, Any]) -> set[str] | None:
    """Returns the networks that earlier runs have trained in the run's base model, or None if that is not known."""
    ancestry = history.get("ancestry")
    if ancestry is None or any(run["networks"] is None for run in ancestry["runs"]):
        return None
    return {network for run in ancestry["runs"] for network in run["networks"]}


def _began_with_random_weights(history: Mapping[str, Any]) -> bool:
    ancestry = history.get("ancestry")
    return ancestry is not None and not bases.is_published(ancestry["first_base"])

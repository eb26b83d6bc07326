"""Lists the prompts that a run encodes, to fill a text cache with them and to check it before the first step."""

from collections.abc import Iterable
from pathlib import Path

from ...shared.errors import InputError
from ...shared.process.terminal import number
from ..config import ModelConfig, TrainRecipe
from ..data import prompts, sample
from ..data.clips import Selection
from ..encoding import text_encoders
from ..generate.lists import ImageList


def list_all(selection: Selection, recipe: TrainRecipe) -> set[str]:
    """Returns the prompts of all splits of a dataset, and those of the recipe's previews.

    A preview's prompt names the model's frame rate, which is by default the most frequent one in the run's data. That
    data may be a mixture with other datasets, so the prompts are listed for every rate of this one.
    """
    texts = set(prompts.of_selection(selection, recipe))
    if recipe.validation.prompts:
        rates = [recipe.model.fps] if recipe.model.fps else prompts.list_frame_rates(selection)
        for prompt in _read_preview_prompts(recipe.validation.prompts):
            texts.update(sample.prompt(prompt, fps) for fps in rates)
    return texts


def _read_preview_prompts(table: str) -> list[str]:
    try:
        return ImageList(table).list_prompts()
    except InputError as error:
        raise InputError(
            f"The prompts of the previews cannot be cached, because the table in `validation.prompts` cannot be read "
            f"({error}). Correct it, or cache only the clips' prompts with `--set 'validation.prompts=\"\"'`."
        ) from None


def check_samples(selection: Selection, recipe: TrainRecipe, step: int = 0) -> None:
    """Raises InputError if the text cache lacks a prompt of the training or validation samples from `step` on."""
    if any(phase.stage.needs_prompts for phase in recipe.schedule_after(step)):
        splits = {*recipe.splits, "validation"} if recipe.logging.validate_every else recipe.splits
        check(recipe.model, prompts.of_selection(selection, recipe, splits), "the clips")


def check(model: ModelConfig, texts: Iterable[str], source: str) -> None:
    """Raises InputError if the model reads a text cache that lacks one of the texts. `source` says whose they are."""
    if model.text.kind != "cached":
        return

    missing = text_encoders.CachedText(Path(model.text.folder)).find_missing(texts)
    if missing:
        raise InputError(
            f"{model.text.folder}: this text cache lacks {number(len(missing), 'prompt')} of {source}, such as "
            f"{missing[0]!r}. To add what is missing, run `worldreel tools cache-text` on each dataset folder, with "
            "this cache and with the recipe and options of this run."
        )

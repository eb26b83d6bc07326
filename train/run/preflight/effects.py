"""Refuses a run that asks the model to learn something which its data or its phases cannot teach."""

from ....shared.config import precedence
from ....shared.errors import InputError
from ...config import TrainRecipe
from ...data import coverage
from ...data.run_data import Data
from ...models.world_model import Models
from . import overview


def check(
    recipe: TrainRecipe,
    requested: TrainRecipe,
    data: Data,
    models: Models,
    step: int = 0,
    *,
    is_amended: bool = False,
    has_shards: bool = True,
) -> None:
    """Raises InputError for a phase, a new condition or motion words that would have no effect.

    A run that resumes unchanged is not refused, so that it can always finish.

    Args:
        recipe: All options of the run.
        requested: The options as the user gave them, without those that the base model adds.
        step: The number of steps that are done.
        is_amended: Whether a resumed run's options or data have changed what it learns.
        has_shards: False in a dry run on synthetic clips that have not been rendered yet.
    """
    if step and not is_amended:
        return

    for phase in recipe.schedule_after(step):
        if not data.stream.has_labels(phase.stage.needs(recipe.model)):
            raise InputError(
                f"{overview.describe_missing_labels(phase.stage)} Leave phase {phase.index} out of `phases`, or train "
                "on other clips. `worldreel config train --recipe NAME` prints a recipe file to edit, and `worldreel "
                "clips` shows which labels each clip of a dataset has."
            )

    # `finetune` takes over its base's value, which the user has not asked for.
    if "motion_words" in precedence.list_explicit_paths(requested) and (
        problem := overview.describe_missing_motion_words(recipe, data)
    ):
        raise InputError(f"{problem} Add `--set motion_words=0`, or train on clips with usable cameras.")

    if step == 0 and models.new_conditions:  # a resumed run cannot change its conditions
        dataset_folder = data.folders[0] if has_shards else None
        report = coverage.measure(data.stream, dataset_folder, recipe.model, recipe.phases, models.new_conditions)
        for name in models.new_conditions:
            if name not in report.rare_conditions and (problem := report.warnings.get(f"condition_{name}")):
                raise InputError(f"{problem} To train without it, add `--set model.conditions.{name}=null`.")

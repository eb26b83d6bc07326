"""Finds the clips that a run must not use, although `curate` has kept them.

`curate` sees one dataset folder, and no model. So training leaves out the footage that another of its folders holds
out, has dropped or has removed, and validation leaves out the footage that the model has seen before.

This does not change the hash by which a run knows its data, so it never keeps a run from resuming.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from ...shared.files.paths import AnyPath
from ...shared.process.terminal import number
from ..config import TrainRecipe
from ..data.clips import Selection
from ..extensions import Slot
from .checkpoint import seen, trained_on
from .checkpoint.record import TrainingHistory

FIND_WITHHELD = Slot[Callable[..., list[dict[str, str]]]]("the search for footage that another dataset withholds")
"""See `curate.corpus.footage.datasets.find_withheld_in_mixture`."""
_VALIDATION = ("validation",)


@dataclass(frozen=True)
class Withheld:
    """Clips that a run leaves out, each with a reason that continues a sentence about the clip."""

    from_training: dict[str, str] = field(default_factory=dict)
    from_validation: dict[str, str] = field(default_factory=dict)

    def __or__(self, other: "Withheld") -> "Withheld":
        return Withheld(self.from_training | other.from_training, self.from_validation | other.from_validation)

    def __bool__(self) -> bool:
        return bool(self.from_training or self.from_validation)

    def apply(self, selection: Selection, recipe: TrainRecipe) -> Selection:
        """Returns the selection without these clips."""
        return selection.without(self.from_training, recipe.splits).without(self.from_validation, _VALIDATION)

    def describe(self) -> str:
        """Tells the user how many clips are left out, with an example. Returns "" if there are none."""
        return " ".join(
            f"{use} leaves out {number(len(reasons), 'clip')}. For example, {min(reasons)} {reasons[min(reasons)]}."
            for use, reasons in (("Training", self.from_training), ("Validation", self.from_validation))
            if reasons
        )


def find_across_folders(recipe: TrainRecipe, dataset_folders: Sequence[str]) -> Withheld:
    """Finds the clips of each dataset folder that show footage which another one withholds. One process calls it."""
    if len(dataset_folders) < 2:
        return Withheld()

    held_out = [split for split in ("validation", "test") if split not in recipe.splits]
    withheld = Withheld()
    for folder, reasons in zip(dataset_folders, FIND_WITHHELD.get()(dataset_folders, held_out)):
        if reasons:
            withheld |= Withheld(
                from_training={clip: reasons[clip] for clip in _list_training_clips(recipe, folder) if clip in reasons},
                from_validation={
                    clip: reasons[clip] for clip in _list_validation_clips(recipe, folder) if clip in reasons
                },
            )
    return withheld


def find_seen(
    history: TrainingHistory, run_folder: AnyPath, dataset_folders: Sequence[str], withheld: Withheld
) -> Withheld:
    """Finds the validation clips that show footage which the model was trained on before. One process calls it.

    The clips that the run samples now need no search, because `curate` and `withheld` keep them apart from validation.
    """
    recipe = history.recipe
    sampled_ids = {clip_id for folder in dataset_folders for clip_id in _list_training_clips(recipe, folder)}
    seen_footage = seen.SeenFootage(history, run_folder, except_for=sampled_ids - withheld.from_training.keys())

    reasons = {}
    for folder in dataset_folders:
        clip_ids = _list_validation_clips(recipe, folder)
        if clip_ids and (doubt := seen_footage.describe_unlisted(folder)):
            reasons |= dict.fromkeys(clip_ids, f"may have been trained on, because {doubt}")
        else:
            reasons |= dict.fromkeys(seen_footage.find(folder, clip_ids), "shows footage that the model was trained on")
    return Withheld(from_validation=reasons)


def _list_training_clips(recipe: TrainRecipe, dataset_folder: str) -> list[str]:
    return trained_on.list_ids(dataset_folder, recipe.partial_clips, recipe.splits)


def _list_validation_clips(recipe: TrainRecipe, dataset_folder: str) -> list[str]:
    """Lists the clips that validation can sample. If the user trains on that split, they count as training clips."""
    return [] if "validation" in recipe.splits else trained_on.list_ids(dataset_folder, False, _VALIDATION)

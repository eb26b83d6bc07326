"""Reads the options that an existing run has saved. They apply wherever a later command sets no other value."""

import logging
from contextlib import suppress
from typing import Any

from ...shared import output
from ...shared.config import precedence
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.files.paths import AnyPath
from ...shared.output import kinds
from ...shared.process import messages
from ..config import TrainRecipe
from ..config.upgrade import load_train_recipe
from .monitoring import log as run_log

log = logging.getLogger(__name__)


def find_recipe(run_folder: str | AnyPath) -> AnyPath | None:
    """Returns the path of the run's saved recipe.yaml, or None if the folder holds no training run."""
    path = paths.of(run_folder) / "recipe.yaml"
    return path if path.exists() and output.kind_of(run_folder) is kinds.TRAINING else None


def read_recipe(run_folder: str | AnyPath) -> TrainRecipe | None:
    """Loads the run's saved recipe. Returns None if it is missing or damaged, so that another file can replace it."""
    if path := find_recipe(run_folder):
        with suppress(InputError):
            return load_train_recipe(path)
    return None


def read_recipe_name(run_folder: str) -> str | None:
    """Returns the built-in recipe that a run was started with, or a hash if it was a file or a Python object.

    Returns None if the run's log does not say, as in those of early releases.
    """
    events: list[Any] = run_log.read(paths.of(run_folder) / "events.jsonl")
    first_start = next((event for event in events if event.get("event") == "start"), {})
    return first_start.get("request", {}).get("recipe") if first_start.get("step") == 0 else None


def fill(recipe: TrainRecipe, run_folder: str) -> TrainRecipe:
    """Completes a recipe with an existing run's saved values for the options that the user did not set.

    `allow_other_selection` is not carried over. The first rank logs a note about the values that were kept.
    """
    saved = read_recipe(run_folder)
    if saved is None:
        return recipe

    values = dict(saved)
    del values["allow_other_selection"]  # that permission was given for one change
    filled = precedence.fill(recipe, values)
    if note := precedence.describe_kept(run_folder, recipe, filled):
        log_on_first_rank(note)
    return filled


def log_on_first_rank(sentence: str) -> None:
    if messages.is_first_rank():
        log.info(sentence)

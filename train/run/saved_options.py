"""Reads the options that an existing run has saved. They apply wherever a later command sets no other value."""

import logging
import os
from contextlib import suppress

from ...shared import config, output
from ...shared.config import precedence
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.files.paths import AnyPath
from ...shared.output import kinds
from ..config import TrainRecipe

log = logging.getLogger(__name__)


def find_recipe(run: str | AnyPath) -> AnyPath | None:
    """The file with the options of the run's last start; None if the folder holds no training."""
    path = paths.of(run) / "recipe.yaml"
    return path if path.exists() and output.kind_of(run) is kinds.TRAINING else None


def read_recipe(run: str | AnyPath) -> TrainRecipe | None:
    """The options of the run's last start; None also if they are damaged, so that a recipe file can stand in for them."""
    if path := find_recipe(run):
        with suppress(InputError):
            return config.load(TrainRecipe, path)
    return None


def fill(recipe: TrainRecipe, run: str) -> TrainRecipe:
    """Returns the recipe with an existing run's saved values for all options that the recipe does not set."""
    saved = read_recipe(run)
    if saved is None:
        return recipe
    values = dict(saved)
    del values["allow_other_selection"]  # that permission was given for one change
    filled = precedence.fill(recipe, values)
    if kept := precedence.describe_kept(run, recipe, filled):
        say(kept)
    return filled


def say(sentence: str) -> None:
    """Logs a note once for all ranks."""
    if os.environ.get("RANK", "0") == "0":
        log.info(sentence)

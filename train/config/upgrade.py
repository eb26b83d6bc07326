"""Loads the recipes and the model options that any release may have written, in a file or in a checkpoint."""

from collections.abc import Sequence
from os import PathLike
from typing import Any

from ...shared.config import load
from ...shared.config.old_options import OldOptions, nest_old_options
from .model import ModelConfig
from .run import TrainRecipe

_OLD_MODEL_OPTIONS: OldOptions = {
    "learned_positions": "",  # 0.1.0
    "painter": "renderer",  # 0.2.730
}
OLD_RECIPE_OPTIONS: OldOptions = {
    **nest_old_options("model", _OLD_MODEL_OPTIONS),
    # 0.1.0
    "foreign": "unlabeled",
    "parallel.recompute": "parallel.activation_checkpointing",
    "parallel.sequence": "parallel.sequence_parallel",
    # the same threshold in today's unit
    "phases.*.stage.decoding.cameras.huber_delta=0.1": "phases.*.stage.decoding.cameras.huber_delta=1.0",
    # 0.2.730
    "phases.*.stage.kind=painter": "phases.*.stage.kind=renderer",
    "phases.*.stage.ways_weight": "phases.*.stage.track_weight",
    "phases.*.stage.outline_weight": "phases.*.stage.mask_weight",
}


def load_train_recipe(
    stored: TrainRecipe | PathLike[str] | dict[str, Any], overrides: Sequence[str] = (), *, advise: bool = False
) -> TrainRecipe:
    """Loads a training recipe, and applies `--set`. With `advise`, a warning names the recipe's outdated options."""
    return load(TrainRecipe, stored, overrides, old_options=OLD_RECIPE_OPTIONS, advise=advise)


def load_model_config(file: PathLike[str]) -> ModelConfig:
    """Loads the options in a model's model.yaml."""
    return load(ModelConfig, file, old_options=_OLD_MODEL_OPTIONS)

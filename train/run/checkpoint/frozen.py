"""Keeps frozen weights out of checkpoints, and makes sure that the base model still has them.

With LoRA, nearly all weights of the transformer never change. A checkpoint has only their checksums, and whoever loads
it reads those weights from the base model again.
"""

import zlib

import torch
from torch import Tensor, nn

from ....shared.errors import InputError
from ....shared.files.paths import AnyPath
from ....shared.process import terminal
from ...models.world_model import Models
from ...step import networks
from . import checkpoints
from .record import TrainingHistory

_PARTS = {"dit": "transformer", "dpt": "decoder"}
"""The networks of which a run can train only a part, with their names in `Models.new_parts`."""
_NUM_SIGNS = 64
"""A tensor of random weights is recognized by the signs of this many values."""


def identify(models: Models, history: TrainingHistory, checkpoint: AnyPath | None) -> dict[str, str]:
    """Returns the checksums of the weights that a run can leave out of its checkpoints and its EMA, by name.

    `models` must come straight from the base model, and `checkpoint` is the one from which the run resumes. Raises
    InputError if the base no longer has the weights that this checkpoint needs.
    """
    weights = networks.find_frozen_weights(history.recipe.phases, models)
    if checkpoint is not None:
        check_base(models, history, checkpoint)
        # A weight that differs from the base exists only in the checkpoint, so it must be saved again. The run may have
        # trained it with other options, or an earlier release may have read it from a base that has since changed.
        for name in checkpoints.list_different_weights(checkpoint, weights):
            del weights[name]

    verified = history.frozen_weights
    return {name: verified.get(name) or _compute_checksum(name, weight, models) for name, weight in weights.items()}


def check_base(models: Models, history: TrainingHistory, checkpoint: AnyPath) -> None:
    """Raises InputError unless `models`, as built from the base, have the weights that a checkpoint omits."""
    weights = nn.ModuleDict({name: getattr(models, name) for name in _PARTS}).state_dict()
    changed = [
        name
        for name, checksum in history.frozen_weights.items()
        if name not in weights or checksum not in ("", _compute_checksum(name, weights[name], models))
    ]
    if not changed:
        return

    base = history.recipe.model.base
    location = (models.built_from or models.config).base
    if _is_random(changed[0], models):
        remedy = "They are drawn at random, so install the versions of worldreel and torch that started the run."
    elif history.pins.get(base, "").startswith("@"):
        remedy = f"Delete {location} from the Hugging Face cache, so that it is downloaded again."
    else:
        remedy = f"Restore the original model in {location}."
    raise InputError(
        f"{checkpoint}: this checkpoint needs the frozen weights of the base model {base}, but they have changed in "
        f"{terminal.number(len(changed), 'tensor')}, such as {changed[0]}. {remedy}"
    )


def _compute_checksum(name: str, weight: Tensor, models: Models) -> str:
    """Returns the checksum of one of the model's weights, whose `name` begins with that of its network.

    Random weights are rounded differently on other processors. Their checksum therefore covers only some signs, which
    is enough to notice other random numbers.
    """
    values = weight.detach().flatten().cpu()
    if _is_random(name, models):
        values = values[:_NUM_SIGNS] > 0
    return f"{zlib.crc32(values.contiguous().view(torch.uint8).numpy().data):08x}"


def _is_random(name: str, models: Models) -> bool:
    return _PARTS.get(name.partition(".")[0]) in models.new_parts

"""Writes the trained model as RUN/model, and those of checkpoints as RUN/model-STEP, in the folder layout of diffusers."""

import json
import shutil
from collections.abc import Mapping
from pathlib import Path

from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict

from shared import config
from train.checkpoint import checkpoints
from train.config import TrainRecipe
from train.models import parts
from train.models.parts import Models
from train.step import parallel, stages
from train.step.parallel import World

MARKER = "training.json"


def is_finished(run: Path, num_steps: int) -> bool:
    """Whether the run has exported its model after `num_steps` or more."""
    path = run / "model" / MARKER
    return path.exists() and json.loads(path.read_text())["step"] >= num_steps


def folder(run: Path, step: int | None = None) -> Path:
    """The folder of the run's model: the finished one, or that of a checkpoint, which is written when it is first asked for.

    Without a step it is the newest checkpoint, if the run is not finished.
    """
    finished = run / "model"
    if step is None and finished.exists():
        return finished
    checkpoint = checkpoints.find(run / "checkpoints", step)
    path = run / f"model-{int(checkpoint.name)}"
    if not path.exists():
        recipe = config.load(TrainRecipe, run / "recipe.yaml")
        fps = json.loads((checkpoint / checkpoints.STATE).read_text()).get("fps")  # earlier releases stored none
        models = parts.build(recipe.model.changed(fps=fps))
        trained = {name: getattr(models, name) for name in stages.networks(recipe.phases, models)}
        averages = copy_weights(trained) if recipe.adam.ema_decay is not None else {}
        checkpoints.Checkpoints.restore(checkpoint, trained, None, averages)
        for name, parameter in nn.ModuleDict(trained).named_parameters():
            if name in averages:
                parameter.data.copy_(averages[name])
        _write(models, path, int(checkpoint.name), averaged=bool(averages))
    return path


def copy_weights(modules: Mapping[str, nn.Module]) -> dict[str, Tensor]:
    """A copy of every weight by its name, with which a running mean begins."""
    named = nn.ModuleDict(dict(modules)).named_parameters()
    return {name: parameter.detach().clone() for name, parameter in named}


def save(
    models: Models, learned: Mapping[str, nn.Module], ema: Mapping[str, Tensor], run: Path, step: int, world: World
) -> Path:
    """Writes the whole model or nothing, with averaged weights if there are any. Every rank must call it.

    The first rank gathers sharded weights in its CPU memory, one module after the other, never on a device.
    """
    path = run / "model"
    exported = parts.build(models.config) if world.is_first else None
    for name, module in learned.items():
        weights = get_model_state_dict(module, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
        for key, average in ema.items():
            part, _, inner = key.partition(".")
            if part == name:
                weights[inner] = parallel.whole(average).cpu()
        if exported is not None:
            getattr(exported, name).load_state_dict(weights)
    if exported is not None:
        _write(exported, path, step, averaged=bool(ema))
    world.wait()
    return path


def _write(models: Models, path: Path, step: int, *, averaged: bool) -> None:
    """Writes the whole model or nothing."""
    partial = path.with_name(f"{path.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)
    models.save(partial)
    (partial / MARKER).write_text(json.dumps({"step": step, "averaged": averaged}))
    shutil.rmtree(path, ignore_errors=True)
    partial.rename(path)

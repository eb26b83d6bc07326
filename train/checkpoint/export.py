"""Writes the trained model as RUN/model, and those of checkpoints as RUN/model-STEP, in the folder layout of diffusers."""

import json
import os
import re
import shutil
from collections.abc import Mapping
from dataclasses import replace
from itertools import count
from pathlib import Path

from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict

from ...shared.errors import InputError
from ..models import parts
from ..models.parts import Models
from ..step import parallel, stages
from ..step.parallel import World
from . import checkpoints, pins, record
from .record import TRAINING, Record


def folder(run: Path, step: int | None = None) -> Path:
    """The folder of the run's model: the finished one, or that of a checkpoint, which is written when it is first asked for.

    Without a step it is the newest checkpoint, if the run is not finished. Raises InputError if that one has diverged.
    """
    finished = run / "model"
    if step is None and finished.exists():
        return finished
    checkpoints.upgrade_all(run / "checkpoints")
    checkpoint = checkpoints.find(run / "checkpoints", step)
    path = run / f"model-{int(checkpoint.name)}"
    checksum = checkpoints.checksum(checkpoint)
    done = record.of_checkpoint(checkpoint)
    if step is None and done.health.num_diverged:
        advice = "".join(
            f", such as the last healthy one: --step {n}" for n in checkpoints.kept(checkpoint.parent)[-1:]
        )
        raise InputError(f"{run}: had diverged at its newest checkpoint, that of step {done.step}; name a step{advice}")
    if not (path / TRAINING).exists() or json.loads((path / TRAINING).read_text()).get("checkpoint") != checksum:
        recipe = done.recipe
        if known := pins.read(run) | done.pins:
            done.pins = pins.secure(recipe.model, run, known)
        models = build(run, done)
        trained = {name: getattr(models, name) for name in stages.networks(recipe.phases, models)}
        # passing the weights as the averages loads the averaged values into them
        averages = dict(nn.ModuleDict(trained).named_parameters()) if recipe.adam.ema_decay is not None else {}
        checkpoints.Checkpoints.restore(checkpoint, trained, None, averages)
        _write(models, path, done, checkpoint=checksum)
    return path


def build(run: Path, done: Record) -> Models:
    """Builds the model with which the run started, from the base that it pinned."""
    models = parts.build(pins.locate(done.recipe, run, done.pins).model.changed(fps=done.fps))
    return replace(models, config=done.recipe.model.changed(fps=done.fps))


def abandon_after(run: Path, step: int) -> None:
    """Deletes the models of later steps."""
    for marker in [*run.glob(f"model/{TRAINING}"), *run.glob(f"model-*/{TRAINING}")]:
        is_ours = re.fullmatch(r"model(-\d+)?", marker.parent.name)  # people keep copies under other names
        if is_ours and json.loads(marker.read_text())["step"] > step:
            _delete(_set_aside(marker.parent))


def save(learned: Mapping[str, nn.Module], ema: Mapping[str, Tensor], run: Path, done: Record, world: World) -> Path:
    """Writes the whole model or nothing, with averaged weights if there are any. Every rank must call it.

    The first rank gathers sharded weights in its CPU memory, one module after the other, never on a device.
    """
    path = run / "model"
    exported = build(run, done) if world.is_first else None
    for name, module in learned.items():
        weights = get_model_state_dict(module, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
        for key, average in ema.items():
            part, _, inner = key.partition(".")
            if part == name:
                weights[inner] = parallel.whole(average).cpu()
        if exported is not None:
            getattr(exported, name).load_state_dict(weights)
    if exported is not None:
        _write(exported, path, done)
    world.wait()
    return path


def _write(models: Models, path: Path, done: Record, checkpoint: str = "") -> None:
    """Writes the whole model or nothing. `checkpoint` is the checksum of the checkpoint that it comes from."""
    if path.exists() and not (path / TRAINING).exists():
        raise InputError(f"{path}: is not a model that worldreel wrote, and would be replaced; move it away")
    partial = path.with_name(f"{path.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)
    models.save(partial)
    about = {"averaged": done.recipe.adam.ema_decay is not None, "checkpoint": checkpoint}
    about["entries"] = sorted([TRAINING, *(entry.name for entry in partial.iterdir())])
    (partial / TRAINING).write_text(json.dumps(done.model_dump(mode="json", exclude={"health"}) | about, indent=1))
    old = _set_aside(path)
    partial.rename(path)
    _delete(old)


def _set_aside(path: Path) -> Path:
    """Renames a model that is to be deleted, so that a half-deleted one is never taken for whole."""
    old = path.with_name(f"{path.name}.abandoned")
    _delete(old)
    return path.rename(old) if path.exists() else old


def _delete(old: Path) -> None:
    """Deletes a model that was set aside. What the user has added to its folder moves to RUN/from-model-STEP."""
    about = json.loads((old / TRAINING).read_text()) if (old / TRAINING).exists() else {}
    for name in {entry.name for entry in old.iterdir()} - set(about["entries"]) if "entries" in about else ():
        folders = (old.with_name(f"from-model-{about['step']}{'+' * number}") for number in count())
        os.renames(old / name, next(folder for folder in folders if not (folder / name).exists()) / name)
    shutil.rmtree(old, ignore_errors=True)

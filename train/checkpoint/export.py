"""Writes the trained model as RUN/model, and those of checkpoints as RUN/model-STEP, in the folder layout of diffusers.

In a bucket, RUN/model is a result of the folder's record, and the models of checkpoints stay on the machine that asks for them.
"""

import functools
import json
import os
import re
import shutil
from collections.abc import Mapping
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, BinaryIO

from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict

from ...shared import files, output
from ...shared.errors import InputError
from ...shared.files import local_copy
from ...shared.files.paths import AnyPath, BucketPath
from ...shared.output import Output, kinds
from ..bases import snapshot
from ..models import parts
from ..models.parts import Models
from ..step import parallel, stages
from ..step.parallel import World
from . import checkpoints, pins, record
from .record import TRAINING, Record


def folder(run: AnyPath, step: int | None = None) -> Path:
    """The local folder of the run's model: the finished one, or that of a checkpoint, which is written when it is first asked for.

    Without a step it is the newest checkpoint, if the run is not finished. Raises InputError if that one has diverged.
    """
    finished = run / "model"
    if step is None and isinstance(finished, Path) and finished.exists():
        return finished
    if step is None and (finished / TRAINING).exists():
        return snapshot.fetch(str(finished), ["*"])
    with local_copy.alone(run):
        return _of_checkpoint(run, step)


def _of_checkpoint(run: AnyPath, step: int | None) -> Path:
    checkpoints.upgrade_all(run / "checkpoints")
    checkpoint = checkpoints.find(run / "checkpoints", step)
    path = local_copy.place(run) / f"model-{int(checkpoint.name)}"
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


def build(run: AnyPath, done: Record) -> Models:
    """Builds the model with which the run started, from the base that it pinned."""
    models = parts.build(pins.locate(done.recipe, run, done.pins).model.changed(fps=done.fps))
    return replace(models, config=done.recipe.model.changed(fps=done.fps))


def abandon_after(run: AnyPath, step: int, target: Output | None = None) -> None:
    """Deletes the models of later steps. `target` is the locked RUN, which only a bucket needs."""
    if isinstance(run, BucketPath):
        assert target is not None
        done = record.of_model(run / "model")
        if done is None or done.step > step:
            files.remove(run / "model" / TRAINING)  # first, so that a half-deleted model is never taken for whole
            target.commit({"model": None})
        return
    for marker in [*run.glob(f"model/{TRAINING}"), *run.glob(f"model-*/{TRAINING}")]:
        is_ours = re.fullmatch(r"model(-\d+)?", marker.parent.name)  # people keep copies under other names
        if is_ours and json.loads(marker.read_text())["step"] > step:
            _delete(_set_aside(marker.parent))


def settle(run: AnyPath) -> None:
    """Completes or undoes the upload of a model whose trainer was killed."""
    if not output.is_settled(run):
        with output.write(run, kinds.TRAINING):
            pass


def save(
    learned: Mapping[str, nn.Module],
    ema: Mapping[str, Tensor],
    run: AnyPath,
    done: Record,
    world: World,
    target: Output | None,
) -> AnyPath:
    """Writes the whole model or nothing, with averaged weights if there are any. Every rank must call it.

    The first rank gathers sharded weights in its CPU memory, one module after the other, never on a device. It alone has
    `target`, the locked RUN.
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
    with world.together():
        if exported is not None and target is not None:
            if isinstance(path, Path):
                _write(exported, path, done)
            else:
                _upload(exported, local_copy.place(run) / "model.partial", done, target)
    return path


def _upload(models: Models, local: Path, done: Record, target: Output) -> None:
    """Commits the model to a bucket through a local folder. Files that the user has added there stay."""

    def copy(name: str, to: BinaryIO) -> None:
        with (local / name).open("rb") as file:
            shutil.copyfileobj(file, to)

    _fill(models, local, done)
    contents: dict[str, output.Content] = {f"model/{name}": functools.partial(copy, name) for name in _list(local)}
    contents[f"model/{TRAINING}"] = (local / TRAINING).read_bytes()  # bytes appear only after the commit
    target.put("model", str(done.step), contents)
    shutil.rmtree(local)


def _write(models: Models, path: Path, done: Record, checkpoint: str = "") -> None:
    """Writes the whole model or nothing. `checkpoint` is the checksum of the checkpoint that it comes from."""
    if path.exists() and not (path / TRAINING).exists():
        raise InputError(f"{path}: is not a model that worldreel wrote, and would be replaced; move it away")
    partial = path.with_name(f"{path.name}.partial")
    _fill(models, partial, done, checkpoint)
    old = _set_aside(path)
    partial.rename(path)
    _delete(old)


def _fill(models: Models, path: Path, done: Record, checkpoint: str = "") -> None:
    """Writes a model and its record into an emptied folder."""
    shutil.rmtree(path, ignore_errors=True)
    models.save(path)
    about = {"averaged": done.recipe.adam.ema_decay is not None, "checkpoint": checkpoint}
    about["files"] = sorted([TRAINING, *_list(path)])
    (path / TRAINING).write_text(json.dumps(done.model_dump(mode="json", exclude={"health"}) | about, indent=1))


def _list(model: Path) -> list[str]:
    """The names of all files and links below a folder."""
    found = (path for path in model.rglob("*") if path.is_symlink() or not path.is_dir())
    return sorted(path.relative_to(model).as_posix() for path in found)


def _set_aside(path: Path) -> Path:
    """Renames a model that is to be deleted, so that a half-deleted one is never taken for whole."""
    old = path.with_name(f"{path.name}.abandoned")
    _delete(old)
    return path.rename(old) if path.exists() else old


def _delete(old: Path) -> None:
    """Deletes a model that was set aside. What the user has added to its folder moves to RUN/from-model-STEP."""
    about = json.loads((old / TRAINING).read_text()) if (old / TRAINING).exists() else {}
    for name in _find_added(old, about):
        folders = (old.with_name(f"from-model-{about['step']}{'+' * number}") for number in count())
        os.renames(old / name, next(folder for folder in folders if not (folder / name).exists()) / name)
    shutil.rmtree(old, ignore_errors=True)


def _find_added(model: Path, about: dict[str, Any]) -> list[str]:
    """The files of a model that worldreel did not write. `about` is its record, which a half-deleted model lacks."""
    if not about:
        return []
    if "files" in about:
        return [name for name in _list(model) if name not in about["files"]]
    # Earlier releases listed at most the top level, but they wrote the record last.
    written_ns = (model / TRAINING).stat().st_mtime_ns
    entries = about.get("entries") or os.listdir(model)
    return [
        name
        for name in _list(model)
        if name.partition("/")[0] not in entries or (model / name).lstat().st_mtime_ns > written_ns
    ]

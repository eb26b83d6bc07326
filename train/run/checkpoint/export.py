"""Writes the trained model as run/model, and those of checkpoints as run/model-STEP, in the folder layout of diffusers.

In a bucket, run/model is a result of the folder's record, and the models of checkpoints stay on the machine that asks for them.
Before a model is replaced or deleted, the files that the user has added or edited move to run/from-model-STEP.
"""

import functools
import json
import logging
import os
import re
import shutil
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, BinaryIO

from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict

from ....shared import files, output
from ....shared.errors import InputError
from ....shared.files import local_copy
from ....shared.files.paths import AnyPath, BucketPath
from ....shared.output import Output, RecordEntry, aside, checksums, kinds
from ...bases import snapshot
from ...models import integrity, world_model
from ...models.world_model import Models
from ...step import parallel, stages
from ...step.parallel import World
from . import checkpoints, history, pins, record
from .record import TRAINING, TrainingHistory

log = logging.getLogger(__name__)


def folder(run: AnyPath, step: int | None = None) -> Path:
    """The local folder of the run's model: the finished one, or that of a checkpoint, which is written when it is first asked for.

    Without a step it is the newest checkpoint, if the run is not finished. Raises InputError if that one has diverged.
    `run` may also be the folder of a model.
    """
    if kinds.holds_model(str(run)):
        if step is not None:
            raise InputError(f"{run}: has no checkpoints; leave out --step, or name a training run")
        return snapshot.fetch(str(run), ["*"])
    finished = run / "model"
    if step is None and not record.is_abandoned(finished):
        if isinstance(finished, Path) and finished.exists():
            return finished
        if (finished / TRAINING).exists():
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
        raise InputError(
            f"{run}: had diverged at its newest checkpoint, that of step {done.step}. Choose an earlier step{advice}"
        )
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


def build(run: AnyPath, done: TrainingHistory) -> Models:
    """Builds the model with which the run started, from the base that it pinned."""
    models = world_model.build(pins.locate(done.recipe, run, done.pins).model.changed(fps=done.fps))
    return replace(models, config=done.recipe.model.changed(fps=done.fps))


def abandon_after(run: AnyPath, step: int, target: Output | None) -> None:
    """For going back: deletes the models of later steps. `target` is the locked run folder."""
    if target is not None:
        history.abandon_after(target, TRAINING, step, [run / "model"])
    if isinstance(run, Path):
        for model in list(run.glob("model*")):
            is_ours = re.fullmatch(r"model(-\d+)?", model.name)  # people keep copies under other names
            if is_ours and _read_about(model).get("step", 0) > step:
                _delete(_discard(model))
    elif target is not None and int(target.results.get("model", RecordEntry()).fingerprint or 0) > step:
        _rescue_in_bucket(run / "model", ())
        files.remove(run / "model" / TRAINING)  # first, so that a half-deleted model is never taken for whole
        target.commit({"model": None})


def set_aside_abandoned(run: AnyPath, target: Output | None) -> None:
    """Renames a run/model that the run has left behind, and that a mirror has kept or the user has put back."""
    model = run / "model"
    if not record.is_abandoned(model):
        return
    place = aside.free_name(model)
    if isinstance(model, Path):
        model.rename(place)
    else:
        assert target is not None
        names = [uri.removeprefix(f"{model}/") for uri in files.list_files(model)]
        for name in sorted(names, key=lambda name: name == TRAINING):  # after a kill, the next start moves the rest
            files.move(model / name, place / name)
        target.commit({"model": None})
    log.warning(f"{model}: comes from training steps that this run has discarded or replaced. It was moved to {place}.")


def settle(run: AnyPath) -> None:
    """Completes or undoes the upload of a model whose trainer was killed."""
    if not output.is_settled(run):
        with output.write(run, kinds.TRAINING):
            pass


def save(
    learned: Mapping[str, nn.Module],
    ema: Mapping[str, Tensor],
    run: AnyPath,
    done: TrainingHistory,
    world: World,
    target: Output | None,
) -> AnyPath:
    """Writes the whole model or nothing, with averaged weights if there are any. Every rank must call it.

    The first rank gathers sharded weights in its CPU memory, one module after the other, never on a device. It alone has
    `target`, the locked run folder.
    """
    path = run / "model"
    exported = world.on_first(lambda: build(run, done))  # this reads the whole base again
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
                _write(exported, path, done, target=target)
            else:
                _upload(exported, local_copy.place(run) / "model.partial", done, target)
    return path


def _upload(models: Models, local: Path, done: TrainingHistory, target: Output) -> None:
    """Commits the model to a bucket through a local folder. Files that the user has added there stay."""

    def copy(name: str, to: BinaryIO) -> None:
        with (local / name).open("rb") as file:
            shutil.copyfileobj(file, to)

    about = _fill(models, local, done)
    names = integrity.list_files(local)
    _rescue_in_bucket(BucketPath(target.uri("model")), names)
    history.enter(target, TRAINING, about)
    contents: dict[str, output.Content] = {f"model/{name}": functools.partial(copy, name) for name in names}
    contents[f"model/{TRAINING}"] = about  # bytes appear only after the commit
    target.put("model", str(done.step), contents)
    shutil.rmtree(local)


def _write(
    models: Models, path: Path, done: TrainingHistory, checkpoint: str = "", target: Output | None = None
) -> None:
    """Writes the whole model or nothing. It comes from a checkpoint with this checksum, or is the finished one of `target`."""
    if path.exists() and not (path / TRAINING).exists():
        raise InputError(f"{path}: is not a model that worldreel wrote, and would be replaced; move it away")
    partial = path.with_name(f"{path.name}.partial")
    about = _fill(models, partial, done, checkpoint)
    if target is not None:
        history.enter(target, TRAINING, about)
    old = _discard(path)
    partial.rename(path)
    _delete(old)


def _fill(models: Models, path: Path, done: TrainingHistory, checkpoint: str = "") -> bytes:
    """Writes a model and its record into an emptied folder, and returns the record."""
    shutil.rmtree(path, ignore_errors=True)
    models.save(path)
    about: dict[str, Any] = {"averaged": done.recipe.adam.ema_decay is not None, "checkpoint": checkpoint}
    about |= integrity.describe_files(path)
    content = json.dumps(done.model_dump(mode="json", exclude={"health"}) | about, indent=1).encode()
    (path / TRAINING).write_bytes(content)
    return content


def _read_about(model: AnyPath) -> dict[str, Any]:
    """The record of a model as it is stored. A half-deleted model has none."""
    return json.loads((model / TRAINING).read_text()) if (model / TRAINING).exists() else {}


def _discard(path: Path) -> Path:
    """Renames a model that is to be deleted, so that a half-deleted one is never taken for whole."""
    old = path.with_name(f"{path.name}.abandoned")
    _delete(old)
    return path.rename(old) if path.exists() else old


def _delete(old: Path) -> None:
    """Deletes a discarded model, except for the user's files."""
    about = _read_about(old)
    for name in _find_users_files(old, about) if about else ():
        os.renames(old / name, _rescue_place(old, about, name))
    shutil.rmtree(old, ignore_errors=True)


def _find_users_files(model: Path, about: dict[str, Any]) -> list[str]:
    """The files of a model that somebody has added or edited."""
    names = integrity.list_files(model)
    if "checksums" in about:
        return _find_changed(model, about, names)
    # The releases up to 0aa322a have no checksums, and the first ones no names, but they wrote the record last.
    written_ns = (model / TRAINING).stat().st_mtime_ns
    entries = about.get("entries") or os.listdir(model)

    def is_listed(name: str) -> bool:
        return name in about["files"] if "files" in about else name.partition("/")[0] in entries

    return [name for name in names if not is_listed(name) or (model / name).lstat().st_mtime_ns > written_ns]


def _find_changed(model: AnyPath, about: dict[str, Any], names: Iterable[str]) -> list[str]:
    """Those of these files that are not as worldreel wrote them. A link without a target is one of them."""

    def is_intact(name: str) -> bool:
        expected = about["checksums"].get(name)
        return bool(expected) and (model / name).exists() and checksums.of_file(str(model / name)) == expected

    return [name for name in names if name != TRAINING and not is_intact(name)]


def _rescue_in_bucket(model: BucketPath, new_names: Collection[str]) -> None:
    """Copies the user's files that would be lost with a model, or replaced by a new one. Other added files stay where they are."""
    about = _read_about(model)
    if "checksums" not in about:
        return
    endangered = [name for name in sorted({*about["files"], *new_names}) if (model / name).exists()]
    for name in _find_changed(model, about, endangered):
        with files.open_input(model / name) as file:
            files.write_whole(_rescue_place(model, about, name), functools.partial(shutil.copyfileobj, file))


def _rescue_place(model: AnyPath, about: dict[str, Any], name: str) -> AnyPath:
    places = (model.parent / f"from-model-{about['step']}{'+' * number}" / name for number in count())
    return next(place for place in places if not place.exists())

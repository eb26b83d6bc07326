"""Writes the trained model as run/model, and those of checkpoints as run/model-STEP, in the folder layout of diffusers.

In a bucket, run/model is committed through `shared.output`, and the models of checkpoints stay on the machine that asks
for them. Before a model is replaced or deleted, the user's added or edited files move to run/from-model-STEP.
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
from ... import stages
from ...bases import snapshot
from ...config.upgrade import load_model_config
from ...encoding.text_encoders import CachedText
from ...models.world_model import Models
from ...saved import integrity, loading, saving
from ...step import parallel
from ...step.parallel import World
from .. import upgrade
from . import checkpoints, frozen, history, pins, record
from .record import TRAINING, TrainingHistory

log = logging.getLogger(__name__)


def folder(run_folder: AnyPath, step: int | None = None) -> Path:
    """Returns a local folder with the run's trained model, and exports it from a checkpoint if necessary.

    Without a `step`, that is the final model, or the newest checkpoint of an unfinished run. Raises InputError if the
    run had diverged at that newest checkpoint. `run_folder` may also be the folder of a model.
    """
    if kinds.holds_model(str(run_folder)):
        if step is not None:
            raise InputError(f"{run_folder}: has no checkpoints; leave out --step, or name a training run")
        return snapshot.fetch(str(run_folder), ["*"])

    finished = run_folder / "model"
    if step is None and not record.is_abandoned(finished):
        if isinstance(finished, Path) and finished.exists():
            return finished
        if (finished / TRAINING).exists():
            return snapshot.fetch(str(finished), ["*"])

    with local_copy.lock_copy(run_folder):
        return _export_checkpoint(run_folder, step)


def announce_step(run_folder: AnyPath, model: Path, chosen_step: int | None) -> None:
    """Logs the step of a model that `folder` returned, and warns if the run has a newer checkpoint.

    There is no warning if the user has chosen the step.
    """
    step = _read_metadata(model).get("step")
    if step is None:
        return
    log.info(f"Model: step {step} of {run_folder}.")

    if run_folder.name == "model":
        run_folder = run_folder.parent
    newest_step = max((int(path.name) for path in checkpoints.list_committed(run_folder / "checkpoints")), default=0)
    if chosen_step is None and newest_step > step:
        log.warning(
            f"The model is that of step {step}, but the run has a newer checkpoint. "
            f"To use it, pass {run_folder} with --step {newest_step}."
        )


def _export_checkpoint(run_folder: AnyPath, step: int | None) -> Path:
    """Exports the checkpoint of `step`, by default the newest, as the model folder `model-STEP`, and returns it.

    An existing export of the same checkpoint is reused. Without a `step`, it raises InputError if training had diverged
    at the newest checkpoint.
    """
    checkpoints.upgrade_all(run_folder / "checkpoints")
    checkpoint = _find_checkpoint(run_folder, step)
    path = _path_of_export(run_folder, int(checkpoint.name))
    checksum = checkpoints.checksum(checkpoint)
    training = record.of_checkpoint(checkpoint)

    if step is None and training.health.num_diverged:
        healthy_steps = checkpoints.list_kept_steps(checkpoint.parent)
        advice = f", such as the last healthy one: --step {healthy_steps[-1]}" if healthy_steps else ""
        raise InputError(
            f"{run_folder}: had diverged at its newest checkpoint, that of step {training.step}. "
            f"Choose an earlier step{advice}"
        )
    if _read_metadata(path).get("checkpoint") == checksum:
        return path

    _write(load_checkpoint(run_folder, checkpoint, training), path, training, checkpoint=checksum)
    log.info(
        f"Exported step {training.step} as a whole model to {path}. "
        "That folder is not pruned with the checkpoints, so delete it when you no longer need it."
    )
    return path


def _path_of_export(run_folder: AnyPath, step: int) -> Path:
    return local_copy.local_path_of(run_folder) / f"model-{step}"


def _find_checkpoint(run_folder: AnyPath, step: int | None) -> AnyPath:
    """Finds an intact checkpoint. If there is none of `step`, the error points to an earlier export of that step."""
    try:
        return checkpoints.find(run_folder / "checkpoints", step)
    except InputError as error:
        if step is None or not (_path_of_export(run_folder, step) / TRAINING).exists():
            raise
        raise InputError(
            f"{error} An earlier export of step {step} is still there. "
            f"To use it, pass {_path_of_export(run_folder, step)} without --step."
        ) from None


def load_checkpoint(run_folder: AnyPath, checkpoint: AnyPath, training: TrainingHistory) -> Models:
    """Builds a checkpoint's model, with the EMA weights if any. Raises InputError unless its base is unchanged."""
    models = _build_from_verified_base(run_folder, _without_deleted_text_cache(run_folder, training))
    frozen.check_base(models, training, checkpoint)

    # Passing the parameters as the EMA tensors loads the averaged values into them.
    recipe = training.recipe
    trained = {name: getattr(models, name) for name in stages.networks(recipe.phases, models)}
    averages = dict(nn.ModuleDict(trained).named_parameters()) if recipe.adam.ema_decay is not None else {}
    checkpoints.Checkpoints.restore(checkpoint, trained, None, averages)
    return models


def _without_deleted_text_cache(run_folder: AnyPath, training: TrainingHistory) -> TrainingHistory:
    """Returns the history with the finished model's text encoder in place of a text cache that no longer exists."""
    model = training.recipe.model
    finished_options = run_folder / "model" / "model.yaml"
    if model.text.kind != "cached" or CachedText.exists(Path(model.text.folder)) or not finished_options.exists():
        return training

    recipe = training.recipe.changed(model=model.changed(text=load_model_config(finished_options).text))
    return training.model_copy(update={"recipe": recipe})


def _build_from_verified_base(run_folder: AnyPath, training: TrainingHistory) -> Models:
    """Does what `build` does, after checking that the run's copy of its base is intact, or restoring that copy."""
    saved_pins = pins.read(run_folder) | training.pins
    if saved_pins:
        training.pins = pins.pin_versions(training.recipe.model, run_folder, saved_pins)
    return build(run_folder, training)


def build(run_folder: AnyPath, training: TrainingHistory) -> Models:
    """Builds the model with which the run started, from the base that it pinned."""
    config = pins.locate(training.recipe, run_folder, training.pins).model.changed(fps=training.fps)
    models = loading.build(config)
    return replace(models, config=training.recipe.model.changed(fps=training.fps))


def abandon_after(run_folder: AnyPath, step: int, target: Output | None) -> None:
    """Deletes the exported models that are newer than `step`, when training is rolled back to that step.

    Files that the user has added or edited are preserved. `target` is the locked run folder.
    """
    # Mark the final model as discarded, so that it is recognized if a backup restores it.
    if target is not None:
        history.abandon_after(target, TRAINING, step, [run_folder / "model"])

    if isinstance(run_folder, Path):
        for model in list(run_folder.glob("model*")):
            is_export = re.fullmatch(r"model(-\d+)?", model.name)  # people keep copies under other names
            if is_export and _read_metadata(model).get("step", 0) > step:
                _delete(_discard(model))
    elif target is not None and int(target.results.get("model", RecordEntry()).fingerprint or 0) > step:
        _back_up_user_files_in_bucket(run_folder / "model", ())
        files.remove(run_folder / "model" / TRAINING)  # first, so that a half-deleted model is never used
        target.commit({"model": None})


def set_aside_abandoned(run_folder: AnyPath, target: Output | None) -> None:
    """Renames a stale `model` folder, so that it is not mistaken for the result of the training run.

    A model is stale if its training steps were discarded, as in a rollback to an earlier checkpoint. It can then still
    reappear from a backup or a mirror. `target` is the locked run folder.
    """
    model = run_folder / "model"
    if not record.is_abandoned(model):
        return

    new_path = aside.free_name(model)
    if isinstance(model, Path):
        model.rename(new_path)
    else:
        assert target is not None
        names = [uri.removeprefix(f"{model}/") for uri in files.list_files(model)]
        for name in sorted(names, key=lambda name: name == TRAINING):  # after a kill, the next start moves the rest
            files.move(model / name, new_path / name)
        target.commit({"model": None})
    log.warning(
        f"{model}: comes from training steps that this run has discarded or replaced. It was moved to {new_path}."
    )


def recover_interrupted_upload(run_folder: AnyPath) -> None:
    """Completes or undoes the upload of a model whose trainer was killed."""
    if not output.is_settled(run_folder):
        with output.write(run_folder, kinds.TRAINING):
            pass


def save(
    trained: Mapping[str, nn.Module],
    ema: Mapping[str, Tensor],
    run_folder: AnyPath,
    training: TrainingHistory,
    world: World,
    target: Output | None,
) -> AnyPath:
    """Exports the final model, with the EMA weights if there are any, and returns its folder.

    Every rank must call it. The first rank gathers the sharded weights in its CPU memory, one network at a time. It
    alone has `target`, the locked run folder.
    """
    exported = world.on_first(lambda: _build_from_verified_base(run_folder, training))  # this reads the base again
    for name, module in trained.items():
        weights = get_model_state_dict(module, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
        for key, average in ema.items():
            network_name, _, parameter_name = key.partition(".")
            if network_name == name:
                weights[parameter_name] = parallel.gather_full_tensor(average).cpu()
        if exported is not None:
            getattr(exported, name).load_state_dict(weights)
        del weights  # this copy would stay in memory beside the next network's, and while the model is saved

    with world.together():
        if exported is not None and target is not None:
            replace_final_model(exported, run_folder, training, target)
    return run_folder / "model"


def replace_final_model(models: Models, run_folder: AnyPath, training: TrainingHistory, target: Output) -> None:
    """Saves `models` as run/model, in place of any earlier model. `target` is the locked run folder."""
    if isinstance(run_folder, Path):
        _write(models, run_folder / "model", training, target=target)
    else:
        _upload(models, local_copy.local_path_of(run_folder) / "model.partial", training, target)


def _upload(models: Models, local: Path, training: TrainingHistory, target: Output) -> None:
    """Saves the model in the temporary folder `local`, and uploads it to the run's bucket. User files are preserved."""

    def copy(name: str, to: BinaryIO) -> None:
        with (local / name).open("rb") as file:
            shutil.copyfileobj(file, to)

    metadata = _save_with_metadata(models, local, training)
    names = integrity.list_files(local)
    _back_up_user_files_in_bucket(BucketPath(target.uri("model")), names)

    history.register(target, TRAINING, metadata)
    contents: dict[str, output.Content] = {f"model/{name}": functools.partial(copy, name) for name in names}
    contents[f"model/{TRAINING}"] = metadata  # bytes appear only after the commit
    target.put("model", str(training.step), contents)
    shutil.rmtree(local)


def _write(
    models: Models, path: Path, training: TrainingHistory, checkpoint: str = "", target: Output | None = None
) -> None:
    """Saves the model to a local folder, replacing an earlier export.

    The model is written beside `path` and then renamed, so `path` never holds a partial model. The earlier export is
    moved away first, so `path` is missing between the two renames.

    Pass `checkpoint`, the checksum of the source, when exporting a checkpoint. For the final model, pass `target`, the
    locked run folder in which it is registered.
    """
    if path.exists() and not (path / TRAINING).exists():
        raise InputError(f"{path}: is not a model that worldreel wrote, and would be replaced; move it away")

    partial = path.with_name(f"{path.name}.partial")
    metadata = _save_with_metadata(models, partial, training, checkpoint)
    if target is not None:
        history.register(target, TRAINING, metadata)

    old = _discard(path)
    partial.rename(path)
    _delete(old)


def _save_with_metadata(models: Models, path: Path, training: TrainingHistory, checkpoint: str = "") -> bytes:
    """Empties a folder, saves the model and its training.json there, and returns the bytes of that JSON file."""
    shutil.rmtree(path, ignore_errors=True)
    saving.save(models, path)

    metadata: dict[str, Any] = {"averaged": training.recipe.adam.ema_decay is not None, "checkpoint": checkpoint}
    metadata["new_parts"] = models.new_parts  # `train.generate.trained` reads it
    metadata |= integrity.describe_files(path)
    facts = training.model_dump(mode="json", exclude={"health", "frozen_weights"})
    content = json.dumps(facts | metadata, indent=1).encode()
    (path / TRAINING).write_bytes(content)
    return content


def _read_metadata(model: AnyPath) -> dict[str, Any]:
    """Reads a model's training.json, or returns {} if it is missing, as in a half-deleted model."""
    return json.loads((model / TRAINING).read_text()) if (model / TRAINING).exists() else {}


def _discard(path: Path) -> Path:
    """Renames a model before its deletion, so that a half-deleted one is never used. Returns the new path."""
    old = path.with_name(f"{path.name}.abandoned")
    _delete(old)
    return path.rename(old) if path.exists() else old


def _delete(old: Path) -> None:
    """Deletes a model folder, after moving the files that the user added or edited to `from-model-STEP`."""
    metadata = _read_metadata(old)
    if metadata:
        find_users_files = _find_changed if "checksums" in metadata else upgrade.find_users_files
        for name in find_users_files(old, metadata, integrity.list_files(old)):
            os.renames(old / name, _find_backup_path(old, metadata, name))
    shutil.rmtree(old, ignore_errors=True)


def _find_changed(model: AnyPath, metadata: dict[str, Any], names: Iterable[str]) -> list[str]:
    """Returns those of the named model files that have no saved checksum or fail it, including broken links."""

    def is_intact(name: str) -> bool:
        expected = metadata["checksums"].get(name)
        return bool(expected) and (model / name).exists() and checksums.of_file(str(model / name)) == expected

    return [name for name in names if name != TRAINING and not is_intact(name)]


def _back_up_user_files_in_bucket(model: BucketPath, new_names: Collection[str]) -> None:
    """Backs up the files that the user edited or added, before a model in a bucket is deleted or replaced.

    `new_names` are the files of the new model. Added files with other names are safe, and stay where they are.
    """
    metadata = _read_metadata(model)
    if "checksums" not in metadata:
        return

    endangered = [name for name in sorted({*metadata["files"], *new_names}) if (model / name).exists()]
    for name in _find_changed(model, metadata, endangered):
        with files.open_input(model / name) as file:
            files.write_whole(_find_backup_path(model, metadata, name), functools.partial(shutil.copyfileobj, file))


def _find_backup_path(model: AnyPath, metadata: dict[str, Any], name: str) -> AnyPath:
    candidates = (model.parent / f"from-model-{metadata['step']}{'+' * number}" / name for number in count())
    return next(path for path in candidates if not path.exists())

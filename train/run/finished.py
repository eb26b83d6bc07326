"""Answers a `train` command on a finished run. If the command changes options of the model, it exports it again."""

from collections.abc import Sequence

from ...shared import config, files, output
from ...shared.errors import InputError
from ...shared.output import kinds
from ..models.world_model import Models
from . import saved_options
from .checkpoint import checkpoints, export, pins, record
from .checkpoint.record import TrainingHistory
from .request import Request

_OUTPUT_OPTIONS = (
    "validation.prompts",
    "logging.sample_every",
    "logging.validate_every",
    "logging.tensorboard",
    "logging.wandb",
)
"""The options that ask for a result besides the model. Others, such as `reading.workers`, only say how to train."""


def update_model(request: Request, data_fps: float, working: Sequence[str]) -> str:
    """Gives the model of a finished run the requested options, such as its guidance. Returns a message for the user.

    One process calls it, and needs no GPU. `data_fps` is the frame rate of the training samples, and `working` names
    the entries of the run folder that training may replace. Raises InputError if the model cannot be exported again.
    """
    _check_no_new_outputs(request)
    run_folder = request.run
    repeated = "" if request.back_to is None else f" {request.describe_repetition()}"
    finished = f"The run in {run_folder} is finished, so there is nothing to train."
    history = record.read_model(run_folder / "model")
    changes = request.describe_model_changes(history)
    if not changes:
        return f"{finished} Its model is in {run_folder}/model.{repeated}"

    with output.write(run_folder, kinds.TRAINING, working=working) as locked_folder:
        if record.read_model(run_folder / "model") != history or not request.is_done():
            raise InputError(f"{run_folder}: another command has just changed this run. Run the same command again.")

        recipe = request.resolve_recipe(history)
        if recipe.model.fps != history.recipe.model.fps:
            history.fps = recipe.model.fps or data_fps
        history.recipe = history.recipe.changed(model=recipe.model)
        try:
            models = _load_last_checkpoint(request, history)
        except InputError as error:
            raise InputError(
                f"{run_folder}: the new options ({changes}) were not applied, and the model is unchanged. "
                f"They need a new export of the last checkpoint, which has failed: {error}"
            ) from None

        # The recipe comes first, so that any later command completes an export that was interrupted.
        files.write_whole(run_folder / "recipe.yaml", config.save(recipe))
        export.replace_final_model(models, run_folder, history, locked_folder)
    return f"{finished} Its model was exported again to {run_folder}/model, because {changes}.{repeated}"


def _check_no_new_outputs(request: Request) -> None:
    """Raises InputError if the request asks for previews or logs, which only a further step could produce."""
    saved = saved_options.read_recipe(request.run)
    if saved is None:
        return

    changes = config.differences(saved.model_dump(mode="json"), request.recipe.model_dump(mode="json"))
    for option, (_, value) in changes.items():
        if option in _OUTPUT_OPTIONS and value:
            raise InputError(
                f"{request.run}: this run is finished, so no step remains to which {option}="
                f"{config.to_inline_yaml(value)} could apply. Leave it out, or append a phase to train further. "
                "To see what the model has learned, run `worldreel generate` on the run folder."
            )


def _load_last_checkpoint(request: Request, history: TrainingHistory) -> Models:
    """Builds the finished model again from its checkpoint and its base, with the options in `history`."""
    if pins.sources(history.recipe.model) and not history.pins:
        raise InputError(
            "an early release trained this run without recording the version of its base model, which may have "
            "changed. Pass your values to `worldreel generate` instead."
        )

    folder = request.run / "checkpoints"
    checkpoints.upgrade_all(folder)
    try:
        checkpoint = checkpoints.find(folder, history.step)
    except InputError as error:
        raise InputError(f"{error} Restore it, or pass your values to `worldreel generate` instead.") from None

    history.frozen_weights = record.of_checkpoint(checkpoint).frozen_weights
    return export.load_checkpoint(request.run, checkpoint, history)

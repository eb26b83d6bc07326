"""`worldreel train`."""

from typing import Annotated

import typer

from ...shared.process import heap, messages
from .common import SetTrain, UsageError, app


@app.command(example="train out run --recipe small --dry-run")
def train(
    outs_and_run: Annotated[
        list[str],
        typer.Argument(
            metavar="OUT... RUN",
            help="One or more curated dataset folders, followed by the run folder, which receives the checkpoints and "
            "the model. Each is a local path, or an s3:// or gs:// address.",
        ),
    ],
    recipe: Annotated[
        str | None,
        typer.Option(
            help="The set of training options: a .yaml file, or a built-in recipe. `tiny` is a quick test. `paper`, "
            "`wan-2.1` and `wan-2.2` fine-tune a published video model. `finetune` continues a model that worldreel "
            "trained. `decoder`, `small`, `medium` and `shipped` train small models from random weights. "
            "Default: the options of an existing run, or else `tiny`."
        ),
    ] = None,
    set_: SetTrain = [],  # noqa: B006
    address: Annotated[
        str | None,
        typer.Option(help="The address of a Ray cluster to train on. By default, only this machine is used."),
    ] = None,
    ranks: Annotated[
        int | None,
        typer.Option(
            min=1,
            help=(
                "The number of training processes, one per GPU. "
                "The default is 1, or with --address all GPUs of the cluster."
            ),
        ),
    ] = None,
    back_to: Annotated[
        int | None,
        typer.Option(
            min=0,
            help="Resume from the checkpoint of this step, and delete all later checkpoints, models and previews.",
        ),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option(help="Do not train. Show the data, and estimate memory, disk space and time.")
    ] = False,
) -> None:
    """Train the video generator and the geometry decoder on the clips that `curate` selected.

    Repeat the command to resume a run. To use several GPUs, add --ranks or --address, or start it with torchrun.
    In place of a dataset folder, `rooms:64` trains on 64 synthetic clips of rooms.
    """
    with heap.importing():
        from ...train.data import clips
        from .. import recipes
        from ..train import rooms

    *dataset_folders, run_folder = outs_and_run
    if not dataset_folders:
        raise UsageError("Missing argument 'run'.")
    config = recipes.recipe_of_run(run_folder, recipe, set_)
    recipe = recipe or "tiny"
    for dataset_folder in dataset_folders:
        if not (rooms.source_of(dataset_folder) or config.unlabeled):
            clips.find(dataset_folder)

    # These imports take seconds, so they come after a dataset without a selection has been rejected.
    with heap.importing():
        from ...train.run import finetuning, saved_options
        from ...train.run.request import Command
        from ..engine.cluster.ranks import count_default_ranks

    if recipe == recipes.FINETUNE and saved_options.find_recipe(run_folder) is None:
        num_ranks = ranks or (1 if dry_run else count_default_ranks(address))
        config = finetuning.fit_to_ranks(config, num_ranks)

    launch_options = [f"--{name}={value}" for name, value in (("ranks", ranks), ("address", address)) if value]
    command_line = Command.from_arguments(dataset_folders, run_folder, recipe, set_, back_to, launch_options)
    if messages.is_first_rank():
        messages.result(_describe_recipe(recipe, run_folder))
    if dry_run:
        from ..train.forecast import show_forecast

        show_forecast(dataset_folders, run_folder, config, ranks or 1, command_line)
    else:
        from ..train import run as training

        training.train(
            dataset_folders,
            run_folder,
            config,
            address=address,
            ranks=ranks,
            back_to=back_to,
            typed=command_line,
            is_last_work=True,
        )


def _describe_recipe(name_or_file: str, run_folder: str) -> str:
    """Returns the line that says where the options of a command come from."""
    from ...shared import config
    from ...train.run import saved_options

    if not config.is_file_name(name_or_file) and (saved := saved_options.find_recipe(run_folder)):
        return f"Recipe: {saved}"
    return f"Recipe: {name_or_file}" + (", a quick test that learns nothing useful" if name_or_file == "tiny" else "")

"""`worldreel train`."""

from typing import Annotated

import typer

from .common import SetTrain, UsageError, app


@app.command()
def train(
    outs_and_run: Annotated[
        list[str],
        typer.Argument(
            metavar="OUT... RUN",
            help="One or more annotated folders, and the folder of the training run: paths, s3:// or gs://.",
        ),
    ],
    recipe: Annotated[
        str,
        typer.Option(
            help="tiny, decoder, small, medium, paper, finetune, shipped (the shipped model's own), or a .yaml file."
        ),
    ] = "tiny",
    set_: SetTrain = [],  # noqa: B006
    address: Annotated[str | None, typer.Option(help="The Ray cluster to train on. Default: this machine.")] = None,
    ranks: Annotated[
        int | None, typer.Option(min=1, help="The number of processes, one per GPU. Default: all GPUs of the cluster.")
    ] = None,
    back_to: Annotated[
        int | None, typer.Option(min=0, help="Resume from the checkpoint of this step, and delete all that came after.")
    ] = None,
    dry_run: Annotated[bool, typer.Option(help="Only print the data, memory and time it would take.")] = False,
) -> None:
    """Train the video generator and the geometry decoder on the kept clips. Run it again to resume.

    For several GPUs use torchrun, --ranks or --address. OUT may be rooms:COUNT, to train on synthetic rooms.
    Several OUTs get their shares by --set 'mixture={NAME: SHARE, ...}'.
    """
    from ...train.data import clips
    from .. import recipes
    from ..train import rooms

    *outs, run = outs_and_run
    if not outs:
        raise UsageError("Missing argument 'run'.")
    config = recipes.recipe_of_run(run, recipe, set_)
    for out in outs:
        if not (rooms.source_of(out) or config.unlabeled):
            clips.find(out)
    # imported late: it takes seconds to load, and an OUT without a selection is refused at once
    from ...train.run.request import Command
    from ..train import run as training

    launch = [f"--{name}={value}" for name, value in (("ranks", ranks), ("address", address)) if value]
    typed = Command.typed(outs, run, recipe, set_, back_to, launch)
    if dry_run:
        print(training.plan(outs, run, config, ranks or 1, typed))
    else:
        training.train(outs, run, config, address=address, ranks=ranks, back_to=back_to, typed=typed, is_last_work=True)

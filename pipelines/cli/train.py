"""`worldreel train`, and the commands that run a model: `generate` and `demo`."""

from typing import Annotated, Literal

import typer

from pipelines.cli.common import RESULTS, SetTrain, UsageError, app


@app.command()
def train(
    outs_and_run: Annotated[
        list[str],
        typer.Argument(
            metavar="OUT... RUN",
            help="The folders of one or more annotated runs (paths, s3:// or gs://), and the folder of the training run.",
        ),
    ],
    recipe: Annotated[
        str, typer.Option(help="tiny, small, medium, paper, shipped (that of the model that ships), or a .yaml file.")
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
    from pipelines import recipes
    from train.data import clips

    *outs, run = outs_and_run
    if not outs:
        raise UsageError("Missing argument 'run'.")
    config = recipes.recipe_of_run(run, recipe, set_)
    for out in outs:
        if not (out.startswith("rooms:") or config.unlabeled):
            clips.find(out)
    # imported late: it takes seconds to load, and a run without a selection is refused at once
    from pipelines.train import run as training

    if dry_run:
        print(training.plan(outs, run, config, ranks or 1, back_to))
    else:
        training.train(outs, run, config, address=address, ranks=ranks, back_to=back_to)


@app.command(rich_help_panel=RESULTS)
def generate(
    run_and_out: Annotated[
        list[str],
        typer.Argument(
            metavar="[RUN] OUT",
            help="The folder of a training run, or USER/NAME on the hub (default: the small model that ships), and the folder to "
            "write.",
        ),
    ],
    image: Annotated[str, typer.Option(help="The image that the video starts with.")],
    prompt: Annotated[str, typer.Option(help="What happens in the video.")] = "",
    then: Annotated[
        list[str] | None, typer.Option(help="What happens next, in further frames (experimental). Can be repeated.")
    ] = None,
    step: Annotated[
        int | None,
        typer.Option(min=1, help="Use the checkpoint of this step. Default: the finished model, or the newest."),
    ] = None,
    seed: Annotated[int, typer.Option(help="The same seed gives the same video.")] = 0,
    steps: Annotated[
        int | None, typer.Option(min=1, help="The number of denoising steps. Default: the model's own.")
    ] = None,
    sampler: Annotated[
        Literal["ddim", "dpm"], typer.Option(help="ddim is deterministic; dpm adds noise at every step.")
    ] = "ddim",
    guidance: Annotated[
        float | None,
        typer.Option(min=1.0, help="The scale of classifier-free guidance; 1 turns it off. Default: the model's own."),
    ] = None,
    frames: Annotated[
        int | None,
        typer.Option(help="The number of frames, 4N + 1. More than the model was trained on is experimental."),
    ] = None,
    fps: Annotated[
        float | None,
        typer.Option(
            min=1.0, help="The frame rate to ask the model for and to write. Default: that of most training clips."
        ),
    ] = None,
    overlap: Annotated[
        int | None, typer.Option(help="The number of frames that consecutive windows of a long video share, 4N + 1.")
    ] = None,
    gate: Annotated[
        bool, typer.Option(help="Set scene flow to 0 outside the motion mask; a renderer always does.")
    ] = True,
    render: Annotated[
        bool,
        typer.Option(help="Warp the image through the generated geometry for a sharper video, if the model is set to."),
    ] = True,
) -> None:
    """Generate a video with depth, pointmaps, cameras, scene flow and motion masks from one image and a prompt."""
    from pipelines.export.publish import hub
    from shared.video import photo

    *run, out = run_and_out
    if len(run) > 1:
        raise typer.BadParameter(f"expected [RUN] OUT, found {len(run_and_out)} folders")
    first_frame = photo.read(image)
    model = str(hub.model_folder(run[0])) if run else None
    # imported late: they take seconds to load, and a bad image or folder is refused at once
    from pipelines.train.generate import generate
    from train.generate.sampling import Sampler

    options = Sampler(
        method=sampler, steps=steps, guidance=guidance, seed=seed, gate_scene_flow=gate, render=render, fps=fps
    )
    generate(model, out, first_frame, [prompt, *(then or ())], options, step=step, frames=frames, overlap=overlap)


@app.command(rich_help_panel=RESULTS)
def demo(folder: Annotated[str, typer.Argument(help="The folder to write.")] = "demo") -> None:
    """Annotate, curate, train and generate once, on three filmed clips that ship with packages. Needs no GPU."""
    from pipelines.demo.run import run_demo

    run_demo(folder)

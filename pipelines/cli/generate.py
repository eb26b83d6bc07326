"""The commands that run a model: `generate` and `demo`."""

from typing import Annotated, Literal

import typer

from ...shared.process import terminal
from .common import LOCAL, RESULTS, app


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
    image: Annotated[str | None, LOCAL, typer.Option(help="The image that the video starts with.")] = None,
    prompt: Annotated[str, typer.Option(help="What happens in the video.")] = "",
    camera: Annotated[
        str | None,
        typer.Option(
            metavar="PATH",
            help="The path that the camera follows: a RealEstate10K pose file, or an npz that `worldreel export` wrote.",
        ),
    ] = None,
    table: Annotated[
        str | None,
        typer.Option(
            "--list",
            help="Instead of one image: a table with the columns image, prompt and perhaps camera, or a curated OUT.",
        ),
    ] = None,
    test_set: Annotated[
        Literal["general", "complex"] | None,
        typer.Option(help="The test set of the OUT that --list names. Default: general."),
    ] = None,
    negative_prompt: Annotated[
        str | None, typer.Option(help="What guidance leads away from. Default: that of the base model.")
    ] = None,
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
        Literal["ddim", "dpm"] | None,
        typer.Option(help="ddim is deterministic; dpm adds noise at every step. Default: the base model's scheduler."),
    ] = None,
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
        bool | None,
        typer.Option(help="Set scene flow to 0 outside the motion mask. Default: the model's `gate_scene_flow`."),
    ] = None,
    match_objects: Annotated[
        bool, typer.Option(help="Move dynamic objects without predicted motion to the nearest object (a heuristic).")
    ] = False,
    render: Annotated[
        bool,
        typer.Option(help="Warp the image through the generated geometry for a sharper video, if the model is set to."),
    ] = True,
) -> None:
    """Generate a video with depth, pointmaps, cameras, scene flow and motion masks from an image and a prompt."""
    from ...shared.video import photo
    from ..export.publish import hub
    from ..train import test_sets

    *run, out = run_and_out
    if len(run) > 1:
        raise typer.BadParameter(f"expected [RUN] OUT, found {len(run_and_out)} folders")
    if table is not None and image is None and not prompt:
        items = test_sets.read(table, test_set)
    elif image is not None and table is None and test_set is None:
        first_frame = photo.read(image)
        items = [test_sets.Item(read_image=lambda: first_frame, prompt=prompt)]
    else:
        raise typer.BadParameter("expected either --image with its --prompt, or --list")
    conditions = {} if camera is None else {"camera": camera}
    model = str(hub.model_folder(run[0])) if run else None
    # imported late: they take seconds to load, and a bad image or folder is refused at once
    from ...train.generate.sampling import Sampler
    from ..export import viewer
    from ..train import generate as command

    options = Sampler(
        method=sampler,
        steps=steps,
        guidance=guidance,
        negative_prompt=negative_prompt,
        seed=seed,
        gate_scene_flow=gate,
        match_objects=match_objects,
        render=render,
        fps=fps,
    )
    if table is None and command.is_first_rank():
        viewer.check_page(f"{out}/look")
    ids = command.generate(
        model, out, items, options, step=step, then=then or (), frames=frames, overlap=overlap, conditions=conditions
    )
    if command.is_first_rank():
        place = f"{out}/videos" if table else viewer.show(next(command.read(out, ids)), f"{out}/look")
        print(terminal.plain(str(place)))


@app.command(rich_help_panel=RESULTS)
def demo(folder: Annotated[str, LOCAL, typer.Argument(help="The folder to write.")] = "demo") -> None:
    """Annotate, curate, train and generate once, on three filmed clips that ship with packages. Needs no GPU."""
    from ..demo.run import run_demo

    run_demo(folder)

"""The commands that run a model: `generate` and `demo`."""

from contextlib import nullcontext
from typing import Annotated, Literal

import typer

from ...shared.process import heap, messages, terminal
from .common import LOCAL, RESULTS, app


@app.command(rich_help_panel=RESULTS, example="generate run new --image room.png --prompt 'the camera pans right'")
def generate(
    run_and_out: Annotated[
        list[str],
        typer.Argument(
            metavar="[RUN] OUT",
            help="RUN is a run folder, a model folder, or USER/NAME on the Hugging Face Hub. "
            "Without RUN, the small included model is used. OUT is the folder that the videos are written to.",
        ),
    ],
    image: Annotated[
        str | None, LOCAL, typer.Option(metavar="FILE", help="The image that the video starts with.")
    ] = None,
    prompt: Annotated[str, typer.Option(help="A description of what happens in the video.")] = "",
    camera: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="The path that the camera follows: a RealEstate10K pose file, "
            "or an npz that `worldreel export` wrote.",
        ),
    ] = None,
    camera_scale: Annotated[
        float,
        typer.Option(
            metavar="FACTOR",
            help="Multiply the translations of the camera path by this factor. "
            "Rotations do not change. With 0, the camera only rotates.",
        ),
    ] = 1.0,
    table: Annotated[
        str | None,
        typer.Option(
            "--list",
            metavar="FILE",
            help="Generate one video for each row of this table, "
            "which has the columns image and prompt, and optionally name, "
            "camera and camera_scale. Pass a curated dataset folder instead to use its validation clips.",
        ),
    ] = None,
    test_set: Annotated[
        Literal["general", "complex"] | None,
        typer.Option(
            help="Which test set to generate if --list is a dataset folder: "
            "a random sample of its validation clips (general, the default), or those with the most motion (complex)."
        ),
    ] = None,
    negative_prompt: Annotated[
        str | None, typer.Option(help="What the video should not show. Default: the base model's negative prompt.")
    ] = None,
    then: Annotated[
        list[str] | None,
        typer.Option(
            help="Extend the video with further frames that follow this prompt (experimental). May be repeated."
        ),
    ] = None,
    step: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Use the checkpoint of this training step. "
            "Default: the finished model, or else the newest checkpoint.",
        ),
    ] = None,
    seed: Annotated[int, typer.Option(help="The random seed. The same seed gives the same video.")] = 0,
    steps: Annotated[
        int | None, typer.Option(min=1, help="The number of denoising steps. Default: the value stored with the model.")
    ] = None,
    sampler: Annotated[
        Literal["ddim", "dpm"] | None,
        typer.Option(
            help="The diffusion sampler: ddim (deterministic) or dpm (stochastic). Default: the base model's scheduler."
        ),
    ] = None,
    guidance: Annotated[
        float | None,
        typer.Option(
            min=1.0,
            help="The scale of classifier-free guidance; 1 turns it off. Default: the value stored with the model.",
        ),
    ] = None,
    frames: Annotated[
        int | None,
        typer.Option(
            help="The length of the video in frames: 5, 9, 13, and so on. "
            "Default: the length that the model was trained on. "
            "Longer videos are experimental."
        ),
    ] = None,
    fps: Annotated[
        float | None,
        typer.Option(
            min=1.0,
            help="The video's frame rate, which the model is told in the prompt. "
            "Default: the rate of most training clips.",
        ),
    ] = None,
    overlap: Annotated[
        int | None,
        typer.Option(
            help="A long video is generated in several windows. "
            "This is the number of frames that neighboring windows share: "
            "1, 5, 9, and so on. Default: up to 9."
        ),
    ] = None,
    gate: Annotated[
        bool | None,
        typer.Option(help="Set scene flow to 0 outside the motion mask. Default: the model's `gate_scene_flow`."),
    ] = None,
    match_objects: Annotated[
        bool,
        typer.Option(
            help="If the model predicts no motion for a moving object, "
            "estimate it from the nearest object in a later frame."
        ),
    ] = False,
    render: Annotated[
        bool,
        typer.Option(
            help="Sharpen the video by warping the input image into every frame. "
            "This affects only models with `model.warp` or `model.renderer`, such as the included model."
        ),
    ] = True,
    redo: Annotated[
        bool,
        typer.Option("--redo", help="Replace the videos of a list that another model or other options have made."),
    ] = False,
) -> None:
    """Generate a video with depth, pointmaps, cameras, scene flow and motion masks from an image and a prompt."""
    from ...shared.video import photo
    from ...train.generate import lists
    from ..common import hub
    from ..generate import test_sets

    *run, out = run_and_out
    if len(run) > 1:
        raise typer.BadParameter(
            f"expected [RUN] OUT, found {len(run_and_out)} folders. Give an optional run folder, "
            "then the output folder."
        )

    if table is not None and image is None and not prompt:
        items = test_sets.read(table, test_set)
    elif image is not None and table is None and test_set is None:
        first_frame = photo.read(image)
        items = [lists.GenerationInput(read_image=lambda: first_frame, prompt=prompt)]
    else:
        raise typer.BadParameter("expected either --image with its --prompt, or --list")
    conditions = {} if camera is None else {"camera": camera}
    model = str(hub.model_folder(run[0])) if run else None

    # These imports take seconds, so they come after a bad image or folder has been rejected.
    with heap.importing():
        from ...train.generate.sampling import Sampler
        from ..common import viewer
        from ..generate import run as command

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
    if table is None and messages.is_first_rank():
        viewer.check_page(f"{out}/look")

    is_quick = model is None and table is None
    with messages.warnings_last() if is_quick else nullcontext():
        clip_ids = command.generate(
            model,
            out,
            items,
            options,
            step=step,
            redo=redo,
            then=then or (),
            frames=frames,
            overlap=overlap,
            conditions=conditions,
            camera_scale=camera_scale,
        )

        if not messages.is_first_rank():
            return
        if table is None:
            clip = next(command.read(out, clip_ids))
            page = viewer.show(clip, f"{out}/look")
            messages.result_path(str(page), f"Generated {out}/videos/{clip_ids[0]}.mp4", f"3-D view: {page}")
            labels = " with its depth, cameras and motion" if clip.depth else ""
            messages.next_step(f"open the 3-D view in a browser to see the video{labels}")
        else:
            messages.result_path(
                f"{out}/videos", f"Generated {terminal.number(len(clip_ids), 'video')} in {out}/videos"
            )
            messages.next_step(f"{messages.command('look', out)} to view a clip in 3-D")


@app.command(rich_help_panel=RESULTS, example="demo")
def demo(folder: Annotated[str, LOCAL, typer.Argument(help="The folder for the demo's results.")] = "demo") -> None:
    """Try every step on a few short videos, and show the results on a web page. Needs no GPU."""
    from ..demo.run import run_demo

    run_demo(folder)

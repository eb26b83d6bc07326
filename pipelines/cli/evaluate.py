"""`worldreel evaluate`: the commands that measure labels, thresholds and models."""

from typing import Annotated

import typer

from ...shared.errors import InputError
from ...shared.process import heap, messages
from .common import (
    LOCAL,
    Address,
    CurateWith,
    Json,
    JudgeWith,
    Out,
    SetAnnotate,
    SetCurate,
    SetProtocol,
    SetTrain,
    evaluate_app,
)

Inception = Annotated[
    str | None, LOCAL, typer.Option(metavar="FILE", help="The Inception network as a TorchScript file, to measure FID.")
]
I3D = Annotated[
    str | None, LOCAL, typer.Option(metavar="FILE", help="The I3D network as a TorchScript file, to measure FVD.")
]
StaticSequences = Annotated[
    list[str], typer.Option(metavar="PATTERN", help="With --filmed: the names of sequences in which nothing moves.")
]
HeldOutSequences = Annotated[
    list[str],
    typer.Option(metavar="PATTERN", help="With --filmed: sequences to report in a separate row, and not to fit on."),
]


@evaluate_app.command(rich_help_panel="Check labels and thresholds")
def audit(
    source: Annotated[str, typer.Argument(help="A dataset folder, or a public dataset such as pointodyssey:FOLDER.")],
    report: Annotated[str, typer.Argument(help="The folder to write the findings and their HTML report to.")],
    sample: Annotated[
        int | None, typer.Option(min=1, help="Audit only a fixed random sample of this many clips.")
    ] = None,
    repair: Annotated[
        str | None, typer.Option(metavar="FOLDER", help="Also write the correct and the repaired clips to this folder.")
    ] = None,
    workers: Annotated[int | None, typer.Option(min=1, help="Number of processes. Default: one per core.")] = None,
    address: Address = None,
) -> None:
    """Find wrong labels and name the cause, by comparing them with optical flow measured in each clip's frames."""
    from ..evaluate.audit import run

    run.audit(source, report, sample=sample, repair=repair, workers=workers, address=address)


@evaluate_app.command(rich_help_panel="Check labels and thresholds")
def calibrate(
    clips: Annotated[str, typer.Argument(help="The dataset folder whose clips `curate` should judge.")],
    truth: Annotated[
        str | None, typer.Option(metavar="FOLDER", help="A dataset folder with the exact labels of the same videos.")
    ] = None,
    reviews: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="Your own reviews of the clips, saved from the report of `curate`."),
    ] = None,
    filmed: Annotated[
        str | None,
        LOCAL,
        typer.Option(
            metavar="FOLDER", help="Ground truth of real videos: DAVIS, TUM RGB-D, 7-Scenes, KITTI or your own."
        ),
    ] = None,
    static: StaticSequences = [],  # noqa: B006
    held_out: HeldOutSequences = [],  # noqa: B006
    to: Annotated[str | None, typer.Option(metavar="FILE", help="Also write the report to this Markdown file.")] = None,
    recipe: CurateWith = "default",
    set_: SetCurate = [],  # noqa: B006
) -> None:
    """Measure how well the checks of `curate` find wrong labels.

    Pass --truth, --filmed or --reviews to say which clips are right. Without any of them, the dataset folder must hold
    exact labels, and the command corrupts those labels in memory to see which errors the checks detect.
    """
    from ...shared.files import paths
    from .. import recipes
    from ..evaluate.thresholds import run

    config = recipes.curate_recipe(recipe, set_)
    if sum(option is not None for option in (truth, reviews, filmed)) > 1:
        raise InputError("several of --truth, --reviews and --filmed are given, expected at most one")
    if filmed is None and (static or held_out):
        raise InputError("--static and --held-out select real sequences, so they need --filmed FOLDER")

    if filmed is not None:
        paths.require_local(clips, "with --filmed, CLIPS")
        run.compare_with_real(clips, filmed, config, to, static=static, held_out=held_out)
    elif reviews is not None:
        run.compare_with_reviews(clips, reviews, config, to)
    elif truth is not None:
        run.compare_with_truth(clips, truth, config, to)
    else:
        run.corrupt_and_measure(clips, config, to)


@evaluate_app.command("labels")
def evaluate_labels(
    pred: Annotated[
        str,
        typer.Argument(
            help="The labels to measure: a dataset folder, or with --protocol an npz export or another method's output."
        ),
    ],
    truth: Annotated[
        str,
        typer.Argument(
            help="The ground truth: a dataset folder, .npz files, or a folder of DAVIS, TUM RGB-D, Bonn, Sintel, "
            "7-Scenes or KITTI. Give another public dataset as KIND:FOLDER."
        ),
    ],
    protocol: Annotated[
        str | None,
        typer.Option(
            help="Measure as a paper does: monst3r, cut3r, pi3, vggt, vggt-omega, depthcrafter, davis, or all."
        ),
    ] = None,
    set_: SetProtocol = [],  # noqa: B006
    json_: Json = None,
    plot: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="Plot each label's error against the share that is kept, as a PNG file."),
    ] = None,
) -> None:
    """Compare depth, cameras, flow, scene flow and motion masks with ground truth, per clip and in total.

    If the dataset is curated, this also measures how much curation lowers the error of the training targets.
    """
    from ..evaluate.labels.run import print_labels

    print_labels(pred, truth, json_, protocol=protocol, overrides=set_, plot=plot)


@evaluate_app.command("model")
def evaluate_model(
    generated: Annotated[
        list[str], typer.Argument(help="Folders written by `worldreel generate`, or folders with any model's videos.")
    ],
    recipe: Annotated[str, typer.Option(help=JudgeWith)] = "embedded",
    set_: SetAnnotate = [],  # noqa: B006
    json_: Json = None,
    subject: Annotated[
        str | None, LOCAL, typer.Option(metavar="PATH", help="DINO weights, for subject consistency.")
    ] = None,
    background: Annotated[
        str | None, LOCAL, typer.Option(metavar="PATH", help="CLIP weights, for background consistency.")
    ] = None,
    image_background: Annotated[
        str | None,
        LOCAL,
        typer.Option(metavar="PATH", help="DreamSim weights, for the image-to-video background score."),
    ] = None,
    interpolator: Annotated[
        str | None, LOCAL, typer.Option(metavar="PATH", help="AMT weights, for motion smoothness.")
    ] = None,
    fid: Inception = None,
    fvd: I3D = None,
    real: Annotated[
        str | None,
        typer.Option(
            metavar="FOLDER",
            help="The true clips to compare with, for PSNR, FID and FVD. Give a folder of videos, "
            "or a curated dataset folder, whose test set is then used.",
        ),
    ] = None,
    fvd_frames: Annotated[
        int, typer.Option(min=1, help="Number of frames at the start of each clip that FVD uses.")
    ] = 16,
    images: Annotated[
        str | None,
        LOCAL,
        typer.Option(metavar="FOLDER", help="The input images of another model's videos, named like those videos."),
    ] = None,
) -> None:
    """Measure motion, image quality and geometry of generated clips, in the layout of the paper's tables.

    The tables also show a repeated first frame as a baseline, and with --real the true clips. Some columns need
    networks, which `worldreel tools weights fetch --recipe evaluate` downloads. They are then used unless you pass
    other weights.
    """
    with heap.importing():
        from .. import recipes
        from ..evaluate.model import judge, run

    options = judge.MetricNetworkPaths(
        subject=subject,
        background=background,
        image_background=image_background,
        interpolator=interpolator,
        fid=fid,
        fvd=fvd,
        fvd_frames=fvd_frames,
    )
    run.evaluate_model(
        generated, recipes.reference_recipe(recipe, set_), json_, options=options, real=real, images=images
    )


@evaluate_app.command("latents")
def evaluate_latents(
    out: Out,
    recipe: Annotated[str, typer.Option(help="The training recipe whose VAE is measured.")] = "tiny",
    set_: SetTrain = [],  # noqa: B006
    clips: Annotated[int, typer.Option(min=1, help="Measure at most this many kept clips.")] = 8,
) -> None:
    """Measure how much depth and flow change when the video VAE encodes and decodes them."""
    with heap.importing():
        from .. import recipes
        from ..evaluate.model import run

    run.evaluate_latents(out, recipes.train_recipe(recipe, set_), clips)


@evaluate_app.command("rooms")
def evaluate_rooms(
    folder: Annotated[str, typer.Argument(help="The folder to write scores.json, clips.png and clips.webp to.")],
    run: Annotated[
        str | None,
        typer.Option(metavar="FOLDER", help="A run folder trained on synthetic rooms. Default: the included model."),
    ] = None,
    count: Annotated[int, typer.Option(min=1, help="Number of held-out rooms to generate.")] = 50,
    render: Annotated[
        bool, typer.Option(help="Sharpen the video by warping the input image, as `generate` does.")
    ] = True,
    match_objects: Annotated[
        bool, typer.Option("--match-objects", help="Generate as `generate --match-objects` does.")
    ] = False,
) -> None:
    """Generate synthetic rooms from their first frame and caption, and compare them with the true continuation."""
    with heap.importing():
        from ..evaluate.model import rooms

    scores = rooms.evaluate(run, folder, count=count, render=render, match_objects=match_objects)
    messages.result(*(f"{name:28} {value:.3f}" for name, value in scores.items()))

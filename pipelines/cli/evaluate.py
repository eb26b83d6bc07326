"""`worldreel evaluate`: the commands that measure labels, thresholds and models."""

from typing import Annotated

import typer

from ...shared.errors import InputError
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

Inception = Annotated[str | None, LOCAL, typer.Option(help="Inception network as TorchScript, for FID.")]
I3D = Annotated[str | None, LOCAL, typer.Option(help="I3D network as TorchScript, for FVD.")]


@evaluate_app.command(rich_help_panel="Check labels and thresholds")
def audit(
    source: Annotated[str, typer.Argument(help="A dataset (KIND:FOLDER), or an annotated folder.")],
    report: Annotated[str, typer.Argument(help="The folder to write the findings and their page to.")],
    sample: Annotated[int | None, typer.Option(min=1, help="Audit only this many clips, always the same ones.")] = None,
    repair: Annotated[str | None, typer.Option(help="Also write correct and repaired clips to this folder.")] = None,
    workers: Annotated[int | None, typer.Option(min=1, help="Number of processes. Default: one per core.")] = None,
    address: Address = None,
) -> None:
    """Find wrong labels and name the cause, by comparing them with optical flow measured in each clip's frames."""
    from ..evaluate.audit import run

    run.audit(source, report, sample=sample, repair=repair, workers=workers, address=address)


@evaluate_app.command(rich_help_panel="Check labels and thresholds")
def calibrate(
    clips: Annotated[str, typer.Argument(help="An annotated folder. Without an option below: one with ground truth.")],
    truth: Annotated[str | None, typer.Option(help="Compare the verdicts with the ground truth of this OUT.")] = None,
    reviews: Annotated[
        str | None, typer.Option(help="Reviews saved from the report: compare verdicts with them.")
    ] = None,
    filmed: Annotated[
        str | None,
        LOCAL,
        typer.Option(
            help="Compare them with filmed ground truth in this folder: DAVIS, TUM RGB-D, 7-Scenes, KITTI, your own."
        ),
    ] = None,
    static: Annotated[list[str], typer.Option(help="With --filmed: a pattern of sequences where nothing moves.")] = [],  # noqa: B006
    held_out: Annotated[list[str], typer.Option(help="With --filmed: a pattern of sequences to count apart.")] = [],  # noqa: B006
    to: Annotated[str | None, typer.Option(help="Also write the page to this Markdown file.")] = None,
    recipe: CurateWith = "default",
    set_: SetCurate = [],  # noqa: B006
) -> None:
    """Measure how well the checks of `curate` find wrong labels: corrupted on purpose, or the errors of an annotator."""
    from ...shared.files import paths
    from .. import recipes
    from ..evaluate.thresholds import run

    config = recipes.curate_recipe(recipe, set_)
    if sum(option is not None for option in (truth, reviews, filmed)) > 1:
        raise InputError("several of --truth, --reviews and --filmed are given, expected at most one")
    if filmed is None and (static or held_out):
        raise InputError("--static and --held-out name filmed sequences, expected --filmed FOLDER with them")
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
    pred: Annotated[str, typer.Argument(help="The labels to measure: an OUT, or a folder per video.")],
    truth: Annotated[
        str,
        typer.Argument(
            help="The ground truth: an OUT, .npz files, a dataset (sintel:FOLDER), or a folder with one folder "
            "per video."
        ),
    ],
    protocol: Annotated[
        str | None,
        typer.Option(help="Use published rules: monst3r, cut3r, pi3, vggt, vggt-omega, depthcrafter, davis, or all."),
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
        list[str], typer.Argument(help="Folders written by `worldreel generate`, or of any model's videos.")
    ],
    recipe: Annotated[str, typer.Option(help=JudgeWith)] = "embedded",
    set_: SetAnnotate = [],  # noqa: B006
    json_: Json = None,
    subject: Annotated[
        str | None, LOCAL, typer.Option(help="DINO weights. Default here and below: the fetched ones.")
    ] = None,
    background: Annotated[str | None, LOCAL, typer.Option(help="CLIP weights, for background consistency.")] = None,
    image_background: Annotated[str | None, LOCAL, typer.Option(help="DreamSim folder, for i2v background.")] = None,
    interpolator: Annotated[str | None, LOCAL, typer.Option(help="AMT weights, for motion smoothness.")] = None,
    fid: Inception = None,
    fvd: I3D = None,
    real: Annotated[
        str | None,
        typer.Option(help="Real clips for FID and FVD: the matching test set of a curated OUT, or all of a folder."),
    ] = None,
    fvd_frames: Annotated[int, typer.Option(min=1, help="FVD looks at this many first frames of each clip.")] = 16,
    images: Annotated[
        str | None, LOCAL, typer.Option(help="The input images, named like the videos. Generated clips have their own.")
    ] = None,
) -> None:
    """Measure motion, image quality and geometry of generated clips, in the layout of the paper's tables.

    `worldreel tools weights fetch --recipe evaluate` downloads the networks that some columns need.
    """
    from .. import recipes
    from ..evaluate.model import judge, run

    options = judge.Networks(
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
    recipe: Annotated[str, typer.Option(help="The training recipe that names the VAE.")] = "tiny",
    set_: SetTrain = [],  # noqa: B006
    clips: Annotated[int, typer.Option(min=1, help="Measure at most this many kept clips.")] = 8,
) -> None:
    """Measure how much depth and flow change when the video VAE encodes and decodes them."""
    from .. import recipes
    from ..evaluate.model import run

    run.evaluate_latents(out, recipes.train_recipe(recipe, set_), clips)


@evaluate_app.command("rooms")
def evaluate_rooms(
    folder: Annotated[str, typer.Argument(help="The folder to write scores.json, clips.png and clips.webp to.")],
    run: Annotated[str | None, typer.Option(help="A run trained on rooms. Default: the model that ships.")] = None,
    count: Annotated[int, typer.Option(min=1, help="Number of rooms, none of them trained on.")] = 50,
    render: Annotated[bool, typer.Option(help="As in `generate`.")] = True,
    match_objects: Annotated[bool, typer.Option("--match-objects", help="As in `generate`.")] = False,
) -> None:
    """Generate synthetic rooms from their first frame and caption, and compare them with the true continuation."""
    from ..evaluate.model import rooms

    for name, value in rooms.evaluate(run, folder, count=count, render=render, match_objects=match_objects).items():
        print(f"{name:28} {value:.3f}")

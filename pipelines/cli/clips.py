"""The commands that show annotated clips and write them for others: `status`, `clips`, `look`, `export` and `publish`."""

from typing import Annotated, Literal

import typer

from ...shared.errors import InputError
from ...shared.process import terminal
from .common import LOCAL, RESULTS, Clip, Out, app

Kept = Annotated[bool, typer.Option("--kept", help="Only the clips and frames that curate kept.")]
Commercial = Annotated[bool, typer.Option("--commercial", help="Only clips licensed for commercial use.")]
Shot = Annotated[
    bool, typer.Option("--shot", help="Join consecutive clips of a shot into one trajectory and one scale.")
]


@app.command(rich_help_panel=RESULTS)
def status(out: Out, json_: Annotated[bool, typer.Option("--json", help="Print JSON, for programs.")] = False) -> None:
    """Show the progress of an annotation or a training, while it runs or afterwards."""
    from ...shared import output
    from ...shared.output import kinds

    if output.kind_of(out) is kinds.TRAINING:
        from ..train.status import show
    else:
        from ..annotate.status import show

    show(out, as_json=json_)


@app.command(rich_help_panel=RESULTS)
def clips(
    out: Out,
    kept: Kept = False,
    reason: Annotated[str | None, typer.Option(help="Only clips with this text in one of their reasons.")] = None,
    search: Annotated[str | None, typer.Option(help="List the clips that best match this description.")] = None,
    like: Annotated[
        str | None, typer.Option(help="List the clips that are most similar to the one with this ID.")
    ] = None,
    top: Annotated[int, typer.Option(min=1, help="How many clips --search and --like list.")] = 10,
    json_: Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")] = False,
) -> None:
    """List the clips of OUT: ID, verdict, source, reasons.

    --search and --like need embeddings: see `worldreel tools embed`.
    """
    from ..curate.search import show, show_similar

    if search is None and like is None:
        show(out, kept=kept, reason=reason, as_json=json_)
    else:
        show_similar(out, text=search, like=like, top=top, kept=kept, reason=reason, as_json=json_)


@app.command(rich_help_panel=RESULTS)
def look(
    out: Out,
    clip: Clip = None,
    to: Annotated[str, typer.Option(help="The folder to write.")] = "look",
    shot: Shot = False,
    beside: Annotated[
        str | None, typer.Option(help="Another annotated folder with the same clip, such as its ground truth.")
    ] = None,
    ply: Annotated[str | None, typer.Option(help="Also write the points to this .ply file.")] = None,
    rerun: Annotated[
        str | None, LOCAL, typer.Option(help="Also write all labels to this .rrd file, for rerun.")
    ] = None,
) -> None:
    """Write a web page that shows a clip or shot in 3-D, with its labels as videos and its verdict. It opens without a server."""
    from ..export import viewer

    viewer.look(out, clip, to, shot=shot, beside=beside, ply=ply, rerun=rerun)


@app.command(rich_help_panel=RESULTS)
def export(
    out: Out,
    clip: Annotated[
        str | None,
        typer.Argument(
            help="The ID of one clip. Default: all clips with --format, otherwise the one that `look` shows."
        ),
    ] = None,
    to: Annotated[str, typer.Option(help="The folder to write. With --format it may be s3:// or gs://.")] = "export",
    format_: Annotated[
        Literal["realestate10k", "vipe", "npz", "tapvid3d", "control", "colmap", "nerfstudio"] | None,
        typer.Option(
            "--format",
            metavar="NAME",
            help="realestate10k (for CameraCtrl and VideoX-Fun), vipe (for GEN3C), npz (plain arrays), tapvid3d (point tracks), "
            "control (videos for VACE and Cosmos-Transfer), colmap, or nerfstudio.",
        ),
    ] = None,
    kept: Kept = False,
    commercial: Commercial = False,
    shot: Shot = False,
    size: Annotated[
        str | None,
        typer.Option(
            help="WIDTHxHEIGHT (resized, then cropped at the center), source (the resolution of the source video) or stored (the "
            "frames in the shards). Default: source with --format, otherwise stored."
        ),
    ] = None,
    no_motion: Annotated[
        bool, typer.Option("--no-motion", help="With --format npz, leave out flow, scene flow and tracks.")
    ] = False,
    workers: Annotated[int | None, typer.Option(min=1, help="The number of processes. Default: one per CPU.")] = None,
) -> None:
    """Write clips in the format of another tool. Run it again to resume.

    Without --format, write one clip with all its labels: COLMAP model, nerfstudio transforms.json, PNG, EXR and .flo files.
    """
    if format_ is None and (kept or commercial):
        raise InputError(
            "--kept and --commercial choose many clips, which need a --format; see `worldreel export --help`"
        )
    if no_motion and format_ != "npz":
        raise InputError("--no-motion leaves arrays out of an npz file, so it needs --format npz")
    from ..export import run

    if format_ is None:
        run.export(out, clip, to, size=size or "stored", shot=shot)
    else:
        choice = {"kept": kept, "commercial": commercial, "shot": shot, "motion": not no_motion}
        run.export_all(out, to, format_, clip_id=clip, size=size or "source", workers=workers, **choice)


@app.command(rich_help_panel=RESULTS)
def publish(
    out: Annotated[str, typer.Argument(help="An annotated folder, a training run, or its model.")],
    dest: Annotated[
        str, typer.Argument(help="A folder; hf://datasets/USER/NAME for clips, hf://USER/NAME for a model.")
    ],
    kept: Kept = False,
    commercial: Commercial = False,
    codec: Annotated[
        Literal["compact", "plain"],
        typer.Option(help="How labels are stored. plain writes NumPy arrays, which are ten times as large."),
    ] = "compact",
    step: Annotated[
        int | None, typer.Option(min=1, help="For a training run, publish the checkpoint of this step.")
    ] = None,
    private: Annotated[
        bool, typer.Option("--private", help="Make a private repository on the Hugging Face Hub.")
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Only print the card of what would be published. This needs no account."),
    ] = False,
) -> None:
    """Write annotated clips as a dataset, or a trained model, with a card. Others can load it without worldreel."""
    from ...shared import output
    from ...shared.output import kinds
    from ..curate.kept import ClipFilter
    from ..export.publish import clips

    if output.kind_of(out) is kinds.TRAINING or kinds.holds_model(out):
        from ..export.publish import model  # it imports torch

        card = model.publish(out, dest, step, private=private, dry_run=dry_run)
        done = f"the model is published in {terminal.plain(dest)}"
    else:
        which = ClipFilter(kept=kept, commercial=commercial)
        if dry_run:
            found = clips.describe(out, dest, which, codec)
        else:
            found = clips.publish(out, dest, which, codec=codec, private=private)
        done = f"{found.clips} clips published in {terminal.plain(dest)}, {found.left_out.total()} left out"
        card = found.card
    print(f"{card}\ndry run, nothing is written: {done}" if dry_run else f"{done}; see its README.md")

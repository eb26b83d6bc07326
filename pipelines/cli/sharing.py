"""The commands that show clips and write them for others."""

from typing import Annotated, Literal

import typer

from pipelines.cli.common import INSPECT, Clip, Out, app
from shared import terminal


@app.command(rich_help_panel=INSPECT)
def status(out: Out, json_: Annotated[bool, typer.Option("--json", help="Print JSON, for programs.")] = False) -> None:
    """Show how far an annotation or a training is, while it works or afterwards."""
    from pipelines import status as status_

    status_.show(out, as_json=json_)


@app.command(rich_help_panel=INSPECT)
def clips(
    out: Out,
    kept: Annotated[bool, typer.Option("--kept", help="Only clips that curate kept.")] = False,
    reason: Annotated[str | None, typer.Option(help="Only clips with this text in one of their reasons.")] = None,
    search: Annotated[str | None, typer.Option(help="List the clips that best match this description.")] = None,
    like: Annotated[str | None, typer.Option(help="List the clips that are most like the one with this id.")] = None,
    top: Annotated[int, typer.Option(min=1, help="How many clips --search and --like list.")] = 10,
    json_: Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")] = False,
) -> None:
    """List the clips of a run: id, verdict, source, reasons. --search and --like need embeddings: see `worldreel embed`."""
    from pipelines import clips as clips_

    if search is None and like is None:
        clips_.show(out, kept=kept, reason=reason, as_json=json_)
    else:
        clips_.search(out, text=search, like=like, top=top, kept=kept, reason=reason, as_json=json_)


@app.command(rich_help_panel=INSPECT)
def look(
    out: Out,
    clip: Clip = None,
    to: Annotated[str, typer.Option(help="The folder to write.")] = "look",
    beside: Annotated[str | None, typer.Option(help="Another run with the same clip, such as its truth.")] = None,
    ply: Annotated[str | None, typer.Option(help="Also write the points to this .ply file.")] = None,
    rerun: Annotated[str | None, typer.Option(help="Also write all labels to this .rrd file, for rerun.")] = None,
) -> None:
    """Write a web page that shows one clip: its 3-D world, its labels as videos, its verdict. Opens without a server."""
    from pipelines import look as look_

    look_.look(out, clip, to, beside=beside, ply=ply, rerun=rerun)


@app.command(rich_help_panel=INSPECT)
def export(
    out: Out, clip: Clip = None, to: Annotated[str, typer.Option(help="The new folder to write.")] = "export"
) -> None:
    """Write one clip for other tools: COLMAP model, nerfstudio transforms.json, PNG images, PNG and EXR depth, .flo flow."""
    from pipelines import exporting

    exporting.export(out, clip, to)


@app.command(rich_help_panel=INSPECT)
def publish(
    out: Annotated[str, typer.Argument(help="The folder of an annotated run, or of a training run.")],
    dest: Annotated[
        str, typer.Argument(help="A folder; hf://datasets/USER/NAME for clips, hf://USER/NAME for a model.")
    ],
    kept: Annotated[bool, typer.Option("--kept", help="Only clips that curate kept.")] = False,
    commercial: Annotated[bool, typer.Option("--commercial", help="Only clips licensed for commercial use.")] = False,
    codec: Annotated[
        Literal["compact", "plain"], typer.Option(help="plain: exact numpy arrays, ten times as large.")
    ] = "compact",
    step: Annotated[
        int | None, typer.Option(min=1, help="Of a training run: publish the checkpoint of this step.")
    ] = None,
    private: Annotated[
        bool, typer.Option("--private", help="On the hub: make a repository that only you see.")
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Only print what would be published, as its card says it. Needs no account."),
    ] = False,
) -> None:
    """Write a run's clips as a data set, or a trained model, with a card. Others can load it without worldreel."""
    from pipelines import publishing, status

    if status.holds_training(out):
        from pipelines import publishing_model  # it imports torch

        card = publishing_model.publish(out, dest, step, private=private, dry_run=dry_run)
        done = f"the model is published in {terminal.plain(dest)}"
    else:
        options = {"kept": kept, "commercial": commercial, "private": private, "dry_run": dry_run}
        found = publishing.publish(out, dest, codec=codec, **options)
        done = f"{found.clips} clips published in {terminal.plain(dest)}, {found.left_out.total()} left out"
        card = found.card
    print(f"{card}\ndry run, nothing is written: {done}" if dry_run else f"{done}; see its README.md")

"""The commands that show annotated clips: `status`, `clips` and `look`."""

from typing import Annotated

import typer

from .common import LOCAL, RESULTS, Clip, Kept, Out, app


@app.command(rich_help_panel=RESULTS, example="status out")
def status(
    out: Annotated[str, typer.Argument(help="A dataset folder or a run folder.")],
    json_: Annotated[bool, typer.Option("--json", help="Print the status as JSON.")] = False,
) -> None:
    """Show the progress of `annotate` or `train`, while the command runs or afterwards."""
    from ...shared import output
    from ...shared.output import kinds

    if output.kind_of(out) is kinds.TRAINING:
        from ..train.status import show
    else:
        from ..annotate.status import show

    show(out, as_json=json_)


@app.command(rich_help_panel=RESULTS, example="clips out --reason depth")
def clips(
    out: Out,
    kept: Kept = False,
    reason: Annotated[
        str | None,
        typer.Option(metavar="TEXT", help="List only clips that have a flag, exclusion or rejection with this text."),
    ] = None,
    search: Annotated[
        str | None, typer.Option(metavar="TEXT", help="List the clips that best match this description.")
    ] = None,
    like: Annotated[
        str | None, typer.Option(metavar="ID", help="List the clips that are most similar to the clip with this ID.")
    ] = None,
    top: Annotated[int, typer.Option(min=1, help="The number of clips that --search and --like list.")] = 10,
    json_: Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")] = False,
) -> None:
    """List the clips of a dataset, each with its ID, its source video, its quality score, its verdict and the reasons.

    --search and --like need an embedding of each clip. Compute those with `worldreel tools embed`.
    """
    from ...curate.find import resolve_id
    from ..curate.search import show, show_similar

    if search is None and like is None:
        show(out, kept=kept, reason=reason, as_json=json_)
    else:
        like = like and resolve_id(out, like)
        show_similar(out, text=search, like=like, top=top, kept=kept, reason=reason, as_json=json_)


@app.command(rich_help_panel=RESULTS, example="look out --shot")
def look(
    out: Out,
    clip: Clip = None,
    to: Annotated[str, typer.Option(metavar="FOLDER", help="The folder to write the page to.")] = "look",
    shot: Annotated[
        bool,
        typer.Option(
            "--shot",
            help="Show the clip's whole video, joined into one scene. Parts that cannot be joined get linked pages.",
        ),
    ] = False,
    beside: Annotated[
        str | None,
        typer.Option(
            metavar="FOLDER", help="Also show the same clip from this dataset folder, for example its ground truth."
        ),
    ] = None,
    ply: Annotated[
        str | None, typer.Option(metavar="FILE", help="Also write the point cloud to this .ply file.")
    ] = None,
    rerun: Annotated[
        str | None,
        LOCAL,
        typer.Option(metavar="FILE", help="Also write all labels to this .rrd file, for the Rerun viewer."),
    ] = None,
) -> None:
    """Write a web page that shows a clip in 3-D, and its labels as videos. The page opens without a server."""
    from ..export import look as command

    command.look(out, clip, to, shot=shot, beside=beside, ply=ply, rerun=rerun)

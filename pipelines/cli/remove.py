"""`worldreel remove`."""

from typing import Annotated

import typer

from .common import RESULTS, Out, app


@app.command(rich_help_panel=RESULTS, example="remove out videos/walk.mp4 --dry-run")
def remove(
    out: Out,
    names: Annotated[
        list[str] | None, typer.Argument(help="What to remove: the paths or URLs of videos, or the IDs of clips.")
    ] = None,
    list_: Annotated[
        str | None,
        typer.Option("--list", metavar="FILE", help="A text file with one video or clip ID per line."),
    ] = None,
    copies: Annotated[
        str | None,
        typer.Option(
            metavar="WHAT",
            help="What to do with other clips that show the same footage. `drop` them, now and in future, or `keep` "
            "them if you are only clearing away old videos. The default is `drop`, but you must choose if a video's "
            "file is gone.",
        ),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print what would be removed and remove nothing.")] = False,
) -> None:
    """Permanently delete clips and their labels from a dataset. The source videos are not touched."""
    from ..maintain import remove as removal

    removal.remove(out, names or (), listed=list_, decision=copies, dry_run=dry_run)

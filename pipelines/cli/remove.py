"""`worldreel remove`."""

from typing import Annotated

import typer

from .common import RESULTS, Out, app


@app.command(rich_help_panel=RESULTS)
def remove(
    out: Out,
    names: Annotated[
        list[str] | None, typer.Argument(help="Videos, by their path or address, and clips, by their ID.")
    ] = None,
    list_: Annotated[
        str | None, typer.Option("--list", help="A text with a video or a clip on each line, such as OUT/missing.txt.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print what would be removed and remove nothing.")] = False,
) -> None:
    """Remove videos or clips from OUT for good: from its shards, its selection and its report. Source files stay."""
    from ..maintain import remove as removal

    removal.remove(out, names or (), listed=list_, dry_run=dry_run)

"""`worldreel curate`."""

import sys
from typing import Annotated

import typer

from ...shared.process import terminal
from .common import Out, SetCurate, app


@app.command()
def curate(
    out: Out,
    recipe: Annotated[
        str | None, typer.Option(help="Replace the options that OUT was last curated with: default, or a .yaml file.")
    ] = None,
    set_: SetCurate = [],  # noqa: B006
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print what would change and write nothing.")] = False,
    explain: Annotated[
        str | None, typer.Option(help="Only print the scores and verdicts of the clip with this ID.")
    ] = None,
    reviews: Annotated[
        str | None,
        typer.Option(help="Reviews saved from the report page: they override the checks, and OUT keeps them."),
    ] = None,
    fresh: Annotated[bool, typer.Option("--fresh", help="Forget the options and reviews that OUT has.")] = False,
    verbose: Annotated[bool, typer.Option("--verbose", help="Also print counts for each threshold and loss.")] = False,
    materialize: Annotated[str | None, typer.Option(hidden=True)] = None,  # a released option; now `publish`
) -> None:
    """Decide which clips to keep, with reasons. Writes selection.parquet and report/index.html."""
    from ..curate import decisions, run

    decided = decisions.resolve(out, recipe, set_, reviews, fresh=fresh, writes=not dry_run and explain is None)
    for note in decided.notes:
        print(terminal.plain(note), file=sys.stderr)
    summary = run.curate(out, decided.recipe, marks=decided.marks, dry_run=dry_run, explain=explain, verbose=verbose)
    if materialize and summary and not dry_run:
        from .clips import publish

        command = terminal.command("worldreel", "publish", out, materialize, "--kept")
        print(f"--materialize is now a command of its own: {command}", file=sys.stderr)
        publish(out, materialize, kept=True)
    elif summary and not dry_run:
        print(terminal.plain(f"next: {terminal.command('worldreel', 'train', out, 'run', '--dry-run')}"))

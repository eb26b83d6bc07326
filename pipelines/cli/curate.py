"""`worldreel curate`."""

import sys
from typing import Annotated

import typer

from pipelines.cli.common import CurateWith, Out, SetCurate, app
from shared.process import terminal


@app.command()
def curate(
    out: Out,
    recipe: CurateWith = "default",
    set_: SetCurate = [],  # noqa: B006
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print what would change and write nothing.")] = False,
    explain: Annotated[
        str | None, typer.Option(help="Only print the scores and verdicts of the clip with this ID.")
    ] = None,
    reviews: Annotated[
        str | None, typer.Option(help="Reviews saved from the report page: they override the checks.")
    ] = None,
    materialize: Annotated[str | None, typer.Option(hidden=True)] = None,  # a released option; now `publish`
) -> None:
    """Decide which clips to keep, with reasons. Writes selection.parquet and report/index.html."""
    from pipelines import recipes
    from pipelines.curate import run

    config = recipes.curate_recipe(recipe, set_)
    config = config.changed(reviews=reviews) if reviews else config
    summary = run.curate(out, config, dry_run=dry_run, explain=explain)
    if materialize and summary and not dry_run:
        from pipelines.cli.clips import publish

        command = terminal.command("worldreel", "publish", out, materialize, "--kept")
        print(f"--materialize is now a command of its own: {command}", file=sys.stderr)
        publish(out, materialize, kept=True)

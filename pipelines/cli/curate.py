"""`worldreel curate`."""

from typing import Annotated

import typer

from ...shared.process import messages
from .common import Address, Out, SetCurate, Workers, app


@app.command(example="curate out --set min_quality=0.5")
def curate(
    out: Out,
    recipe: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|FILE",
            help="Replace the options of the previous run with `default` or with a YAML file. "
            "Your filters, splits and reviews are kept.",
        ),
    ] = None,
    set_: SetCurate = [],  # noqa: B006
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print what would change and write nothing.")] = False,
    explain: Annotated[
        str | None,
        typer.Option(metavar="CLIP_ID", help="Print the scores and thresholds of one clip, and write nothing."),
    ] = None,
    reviews: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="Apply reviews that you saved in the report, or wrote. The dataset keeps them for later runs.",
        ),
    ] = None,
    not_a_copy: Annotated[
        list[str],
        typer.Option(
            metavar="CLIP_ID",
            help="Say that a clip is not a copy of the duplicate, dropped or removed clips that it now matches. "
            "You can repeat this option.",
        ),
    ] = [],  # noqa: B006
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Forget all options, filters and reviews of previous runs.")
    ] = False,
    workers: Workers = None,
    address: Address = None,
) -> None:
    """Check the labels, and select the clips to train on.

    Writes selection.parquet and report/index.html into the dataset folder. No clip is deleted, so you can run the
    command again with other options.
    """
    from ..curate import decisions, run

    settings = decisions.resolve(out, recipe, set_, reviews, fresh=fresh, writes=not dry_run and explain is None)
    summary = run.curate(
        out,
        settings.recipe,
        marks=settings.marks,
        earlier_marks=settings.earlier_marks,
        not_copies=not_a_copy,
        dry_run=dry_run,
        explain=explain,
        notes=settings.notes,
        workers=workers,
        address=address,
    )

    if summary and dry_run:
        messages.next_step("repeat the command without `--dry-run` to save this selection.")
    elif summary:
        run.suggest_next_step(out, summary)

"""The commands that make and select labels."""

import sys
from typing import Annotated, Any

import typer

from pipelines.cli.common import (
    Address,
    CurateWith,
    Out,
    SetAnnotate,
    SetCurate,
    Source,
    app,
    set_option,
)
from shared.process import terminal

Inline = Annotated[bool, typer.Option("--inline", help="Work in this process, for debugging.")]


@app.command()
def annotate(
    source: Source,
    out: Out,
    recipe: Annotated[
        str,
        typer.Option(
            help="embedded, light, open, paper, or a .yaml file; auto: light if its weights are available, else embedded."
        ),
    ] = "auto",
    set_: SetAnnotate = [],  # noqa: B006
    address: Address = None,
    inline: Inline = False,
    retry: Annotated[
        str | None,
        typer.Option(
            help="Try clips again that failed in an earlier run. `failed`: all of them; `quarantined`: those that crashed, "
            "hung or ran out of memory."
        ),
    ] = None,
    redo: Annotated[
        bool,
        typer.Option(
            "--redo",
            help="Apply a changed recipe or newer stages to finished clips too. Only labels that change are recomputed.",
        ),
    ] = False,
    limit: Annotated[int | None, typer.Option(help="Take at most this many videos.")] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only print the stages, and forecast time, disk space and downloads.")
    ] = False,
) -> None:
    """Cut videos into clips, label them, and write WebDataset shards. Run it again to resume."""
    from pipelines import recipes
    from pipelines.annotate import captions
    from pipelines.annotate import run as annotation

    base: Any = recipe
    if recipe == "auto":
        base, why = recipes.automatic(out, fetch=not dry_run)
        print(why, file=sys.stderr)
    elsewhere = recipes.without_gpu(recipe, out, on_cluster=address is not None)
    config = recipes.annotate_recipe(base, [*elsewhere, *set_], source)
    if dry_run:
        from pipelines.annotate.dry_run import show

        show(source, out, config, limit=limit, on_cluster=address is not None)
        return
    print(annotation.annotate(source, out, config, inline=inline, address=address, retry=retry, redo=redo, limit=limit))
    captions.report_missing(out, config.plan)


@app.command()
def caption(
    out: Out,
    set_: Annotated[list[str], set_option("caption.kind=server", "annotate --recipe open")] = [],  # noqa: B006
    address: Address = None,
    inline: Inline = False,
    redo: Annotated[bool, typer.Option("--redo", help="Also replace captions that a model wrote.")] = False,
) -> None:
    """Write a caption for each clip of a run that has none. No label changes. Run it again to resume."""
    from pipelines.annotate import captions

    captions.add(out, "caption", set_, address=address, inline=inline, redo=redo)


@app.command()
def embed(
    out: Out,
    set_: Annotated[list[str], set_option("embedding.model=NAME")] = [],  # noqa: B006
    address: Address = None,
    inline: Inline = False,
) -> None:
    """Give each clip of a run an embedding, for `clips --search` and so that `curate` finds copies. Run it again to resume."""
    from pipelines.annotate import captions

    captions.add(out, "embedding", set_, address=address, inline=inline)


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
    materialize: Annotated[str | None, typer.Option(hidden=True)] = None,  # of b531e8c
) -> None:
    """Decide which clips to keep, with reasons. Writes selection.parquet and report/index.html."""
    from pipelines import recipes
    from pipelines.curate import run as curation

    config = recipes.curate_recipe(recipe, set_)
    config = config.changed(reviews=reviews) if reviews else config
    summary = curation.curate(out, config, dry_run=dry_run, explain=explain)
    if materialize and summary and not dry_run:
        from pipelines.cli.clips import publish

        command = terminal.command("worldreel", "publish", out, materialize, "--kept")
        print(f"--materialize is now a command of its own: {command}", file=sys.stderr)
        publish(out, materialize, kept=True)

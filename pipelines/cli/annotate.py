"""`worldreel annotate`."""

import sys
from typing import Annotated, Any

import typer

from .common import (
    Address,
    Inline,
    Out,
    SetAnnotate,
    Source,
    app,
)


@app.command()
def annotate(
    source: Source,
    out: Out,
    recipe: Annotated[
        str,
        typer.Option(
            help="embedded, light, open, paper, or a .yaml file. auto: light, with ZoeDepth if the weights of MoGe-2 are not "
            "available, and embedded if neither is."
        ),
    ] = "auto",
    set_: SetAnnotate = [],  # noqa: B006
    address: Address = None,
    inline: Inline = False,
    retry: Annotated[
        str | None,
        typer.Option(
            help="Try clips again that failed earlier. `failed`: all of them; `quarantined`: those that crashed, "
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
    from ...shared import output
    from ...shared.files import addresses
    from ...shared.output import kinds
    from .. import recipes
    from ..annotate import captions, run
    from ..engine import manifest

    source = addresses.remember(source)
    with manifest.remembered(out):
        output.check(out, kinds.ANNOTATION)  # before weights are downloaded
        base: Any = recipe
        if recipe == "auto":
            base, why = recipes.choose_and_fetch(out, fetch=not dry_run)
            print(why, file=sys.stderr)
        elsewhere = recipes.without_gpu(recipe, out, on_cluster=address is not None)
        config = recipes.annotate_recipe(base, [*elsewhere, *set_], source)
        if not redo:
            config = recipes.with_saved_options(config, out)
        if dry_run:
            from ..annotate.dry_run import show

            show(source, out, config, limit=limit, on_cluster=address is not None)
            return
        print(run.annotate(source, out, config, inline=inline, address=address, retry=retry, redo=redo, limit=limit))
        captions.report_missing(out, config.plan)

"""`worldreel config`."""

from typing import Annotated, Literal

import typer

from pipelines.cli.common import MORE, app, set_option


@app.command(rich_help_panel=MORE)
def config(
    command: Annotated[Literal["annotate", "curate", "train"], typer.Argument(help="The command to list options of.")],
    recipe: Annotated[str | None, typer.Option(help="One of the command's recipes, or a .yaml file.")] = None,
    set_: Annotated[list[str], set_option("cut.fps=12")] = [],  # noqa: B006
) -> None:
    """Print all options of a recipe with their meaning, range and default, as YAML that you can edit and pass to --recipe."""
    from pipelines import recipes

    print(recipes.dump_recipe(command, recipe, set_), end="")

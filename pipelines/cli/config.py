"""`worldreel config`."""

from typing import Annotated, Literal

import typer

from ...shared.errors import InputError
from ...shared.process import messages
from .common import MORE, app, set_option

SHORT_FORM = {
    "annotate": "cut.frames cut.fps cut.height cut.width cut.max_clips_per_shot depth.kind caption.kind fleet.workers",
    "curate": "min_quality drop_list licences.commercial_ok balance.by splits.validation",
    "train": "model.base model.lora_rank batch sizes phases.0.steps phases.0.learning_rate logging.wandb",
}
"""The options that people change most, by command. The reference of options begins with them too."""


@app.command(rich_help_panel=MORE, example="config annotate --recipe open")
def config(
    command: Annotated[
        Literal["annotate", "curate", "train"] | None, typer.Argument(help="`annotate`, `curate` or `train`.")
    ] = None,
    recipe: Annotated[str | None, typer.Option(help="Show the values of this built-in recipe or .yaml file.")] = None,
    set_: Annotated[list[str], set_option("cut.fps=12")] = [],  # noqa: B006
) -> None:
    """Show the options that you can change with --set.

    Without COMMAND, this prints the most commonly changed options. With COMMAND, it prints all options of that command
    as YAML, which you can save, edit and pass to --recipe.
    """
    from ...shared.config import summarize
    from .. import recipes

    if command:
        print(recipes.dump_recipe(command, recipe, set_), end="")
        return
    if recipe or set_:
        raise InputError("--recipe and --set need a command, as in `worldreel config annotate --recipe open`")

    messages.result(
        "Change an option with --set, as in --set cut.fps=12. `worldreel config COMMAND` lists all its options."
    )
    example_recipes = (recipes.ANNOTATE, "light"), (recipes.CURATE, "default"), (recipes.TRAIN, "small")
    for (name, options), (built_in, example) in zip(SHORT_FORM.items(), example_recipes):
        messages.result("", f"{name}, with the values of the recipe {example}:")
        messages.result(*(line for path in options.split() for line in summarize(built_in[example], path).split("\n")))

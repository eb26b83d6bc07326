"""`worldreel tools`: the commands that prepare annotation and training, or add to a dataset folder."""

from typing import Annotated

import typer

from ...shared.process import messages
from .common import (
    LOCAL,
    Address,
    Commands,
    Inline,
    Out,
    SetAnnotate,
    SetTrain,
    Workers,
    set_option,
    tools_app,
)

_ADD = "Add to a dataset folder"
_PREPARE = "Prepare annotation and training"
weights_app = Commands(
    no_args_is_help=True, help="List, download and check the published networks that a recipe needs."
)
tools_app.add_typer(weights_app, name="weights", rich_help_panel=_PREPARE)


@tools_app.command(rich_help_panel=_ADD)
def caption(
    out: Out,
    set_: Annotated[list[str], set_option("caption.kind=server", "annotate --recipe open")] = [],  # noqa: B006
    address: Address = None,
    inline: Inline = False,
    redo: Annotated[
        bool, typer.Option("--redo", help="Also replace captions that a model wrote earlier. Your own captions stay.")
    ] = False,
) -> None:
    """Write a caption for each clip that has none, with a vision-language model. Run it again to resume."""
    from ..annotate import captions

    captions.add(out, "caption", set_, address=address, inline=inline, redo=redo)


@tools_app.command(rich_help_panel=_ADD)
def embed(
    out: Out,
    set_: Annotated[list[str], set_option("embedding.model=NAME")] = [],  # noqa: B006
    address: Address = None,
    inline: Inline = False,
) -> None:
    """Compute an image embedding of each clip, so that `clips --search` works and `curate` finds more duplicates."""
    from ..annotate import captions

    captions.add(out, "embedding", set_, address=address, inline=inline)


@tools_app.command(rich_help_panel=_ADD)
def score(
    out: Out,
    workers: Workers = None,
    address: Address = None,
    retry: Annotated[
        bool, typer.Option("--retry", help="Try again to measure the scores that a check could not measure earlier.")
    ] = False,
) -> None:
    """Add the scores of checks that were installed after the clips were labeled. Existing scores stay."""
    from ..curate.score import add_scores

    add_scores(out, workers=workers, address=address, retry=retry)


@tools_app.command(rich_help_panel=_PREPARE)
def datasets(
    name: Annotated[str | None, typer.Argument(help="Show this dataset only, with its options.")] = None,
) -> None:
    """List the datasets that `annotate` and `evaluate audit` read: their names, addresses, licences, sizes and
    layouts."""
    from ..sources.datasets import show

    show(name)


@tools_app.command("check-cluster", rich_help_panel=_PREPARE)
def check_cluster(
    address: Annotated[
        str, typer.Option(help="The address of the Ray cluster. On a machine of the cluster, use `auto`.")
    ] = "auto",
    recipe: Annotated[
        str, typer.Option(help="The `annotate` recipe to check: embedded, light, open, paper, or a .yaml file.")
    ] = "embedded",
    set_: SetAnnotate = [],  # noqa: B006
    source: Annotated[str | None, typer.Option(help="Also check that every machine sees these videos.")] = None,
    out: Annotated[str | None, typer.Option(help="Also check that every machine can write to this folder.")] = None,
) -> None:
    """Check the packages, weights, credentials, disks and system limits of every machine of a cluster."""
    from .. import recipes
    from ..annotate import cluster_check

    cluster_check.check(address, recipe, recipes.annotate_recipe(recipe, set_), source=source, out=out)


@tools_app.command("cache-text", rich_help_panel=_PREPARE)
def cache_text(
    out: Out,
    folder: Annotated[str, LOCAL, typer.Argument(help="The folder to write the embeddings to.")],
    recipe: Annotated[str, typer.Option(help="The training recipe that names the text encoder.")] = "paper",
    set_: SetTrain = [],  # noqa: B006
) -> None:
    """Embed the captions of the kept clips once, so that training does not need the text encoder."""
    from .. import recipes
    from ..train import run as training

    training.cache_text(out, folder, recipes.train_recipe(recipe, set_))


WeightsRecipe = Annotated[
    str,
    typer.Option(
        "--recipe",
        help="The recipe whose networks you need. "
        "It is a recipe of `annotate` (embedded, light, open, paper), a recipe of `train` (such as wan-2.1 or "
        "wan-2.2), or a .yaml file of either command. "
        "`train:paper` selects the training recipe `paper`, which needs only its base model. "
        "`evaluate` selects the networks that `worldreel evaluate model` uses.",
    ),
]


def _find_training_recipe(name_or_file: str) -> str | None:
    """Returns the recipe of `train` that `--recipe` names, or None. `paper` without `train:` means `annotate`."""
    from ...shared import config
    from .. import recipes

    if name_or_file.startswith("train:"):
        return name_or_file.removeprefix("train:")
    if config.is_file_name(name_or_file):
        options = config.read_yaml(name_or_file)
        is_training = isinstance(options, dict) and ("phases" in options or "model" in options)
    else:
        is_training = name_or_file in (*recipes.TRAIN, recipes.FINETUNE) and name_or_file not in recipes.ANNOTATE
    return name_or_file if is_training else None


@weights_app.command("list")
def weights_list(recipe: WeightsRecipe = "paper", set_: SetAnnotate = []) -> None:  # noqa: B006
    """List a recipe's networks with their size, licence, source, and path on this machine."""
    from .. import recipes
    from ..annotate import weights
    from ..evaluate.model import vbench_weights

    if recipe == "evaluate":
        weights.show(vbench_weights.rows())
        return
    if training_recipe := _find_training_recipe(recipe):
        from ..train import base_weights

        weights.show(base_weights.list_rows(recipes.train_recipe(training_recipe, set_)))
        return

    rows = weights.list_rows(*recipes.load_for_cluster_and_this_machine(recipe, set_))
    if recipe in recipes.TRAIN:
        from ..train import base_weights

        rows += base_weights.list_rows(recipes.TRAIN[recipe])
    weights.show(rows)


@weights_app.command("fetch")
def weights_fetch(
    recipe: WeightsRecipe = "paper",
    set_: SetAnnotate = [],  # noqa: B006
    training: Annotated[
        bool,
        typer.Option(
            "--training",
            help="With a recipe of `annotate`, also download CogVideoX-5B-I2V (21 GB), which "
            "`train --recipe paper` starts from. To download only that model, use `--recipe train:paper` instead.",
        ),
    ] = False,
) -> None:
    """Download the networks that are missing. Some licences must first be accepted with --set; the error message says
    how."""
    from .. import recipes
    from ..annotate import weights
    from ..evaluate.model import vbench_weights

    if recipe == "evaluate":
        weights.show(vbench_weights.rows(fetched=True))
        return
    if training_recipe := _find_training_recipe(recipe):
        from ..train import base_weights

        weights.show(base_weights.fetch(recipes.train_recipe(training_recipe, set_)))
        return

    if recipe == "paper":
        messages.note("`paper` means the labeling recipe here. For training, you only need `--recipe train:paper`.")
    weights.show(weights.fetch(*recipes.load_for_cluster_and_this_machine(recipe, set_)))
    if training:
        from ..train import base_weights

        weights.show(base_weights.fetch(recipes.TRAIN["paper"]))


@weights_app.command("check")
def weights_check(recipe: WeightsRecipe = "paper", set_: SetAnnotate = []) -> None:  # noqa: B006
    """Check that all weights are downloaded and complete, and test the networks on a synthetic scene."""
    from .. import recipes
    from ..annotate import weights
    from ..evaluate.model import vbench_weights

    if recipe == "evaluate":
        vbench_weights.check()
        weights.show(vbench_weights.rows())
        return
    if training_recipe := _find_training_recipe(recipe):
        from ..train import base_weights

        weights.show(base_weights.check(recipes.train_recipe(training_recipe, set_)))
        return

    config = recipes.annotate_recipe(recipe, [*recipes.cpu_fallback_overrides(recipe), *set_])
    weights.show(weights.check(config, recipe))
    weights.run_self_tests(config)

"""The commands of `worldreel evaluate` that train several models and compare them."""

from typing import Annotated

import typer

from ...shared import limits
from ...shared.errors import InputError
from .common import LOCAL, JudgeWith, Out, SetSweep, SetTrain, evaluate_app
from .evaluate import I3D, Inception


@evaluate_app.command(rich_help_panel="Experiments")
def ablate(
    out: Out,
    folder: Annotated[str, LOCAL, typer.Argument(help="The folder to write the runs, the table and the plot to.")],
    recipe: Annotated[
        str, typer.Option(help="The training recipe: tiny, small, medium, paper, or a .yaml file.")
    ] = "small",
    arms: Annotated[str, typer.Option(help="Names of the variants to train, separated by commas.")] = (
        "base_finetuned,without_geometry_latent,without_joint,without_joint_equal_steps,frozen_backbone,full"
    ),
    seeds: Annotated[
        str, typer.Option(help="Random seeds, separated by commas. Every variant is trained with each.")
    ] = "0",
    clips: Annotated[int, typer.Option(min=1, help="Measure on this many clips of the test split.")] = 16,
    steps: Annotated[int | None, typer.Option(min=1, help="Denoising steps. Default: the model's own.")] = None,
    annotators: Annotated[str, typer.Option(help=JudgeWith)] = "embedded",
    at_once: Annotated[int, typer.Option(min=1, help="Number of runs to train at the same time.")] = 1,
    fid: Inception = None,
    fvd: I3D = None,
    set_: SetTrain = [],  # noqa: B006
) -> None:
    """Train the variants of the paper's ablation and compare them on held-out clips. Run it again to resume."""
    from .. import recipes
    from ..evaluate.experiments import ablation
    from ..evaluate.model.judge import MetricNetworkPaths

    ablation.ablate(
        out,
        folder,
        recipes.train_recipe(recipe, set_),
        arms.split(","),
        _parse_seeds(seeds),
        recipes.reference_recipe(annotators),
        clips=clips,
        steps=steps,
        at_once=at_once,
        options=MetricNetworkPaths(fid=fid, fvd=fvd),
    )


def _parse_seeds(text: str) -> list[int]:
    try:
        seeds = [int(seed) for seed in text.split(",")]
    except ValueError:
        raise InputError(f"--seeds {text}: expected integers separated by commas, such as 0,1,2") from None
    for seed in seeds:
        limits.check_number("--seeds", "seeds", seed)
    return seeds


@evaluate_app.command(rich_help_panel="Experiments")
def sweep(
    out: Out,
    folder: Annotated[str, LOCAL, typer.Argument(help="The folder to write the runs, the table and the plot to.")],
    recipe: Annotated[
        str, typer.Option(help="The sweep's options: default, or a .yaml file such as FOLDER/sweep.yaml.")
    ] = "default",
    set_: SetSweep = [],  # noqa: B006
) -> None:
    """Train on clips selected by thresholds of different strictness, and compare the models. Run it again to resume."""
    from ..evaluate.experiments import sweep as sweep_
    from ..evaluate.experiments.sweep_points import sweep_recipe

    sweep_.sweep(out, folder, sweep_recipe(recipe, set_))

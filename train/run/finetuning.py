"""The recipe `finetune`, which continues a trained model on other clips. It is derived from that model's own recipe."""

import math
from collections.abc import Sequence

from ...shared import config
from ...shared.config import precedence
from ...shared.errors import InputError
from ..bases import snapshot
from ..config import Decoder, Joint, ModelConfig, Phase, Reading, Saving, TrainRecipe
from ..config.model import SHIPPED
from ..saved import origin
from .checkpoint import record

MAX_STEPS = 200
MAX_BATCH = 8
"""The largest default batch on one rank. `fit_to_ranks` raises it if more ranks need samples."""
MAX_LEARNING_RATE = 5e-4
"""The rates at which small models learn from random weights would erase what they have learned."""


def derive_recipe(overrides: Sequence[str]) -> TrainRecipe:
    """Builds a fine-tuning config from the config with which the base model was trained.

    The architecture, optimizer and video sizes stay the same. Each training stage is repeated briefly, except that the
    VAE stays frozen. `model.base=...` in `overrides` selects the base, which defaults to worldreel's bundled model.

    Raises InputError if the base was not trained with worldreel, or if only its VAE was.
    """
    base_overrides = [option.removeprefix("model.") for option in overrides if option.startswith("model.base=")]
    base = config.load(ModelConfig, ModelConfig(base=str(SHIPPED / "model")), base_overrides).base
    trained = origin.find(base)
    path = trained and snapshot.find_file(base, record.TRAINING)
    history = path and record.of_model(path.parent)
    if not trained or not history:
        raise InputError(
            f"{base}: is not a model that worldreel trained, which the recipe finetune needs; "
            "set model.base to the folder `model` of a run, or start from a published video model with --recipe paper"
        )

    base_recipe = history.recipe
    phases = {phase.stage.kind: phase for phase in base_recipe.phases if not phase.stage.trains_vae}
    if not phases:
        raise InputError(f"{base}: has only a trained VAE, so there is nothing to fine-tune; use it as model.vae")

    batch = min(base_recipe.batch, MAX_BATCH)
    micro_batch = math.gcd(base_recipe.parallel.micro_batch, batch)
    return TrainRecipe(
        batch=batch,
        sizes=base_recipe.sizes,
        partial_clips=True,
        motion_words=base_recipe.motion_words,
        # the frame rate is that of the new clips
        model=trained[1].changed(base=base, fps=None, conditions=origin.with_dropout(trained[1].conditions)),
        phases=tuple(map(_adapt_for_finetuning, phases.values())),
        adam=base_recipe.adam,
        # A model that was too small for loader workers still is. Otherwise, their number depends on this machine.
        reading=Reading(workers=0 if base_recipe.reading.workers == 0 else None),
        # Reset the options that were chosen for the machine on which the base was trained.
        parallel=base_recipe.parallel.changed(
            precision="auto", gradient_precision="float32", compile=False, sequence_parallel=1, micro_batch=micro_batch
        ),
        checkpoints=Saving(every=MAX_STEPS // 2, keep=2),
        latent_cache="latents",
    )


def fit_to_ranks(recipe: TrainRecipe, num_ranks: int) -> TrainRecipe:
    """Rounds a recipe's batch size up and its micro-batch size down, so that all ranks get equal work.

    A size that the user has set is not changed.
    """
    num_shares = max(1, num_ranks // recipe.parallel.sequence_parallel)
    is_micro_batch_set = "parallel.micro_batch" in precedence.list_explicit_paths(recipe)
    multiple = num_shares * (recipe.largest_micro_batch if is_micro_batch_set else 1)
    recipe = precedence.fill(recipe, {"batch": math.ceil(recipe.batch / multiple) * multiple})

    samples_per_rank = recipe.batch // num_shares
    if samples_per_rank % recipe.largest_micro_batch == 0:
        return recipe
    return precedence.fill(
        recipe, {"parallel": {"micro_batch": math.gcd(samples_per_rank, recipe.parallel.micro_batch)}}
    )


def _adapt_for_finetuning(phase: Phase) -> Phase:
    """Turns a phase of the base model's training into a fine-tuning phase, with capped steps and learning rate.

    It also resets the phase's own batch size, and any fixed weight of moving pixels in the scene flow loss. A phase
    that trained only a part of the geometry decoder now trains all of it.
    """
    stage = phase.stage
    if isinstance(stage, Decoder | Joint) and (term := stage.decoding.scene_flow):
        # a fixed weight of dynamic pixels may have suited the base's objects, but fails on smaller ones
        stage = stage.changed(decoding=stage.decoding.changed(scene_flow=term.changed(foreground=None)))
    if stage.trains_branch_alone:
        stage = stage.changed(trains="all")

    learning_rate = min(phase.learning_rate, MAX_LEARNING_RATE)
    return phase.changed(stage=stage, steps=min(phase.steps, MAX_STEPS), learning_rate=learning_rate, batch=None)

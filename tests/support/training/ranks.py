"""Recipes of a few steps, for tests on one rank and on two."""

from worldreel.train.config import (
    Adam,
    Decoder,
    Generator,
    Joint,
    Logging,
    Parallel,
    Phase,
    Reading,
    Saving,
    Size,
    TrainRecipe,
)

BASE = TrainRecipe(
    seed=3,
    batch=2,
    sizes=(Size(frames=9, height=16, width=48),),
    splits=("train", "validation"),
    phases=tuple(Phase(stage=stage, steps=1, learning_rate=1e-2) for stage in (Generator(), Decoder(), Joint())),
    adam=Adam(warmup_steps=3),
    reading=Reading(workers=0, threads=2, ahead=1),
    parallel=Parallel(activation_checkpointing="none"),
    checkpoints=Saving(every=100),
    logging=Logging(every=1, validate_every=0, tensorboard=False, bar=False),
    preflight=False,
)
"""Three steps that change much: a large rate, so that a lost or repeated step shows."""


def recipe(**changes) -> TrainRecipe:
    return TrainRecipe.model_validate(BASE.model_dump() | changes)


ODD = (Size(frames=9, height=48, width=48),)
"""A size with an odd number of video tokens (27)."""


def generator(steps: int, **changes) -> TrainRecipe:
    """Returns a tiny recipe that trains only the generator, with `changes` applied."""
    return recipe(phases=(Phase(stage=Generator(), steps=steps, learning_rate=1e-2),), **changes)


RECIPES = {
    "stages": BASE,
    "replicas": generator(1, parallel=Parallel(activation_checkpointing="none", mode="ddp")),
    "muon": recipe(phases=(Phase(stage=Joint(), steps=2, learning_rate=1e-2, optimizer="muon"),)),
    "two": generator(2, checkpoints=Saving(every=1)),
    "adapters": generator(
        2, model={"lora_rank": 2}, adam=BASE.adam.changed(ema_decay=0.5), checkpoints=Saving(every=1)
    ),
    "validated": generator(1, logging=BASE.logging.model_copy(update={"validate_every": 1, "num_validation": 3})),
    "odd": recipe(phases=BASE.phases[::2], sizes=ODD),
    "shared": recipe(
        phases=BASE.phases[::2],
        sizes=ODD,
        parallel=Parallel(activation_checkpointing="selective", sequence_parallel=2),
    ),
    "offloaded": generator(1, parallel=Parallel(activation_checkpointing="none", offload=True)),
    "half": recipe(
        phases=BASE.phases[::2], parallel=Parallel(activation_checkpointing="selective", precision="bfloat16")
    ),
}


def quick(*phases: tuple[str, int] | tuple[str, int, float], **changes) -> TrainRecipe:
    """Returns the cheapest recipe, for the fixture `small`. Each phase is (stage, steps), or (stage, steps, rate)."""
    listed = [
        {"stage": {"kind": kind}, "steps": steps, "learning_rate": [*rate, 1e-3][0]} for kind, steps, *rate in phases
    ]
    return recipe(**{"batch": 1, "sizes": (Size(frames=9, height=16, width=16),), "phases": listed} | changes)


DIVERGING = quick(("generator", 2), ("generator", 5, 3.0), batch=2, checkpoints=Saving(every=2, keep=1))

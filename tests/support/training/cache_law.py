"""Trains built-in recipes with and without a latent cache, for `tests/train/data/test_cache_law.py`.

It runs as a script, because worldreel looks for plug-ins when it is imported.
"""

import os
import sys
from pathlib import Path

from tests.support.training import corpus, tiny_bases
from worldreel.pipelines import recipes
from worldreel.shared.process import heap
from worldreel.train import loop
from worldreel.train.config import SIZES, Conditions, Size, TrainRecipe
from worldreel.train.models import origin, world_model
from worldreel.train.run.monitoring import first_samples, log

TINY_BASES = {"paper": "cogvideox", "wan-2.1": "wan-2.1", "wan-2.2": "wan-2.2"}


def shrink(name: str, folder: Path) -> TrainRecipe:
    """Returns a built-in training recipe with all its stages and losses, but tiny networks and very few steps.

    The steps just suffice to see a clip twice. A tiny base model is written to `folder` if the recipe needs one.
    """
    recipe = recipes.train_recipe(name, [])
    model = recipe.model
    if not Path(model.base).is_dir():  # the decoder of a trained base cannot change
        model = model.changed(decoder=SIZES["tiny"].changed(motion_branch=min(32, model.decoder_config.motion_branch)))
    if name in TINY_BASES:
        model = model.changed(base=str(tiny_bases.write(TINY_BASES[name], folder / "published")))
    elif model.base in ("small", "medium"):
        model = model.changed(base="tiny")

    return recipe.changed(
        model=model,
        batch=2,
        mixture=None,
        sizes=(Size(frames=8 * model.detail + 1, height=32 * model.detail, width=32 * model.detail),),
        phases=tuple(phase.changed(steps=1 if len(recipe.phases) > 1 else 2, batch=None) for phase in recipe.phases),
        reading=recipe.reading.changed(workers=0),
        parallel=recipe.parallel.changed(micro_batch=2, compile=False, precision="float32"),
        logging=recipe.logging.changed(every=1, num_validation=1, tensorboard=False, bar=False),
        divergence=1e6,
        preflight=False,
    )


def inherit_conditions(recipe: TrainRecipe, names: list[str], base_folder: Path) -> TrainRecipe:
    """Saves a base model that has these conditions, and returns a recipe that starts from it without naming them."""
    model = origin.inherit(recipe).model
    world_model.build(model.changed(conditions=Conditions(**{name: {} for name in names}))).save(base_folder)
    return recipe.changed(model=model.changed(base=str(base_folder), conditions=Conditions()))


def main(folder: Path, cases: list[str]) -> None:
    """Trains each case with and without the latent cache, so that a test can compare the two runs.

    A case is a recipe's name and the names of its conditioning inputs, joined with plus signs.
    """
    log.Log.draw = first_samples.write = os.fsync = lambda *_, **__: None
    heap.keep()
    datasets = {
        frames: corpus.write(
            folder / f"data-{frames}", frames=frames, height=32, width=32, weight=lambda row: float(row in (2, 3))
        )
        for frames in (9, 17)
    }

    for case in cases:
        name, *conditions = case.split("+")
        recipe = inherit_conditions(shrink(name, folder / case), conditions, folder / case / "base")
        dataset = str(datasets[recipe.sizes[0].frames])
        loop.train(recipe.changed(latent_cache=""), dataset, str(folder / case / "plain"))
        loop.train(recipe.changed(latent_cache="latents"), dataset, str(folder / case / "cached"))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])

"""Trains built-in recipes with and without a latent cache, for `tests/train/data/test_cache_law.py`.

It runs in a process of its own, because worldreel looks for plug-ins when it is imported.
"""

from functools import cache, partialmethod
from pathlib import Path

from tests.support.training import corpus, runs, tiny_bases
from worldreel.pipelines import recipes
from worldreel.shared import config
from worldreel.train import loop
from worldreel.train.config import SIZES, Conditions, DecoderConfig, ModelConfig, Size, TrainRecipe
from worldreel.train.experiments.bases import patch_vae, rooms, small
from worldreel.train.experiments.renderer import geometry_head, network
from worldreel.train.forecast import flops
from worldreel.train.run.monitoring import first_samples, log
from worldreel.train.saved import loading, origin, saving

TINY_BASES = {"paper": "cogvideox", "wan-2.1": "wan-2.1", "wan-2.2": "wan-2.2"}


def shrink_networks() -> None:
    """Narrows the networks whose size no option sets. Writing and hashing their weights would take most of the time."""
    for base in (rooms.Rooms, rooms.Rooms2):
        base.shape = base.shape | small.SHAPES["tiny"]
    patch_vae.PatchVAE.__init__ = partialmethod(
        patch_vae.PatchVAE.__init__, width=32, encoder_blocks=1, decoder_blocks=1
    )
    geometry_head.WIDTHS = network.WIDTHS = (16, 16, 32)


def shrink_decoder(decoder: DecoderConfig) -> DecoderConfig:
    return SIZES["tiny"].changed(motion_branch=min(32, decoder.motion_branch))


@cache
def write_tiny_copy(trained: Path, folder: Path) -> str:
    """Saves a model that has the options of a trained one, but tiny networks with random weights."""
    model = config.load(ModelConfig, trained / "model.yaml")
    saving.save(loading.build(model.changed(decoder=shrink_decoder(model.decoder_config))), folder)
    return str(folder)


def shrink(name: str, folder: Path) -> TrainRecipe:
    """Returns a built-in training recipe with all its stages and losses, but tiny networks and very few steps.

    The steps just suffice to see a clip twice. A tiny base model is written to `folder` if the recipe needs one.
    """
    recipe = recipes.train_recipe(name, [])
    model = recipe.model
    if Path(model.base).is_dir():
        model = origin.inherit(recipe).model
        model = model.changed(base=write_tiny_copy(Path(model.base), folder.with_name("included")))
    elif name in TINY_BASES:
        model = model.changed(base=str(tiny_bases.write(TINY_BASES[name], folder / "published")))
    elif model.base in ("small", "medium"):
        model = model.changed(base="tiny")

    return recipe.changed(
        model=model.changed(decoder=shrink_decoder(model.decoder_config)),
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
    saving.save(loading.build(model.changed(conditions=Conditions(**{name: {} for name in names}))), base_folder)
    return recipe.changed(model=model.changed(base=str(base_folder), conditions=Conditions()))


def main(folder: Path, cases: list[str]) -> None:
    """Trains each case with and without the latent cache, so that a test can compare the two runs.

    A case is a recipe's name and the names of its conditioning inputs, joined with plus signs.
    """
    log.Log.draw = first_samples.write = lambda *_, **__: None
    flops.decoder_forward = lambda *_: 1.0  # only the logged speed needs it, and counting takes a second
    shrink_networks()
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
        with runs.only_steps():
            loop.train(recipe.changed(latent_cache=""), dataset, str(folder / case / "plain"))
        loop.train(recipe.changed(latent_cache="latents"), dataset, str(folder / case / "cached"))

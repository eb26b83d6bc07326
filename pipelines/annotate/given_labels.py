"""Predicts which labels a source brings, so that their networks need not be downloaded, tested or loaded.

The prediction looks only at the first videos. It never changes a label: if a clip needs a skipped stage after all, its
worker is started again with that stage.
"""

import logging
from collections.abc import Sequence

from ...annotate.datasets.readers.capture import Capture
from ...annotate.datasets.readers.spatialvid import SpatialVID
from ...shared import files
from ...shared.errors import InputError
from .. import recipes, sources
from ..engine import manifest

log = logging.getLogger(__name__)


def choose_skipped_stages(listing: sources.Listing, recipe: recipes.AnnotateRecipe) -> tuple[str, ...]:
    """Returns the labeling stages that workers need not load, because the videos already come with those labels.

    It tells the user if one of these stages has a neural network.
    """
    skipped_stages = recipe.plan.replaced_by(_predict(listing, recipe))
    with_networks = [stage.name for stage in recipe.plan.stages if stage.name in skipped_stages and stage.networks]
    if with_networks:
        log.info(f"The source brings {' and '.join(with_networks)}, so those networks load only if a clip needs them.")
    return skipped_stages


def predict(source: str, recipe: recipes.AnnotateRecipe, video_folder: str | None) -> frozenset[str]:
    """Predicts which of the labels `cameras`, `raw_depth` and `instances` already come with a source's videos."""
    source = sources.canonical(source)
    recipe = recipes.with_source_defaults(recipe, source)
    import_labels = recipe.cut.import_labels is not False
    listing = sources.Listing(source, recipe.source, video_folder=video_folder, import_labels=import_labels)
    return _predict(listing, recipe)


def predict_for_auto(source: str, out: str, overrides: Sequence[str], video_folder: str | None) -> frozenset[str]:
    """Guesses which labels, such as cameras, the input videos already have, so that `--recipe auto` can pick a recipe.

    Returns an empty set if the output dataset `out` has a saved recipe, because there is then nothing to pick.
    """
    if manifest.saved_recipe(out):
        return frozenset()
    reading_options = [option for option in overrides if option.startswith(("source.", "cut."))]
    return predict(source, recipes.annotate_recipe("embedded", reading_options, source), video_folder)


def predict_for_overview(
    source: str, out: str, recipe: recipes.AnnotateRecipe, video_folder: str | None
) -> frozenset[str]:
    """Guesses which labels, such as cameras, the input videos already have, for the start-up summary of `annotate`.

    The summary omits the networks that would estimate those labels. A recipe without networks gives an empty set.
    """
    if not any(stage.networks for stage in recipe.plan.stages):
        return frozenset()
    return predict(source, recipes.with_saved_cut_options(recipe, files.absolute(out)), video_folder)


def _predict(listing: sources.Listing, recipe: recipes.AnnotateRecipe) -> frozenset[str]:
    if not isinstance(recipe.source, Capture | SpatialVID):
        return listing.given_labels()
    try:
        return recipe.source.predict_labels(sources.place(listing.source), recipe.cut)
    except InputError:  # it is reported when the source is read
        return frozenset()

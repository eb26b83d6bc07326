"""Predicts which labels a source brings, so that their networks need not be downloaded, tested or loaded.

The prediction looks only at the first videos. It never changes a label: if a clip needs a skipped stage after all, its
worker is started again with that stage.
"""

import logging

from ...annotate.datasets.readers.capture import Capture
from ...annotate.datasets.readers.spatialvid import SpatialVID
from ...shared.errors import InputError
from .. import recipes, sources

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
    """Predicts which of the labels `cameras`, `raw_depth` and `instances` already come with a source's videos.

    The recipe must already have the source's dataset reader, as those of `options.resolve_recipe` do.
    """
    import_labels = recipe.cut.import_labels is not False
    listing = sources.Listing(
        sources.canonical(source), recipe.source, video_folder=video_folder, import_labels=import_labels
    )
    return _predict(listing, recipe)


def _predict(listing: sources.Listing, recipe: recipes.AnnotateRecipe) -> frozenset[str]:
    labels = _ask_source(listing, recipe)
    if "cameras" in labels and recipe.refines_imported_cameras:
        return labels - {"cameras"} | {"raw_cameras"}
    return labels


def _ask_source(listing: sources.Listing, recipe: recipes.AnnotateRecipe) -> frozenset[str]:
    if not isinstance(recipe.source, Capture | SpatialVID):
        return listing.given_labels()
    try:
        return recipe.source.predict_labels(sources.place(listing.source), recipe.cut)
    except InputError:  # it is reported when the source is read
        return frozenset()

"""Deletes the clips that `worldreel remove` has taken out of a dataset from the caches and images of a run.

Every start does this first, so it also happens if the run is finished, or if its command is then refused.
"""

from collections.abc import Sequence

from ...shared import files, output
from ...shared.files.paths import AnyPath
from ...shared.output import kinds
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards import removals
from ..config import TrainRecipe
from ..data import latent_cache, shard_cache
from ..step.parallel import World
from . import cache_folder, saved_options
from .checkpoint import trained_on
from .monitoring import clip_images


def delete(
    recipe: TrainRecipe, dataset_folders: Sequence[str], run_folder: AnyPath, world: World, working: Sequence[str]
) -> None:
    """Deletes the cache entries and images that show removed clips, and reports them. Every rank must call it.

    `working` names the entries of the run folder that training may replace.
    """
    removed_ids = world.gather(world.on_first(lambda: _find_removed_ids(dataset_folders, run_folder)))[0]
    if not removed_ids:
        return

    with world.together():
        # The run may have had other caches at its last start.
        recipes = list(filter(None, (recipe, saved_options.read_recipe(run_folder))))
        own_entries = _delete_cache_entries(recipes, run_folder, removed_ids, world)
    (num_entries,) = world.sum([float(own_entries)])
    num_images = world.on_first(lambda: _delete_images(run_folder, removed_ids, working))

    if world.is_first and (num_entries or num_images):
        messages.note(
            f"Deleted {number(int(num_entries), 'cached sample')} and {number(num_images or 0, 'image')} "
            "that showed removed clips."
        )


def _find_removed_ids(dataset_folders: Sequence[str], run_folder: AnyPath) -> set[str]:
    """Returns the clips that were removed from these datasets, or from those on a disk that the run has used before.

    A bucket that the command does not name is not asked, because the run may have lost its access.
    """
    earlier_folders = (folder for folders in trained_on.find_dataset_folders(run_folder).values() for folder in folders)
    folders = {*dataset_folders, *(folder for folder in earlier_folders if folder and not files.is_remote(folder))}
    return {clip_id for folder in folders for clip_id in removals.clip_ids(folder)}


def _delete_cache_entries(recipes: Sequence[TrainRecipe], run_folder: AnyPath, clip_ids: set[str], world: World) -> int:
    """Deletes this rank's share of the cache entries of these clips. Each machine may have caches on its own disk."""
    if world.rank % (world.ranks_per_machine or world.size):
        return 0

    num_entries = 0
    for folder in {cache_folder.locate(recipe.latent_cache, run_folder) for recipe in recipes}:
        if folder is not None and (world.is_first or not files.is_remote(folder)):
            num_entries += latent_cache.delete_clips(folder, clip_ids)
    for folder in {recipe.reading.cache for recipe in recipes if recipe.reading.cache}:
        num_entries += shard_cache.delete_clips(folder, clip_ids)
    return num_entries


def _delete_images(run_folder: AnyPath, clip_ids: set[str], working: Sequence[str]) -> int:
    """Deletes the run's images and previews that show one of these clips, and returns their number."""
    if saved_options.find_recipe(run_folder) is None:
        return 0

    sampled_ids = trained_on.read(run_folder)["clip_id"].to_pylist()
    may_have_sampled = not sampled_ids or not clip_ids.isdisjoint(sampled_ids)
    names = clip_images.find(run_folder, clip_ids, may_have_sampled=may_have_sampled)
    if names:
        with output.write(run_folder, kinds.TRAINING, working=working):
            clip_images.delete(run_folder, names)
    return len(names)

"""Compares an `annotate` command with what its dataset folder has recorded, and records the run that begins."""

import logging
from collections.abc import Callable
from typing import Any

from ...annotate.networks import weights
from ...shared import config, files
from ...shared.errors import InputError
from ...shared.output import Output, RecordEntry
from .. import sources, upgrade
from ..dataset import manifest
from ..dataset.manifest import LabelingSetup
from ..dataset.tars import Tars
from ..maintain import changes, replacement, sync
from ..maintain.options import label_options, stored_options
from ..maintain.stored import DatasetContents
from ..recipes import AnnotateRecipe
from ..sources import unstated
from .redo import find_conflicts, label_keys

log = logging.getLogger(__name__)

_REVISIONS = "revisions"
_CUT_VERSION = 3
"""Raise it when the same input and options select other frames, so that `--redo` cuts the videos again."""


def find_changed_options(dataset_folder: str, recipe: AnnotateRecipe) -> dict[str, tuple[Any, Any]]:
    """Returns the saved and the new value of each option with which `recipe` would give a dataset other labels."""
    saved = manifest.saved_recipe(dataset_folder)
    if not saved:
        return {}
    options = upgrade.load_dataset_recipe(type(recipe), saved).model_dump(mode="json")
    return find_conflicts(options, recipe, lambda: _all_state_rates(dataset_folder, recipe))


def _all_state_rates(dataset_folder: str, recipe: AnnotateRecipe) -> bool:
    """Tells whether each recorded npz file is in its place and has its own frame rate, so that none was assumed."""
    uris = (entry.uri for uri in manifest.list_files(dataset_folder) for _, entry in manifest.read(uri))
    return all(files.exists(uri) and not unstated.lacks_rate(uri, recipe.cut) for uri in uris)


def refuse_other_recipe(dataset_folder: str, recipe: AnnotateRecipe, has_clips: Callable[[], bool]) -> None:
    """Raises InputError if the dataset has clips of another recipe, and names the first option that differs."""
    changed_options = find_changed_options(dataset_folder, recipe)
    if changed_options and has_clips():
        path, (old, new) = next(iter(changed_options.items()))
        advice = "leave out --recipe and --set to continue it, choose another folder, or add --redo to relabel it"
        raise InputError(f"{dataset_folder}: was annotated with another recipe ({path}: {old}, now {new}); {advice}")


def begin_run(
    target: Output,
    listing: sources.Listing,
    recipe: AnnotateRecipe,
    *,
    redo: bool,
    retry: str | None,
    changed: str | None,
) -> tuple[LabelingSetup | None, changes.SourceChanges]:
    """Updates the dataset's records of its videos, and saves the recipe and the clips to retry.

    Returns the settings of the labels that will be replaced (None if they stay), and how the source has changed since
    the last run. Raises InputError if labels would be replaced without `redo`, or if relabeling would lose clips.
    """
    files.check_writable(target.folder)
    if not redo:
        refuse_other_recipe(target.folder, recipe, lambda: DatasetContents(target).has_clips())
    setup, previous_setup = _choose_setup(target, listing.source, recipe, redo=redo)
    replaces_labels = previous_setup is not None and DatasetContents(target).has_clips()
    if replaces_labels and not redo and not manifest.saved_recipe(target.folder):
        advice = "restore it, repeat the options of the first command, or add --redo to relabel the folder"
        raise InputError(
            f"{target.uri('recipe.yaml')}: is missing, and the clips were labeled with other options; {advice}"
        )

    source_changes = sync.sync_with_source(listing, target, changed)
    if replaces_labels:
        replacement.refuse_losing_clips(target, setup, replaces_changed=changed == "replace")
    replacement.begin_run(target, setup)
    if previous_setup is not None and not replaces_labels:
        # No reader needs the earlier setup meanwhile, so the new clips are visible at once, as in a new folder.
        replacement.commit(target, source_changes.replacing)
        unpin_revisions(target)
        previous_setup = None
    files.write_whole(target.uri("recipe.yaml"), config.save(without_secrets(recipe)))
    if retry is not None:
        replacement.begin_retry(target, retry)
    return previous_setup, source_changes


def pin_revisions(
    target: Output, recipe: AnnotateRecipe, skipped_stages: tuple[str, ...], *, on_cluster: bool, redo: bool
) -> dict[str, str]:
    """Fixes the hub revision of each network that specifies none, so that all clips get the same weights.

    The first revision that is found is stored with the dataset and reused later. Returns the revisions by hub ID.
    """
    revisions = dict(target.results.get(_REVISIONS, RecordEntry()).facts)
    for option, annotator, network in weights.needed(recipe):
        if redo and network.is_unpinned and (pinned_revision := revisions.get(network.source)):
            advice = f"To use other weights, give their file in the options of `{option}`."
            if hasattr(annotator, "revision"):
                advice = f"To use another revision, add `--set {option}.revision=COMMIT`."
            log.warning(
                f"{network.name} keeps the revision {pinned_revision}, "
                f"because {target.folder} was first labeled with those weights. {advice}"
            )

        if not network.is_unpinned or network.source in revisions:
            continue
        if revision := weights.find_revision(network):
            revisions[network.source] = revision
            target.commit({_REVISIONS: RecordEntry(facts=dict(revisions))})
        elif on_cluster and option not in skipped_stages:
            log.warning(
                f"Could not look up the revision of {network.name}, so the machines may use different weights. "
                "To prevent that, run `worldreel tools weights fetch` with your recipe on this machine."
            )
    return revisions


def unpin_revisions(target: Output) -> None:
    """Lets a dataset without clips take the newest weights again."""
    target.commit({_REVISIONS: None})


def _choose_setup(
    target: Output, source: str, recipe: AnnotateRecipe, *, redo: bool
) -> tuple[LabelingSetup, LabelingSetup | None]:
    """Decides whether to resume labeling a dataset with its saved settings, or to start anew with those of `recipe`.

    Returns (settings to use, old settings). The second is None unless existing labels will be replaced. Warns if a
    resumed dataset was labeled by other versions of the labeling stages.
    """
    tars = Tars(target)
    options = label_options(recipe)
    stage_versions = recipe.plan.versions()
    versions = stage_versions | {"cut": _CUT_VERSION}
    current = tars.current_run
    if current is None:
        return LabelingSetup.of(source, options, versions, label_keys(recipe)), None

    def fits_saved_recipe() -> bool:
        return bool(manifest.saved_recipe(target.folder)) and not find_changed_options(target.folder, recipe)

    # Without `--redo`, a setup is also resumed if only its stage versions or tuning options differ.
    existing = [setup for setup in (tars.run, current) if setup is not None]
    resumable = [setup for setup in existing if stored_options(setup.recipe) == options and setup.versions == versions]
    if not resumable and not redo:
        resumable = [setup for setup in existing if not find_conflicts(setup.recipe, recipe, fits_saved_recipe)]
    setup = resumable[0] if resumable else LabelingSetup.of(existing[0].source, options, versions, label_keys(recipe))

    changed_stages = ", ".join(name for name, version in stage_versions.items() if setup.versions.get(name) != version)
    if changed_stages:
        advice = "Finished clips keep their labels. To update them, add `--redo`."
        log.warning(f"{target.folder} was labeled with other versions of these stages: {changed_stages}. {advice}")
    return setup, None if current.name == setup.name else current


def without_secrets(recipe: AnnotateRecipe) -> AnnotateRecipe:
    return config.load(type(recipe), config.without_secrets(recipe.model_dump(mode="json")))

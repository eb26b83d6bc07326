"""`worldreel annotate`: SOURCE -> manifest -> clips -> shards.

It can be killed at any time; the same command resumes where it stopped.
"""

import logging
import time
from collections.abc import Callable
from contextlib import nullcontext

from ...annotate.networks import weights
from ...shared import config, files, output
from ...shared.errors import InputError
from ...shared.files import memo
from ...shared.output import Output, RecordEntry, kinds
from ...shared.process import messages
from ...shared.process.terminal import number
from .. import sources, upgrade
from ..engine import manifest, shard_statistics
from ..engine.batch import Folders, artifacts_folder, artifacts_folders, remove_leftovers
from ..engine.display import Display
from ..engine.journal import Journal
from ..engine.manifest import LabelingSetup
from ..engine.progress import Progress
from ..engine.scheduling.scheduler import Scheduler
from ..engine.tars import Tars
from ..engine.workers.pool import WorkerPool
from ..maintain import changes, folder, replacement
from ..maintain.options import label_options, stored_options
from ..maintain.stored import DatasetContents
from ..recipes import AnnotateRecipe
from ..sources import left_out
from . import given_labels, pools, preflight
from .batches import OpenBatches
from .formats import FormatReport
from .options import complete_recipe
from .redo import find_conflicts, label_keys
from .summary import RETRY_ADVICE, Summary, describe_leftover

log = logging.getLogger(__name__)


_REVISIONS = "revisions"


def annotate(
    source: str,
    out: str,
    recipe: AnnotateRecipe,
    *,
    inline: bool = False,
    address: str | None = None,
    retry: str | None = None,
    redo: bool = False,
    limit: int | None = None,
    video_folder: str | None = None,
    start_pool: Callable[[], WorkerPool] | None = None,
) -> Summary:
    """Cuts and labels every video of `source`, and writes shards to the dataset folder `out`. It resumes earlier work.

    Args:
        inline: Whether to do the work in this process, for debugging.
        address: The address of a Ray cluster.
        retry: `failed` or `quarantined`, to try such clips again.
        redo: Whether to relabel a dataset that was made with another recipe.
        limit: The largest number of videos in the dataset.
        video_folder: The folder at which the relative paths of a list start.
        start_pool: Creates a pool that replaces the recipe's workers.

    Raises:
        InputError: If annotation cannot start or continue, has labeled no clip, or could not replace a finished one.
        StorageError: If storage stays unavailable.
    """
    if retry not in (None, "failed", "quarantined"):
        raise InputError(f"--retry {retry}: expected failed or quarantined")

    source = sources.canonical(source)
    started_at = time.monotonic()
    out_as_given = out
    out = files.absolute(out)
    output.check(out, kinds.ANNOTATION)
    recipe = complete_recipe(recipe, source, out)
    import_labels = recipe.cut.import_labels is not False
    listing = sources.Listing(
        source, recipe.source, lambda: manifest.recorded_keys(out), video_folder, import_labels=import_labels
    )
    _check_source(listing, out, recipe)

    skipped_stages = given_labels.choose_skipped_stages(listing, recipe)
    preflight.check_annotators(recipe, skipped_stages)
    preflight.check_device(recipe, skipped_stages, on_cluster=address is not None)
    preflight.check_codecs()
    if not redo:
        _refuse_other_recipe(out, recipe)

    with manifest.remembered(out), folder.open_for_writing(out) as target:
        files.check_writable(out)
        setup, previous_setup = _choose_setup(target, source, recipe, redo=redo)
        if previous_setup is not None and not redo and not manifest.saved_recipe(out):
            advice = "restore it, repeat the options of the first command, or add --redo to relabel the folder"
            raise InputError(
                f"{target.uri('recipe.yaml')}: is missing, and the clips were labeled with other options; {advice}"
            )

        source_changes = changes.sync_with_source(listing, target)
        if previous_setup is not None:
            replacement.refuse_losing_clips(target, setup)
        replacement.begin_run(target, setup)
        files.write_whole(target.uri("recipe.yaml"), config.save(_without_secrets(recipe)))
        if retry is not None:
            replacement.begin_retry(target, retry)

        artifacts = artifacts_folder(out, recipe.fleet.scratch, on_cluster=address is not None)
        folders = Folders(out=out, artifacts=artifacts)
        revisions = _pin_revisions(target, recipe, skipped_stages, on_cluster=address is not None, redo=redo)
        start_pool = start_pool or pools.make_pool_factory(
            recipe,
            source,
            folders,
            previous_setup,
            revisions,
            inline=inline,
            address=address,
            skipped_stages=skipped_stages,
        )
        stored = DatasetContents(target)
        batches = OpenBatches(stored, listing, source_changes, size=recipe.fleet.videos_per_shard, limit=limit)
        timed_before = batches.progress.timed_clips
        progress = _label_batches(batches, recipe, folders, start_pool, Display(out_as_given), address is not None)
        new_clips = progress.timed_clips - timed_before
        _write_left_out(listing, target)

        # Clips that were labeled again now replace their earlier versions.
        replacement_problems: list[str] = []
        if stored.is_redo and not source_changes.replacing:
            _refuse_no_clips(progress, source)
        if stored.is_redo or any(map(stored.is_replacing, stored.by_batch)):
            replacement_problems = replacement.commit(target, source_changes.replacing)
            progress = DatasetContents(target).count_again()

        source_time = shard_statistics.count_source_time(out, target.results)
        formats, is_sample = shard_statistics.count_formats(out, target.results)
        for written_folder in (out, folders.shards, target.uri("manifest")):
            files.sweep(written_folder)  # partial files of killed workers and schedulers
    _refuse_no_clips(progress, source)
    _report_unreplaced(progress, replacement_problems + source_changes.describe_outdated(source), out)
    return Summary(
        videos=progress.videos,
        annotated=progress.annotated,
        screened=progress.screened.total(),
        failed=progress.failed.total(),
        videos_partly_used=progress.videos_partly_used,
        out=out_as_given,
        bad_rows=listing.left_out.num_bad_rows,
        leftover_note=describe_leftover(source_time, recipe.cut),
        formats=FormatReport(formats=formats, is_sample=is_sample, cut=recipe.cut),
        new_clips=new_clips,
        seconds=time.monotonic() - started_at,
    )


def _without_secrets(recipe: AnnotateRecipe) -> AnnotateRecipe:
    return config.load(type(recipe), config.without_secrets(recipe.model_dump(mode="json")))


def _check_source(listing: sources.Listing, dataset_folder: str, recipe: AnnotateRecipe) -> None:
    """Raises InputError if the source of videos cannot be used. It may be missing if the dataset already exists."""
    try:
        is_bucket_folder = listing.source.startswith("s3://") and files.is_folder(listing.source)
        with memo.remembered(listing.source) if is_bucket_folder else nullcontext():
            sources.check(listing, writes_captions=any("caption" in stage.provides for stage in recipe.plan.stages))
    except files.NotFound:
        if not files.exists(files.join(dataset_folder, "recipe.yaml")):  # a finished dataset needs no source
            raise


def _refuse_other_recipe(dataset_folder: str, recipe: AnnotateRecipe) -> None:
    """Raises InputError if the dataset was labeled with another recipe, and names the first option that differs."""
    if not (manifest.list_files(dataset_folder) and (saved := manifest.saved_recipe(dataset_folder))):
        return
    options = config.load(type(recipe), saved).model_dump(mode="json")
    options["cut"] |= upgrade.cut_options(saved)

    changed_options = find_conflicts(options, recipe)
    if changed_options:
        path, (old, new) = next(iter(changed_options.items()))
        advice = "choose another folder, or add --redo to relabel it"
        raise InputError(f"{dataset_folder}: was annotated with another recipe ({path}: {old}, now {new}); {advice}")


def _choose_setup(
    target: Output, source: str, recipe: AnnotateRecipe, *, redo: bool
) -> tuple[LabelingSetup, LabelingSetup | None]:
    """Decides whether to resume labeling a dataset with its saved settings, or to start anew with those of `recipe`.

    Returns (settings to use, old settings). The second is None unless existing labels will be replaced. Warns if a
    resumed dataset was labeled by other versions of the labeling stages.
    """
    tars = Tars(target)
    options = label_options(recipe)
    versions = recipe.plan.versions()
    current = tars.current_run
    if current is None:
        return LabelingSetup.of(source, options, versions, label_keys(recipe)), None

    # Without `--redo`, a setup is also resumed if only its stage versions or tuning options differ.
    existing = [setup for setup in (tars.run, current) if setup is not None]
    resumable = [setup for setup in existing if stored_options(setup.recipe) == options and setup.versions == versions]
    if not resumable and not redo:
        resumable = [setup for setup in existing if not find_conflicts(setup.recipe, recipe)]
    setup = resumable[0] if resumable else LabelingSetup.of(existing[0].source, options, versions, label_keys(recipe))

    changed_stages = ", ".join(name for name, version in versions.items() if setup.versions.get(name) != version)
    if changed_stages:
        advice = "Finished clips keep their labels. To update them, add `--redo`."
        log.warning(f"{target.folder} was labeled with other versions of these stages: {changed_stages}. {advice}")
    return setup, None if current.name == setup.name else current


def _pin_revisions(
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


def _label_batches(
    batches: OpenBatches,
    recipe: AnnotateRecipe,
    folders: Folders,
    start_pool: Callable[[], WorkerPool],
    display: Display,
    on_cluster: bool,
) -> Progress:
    """Runs the scheduler until all videos are labeled and packed into shards, and deletes the temporary files."""
    progress = batches.progress
    journal = Journal(folders.out)
    clip_bytes = pools.clip_bytes(recipe)
    for scratch_folder in artifacts_folders(folders.out):
        remove_leftovers(scratch_folder, keep=batches.is_open)

    def start() -> WorkerPool:
        memo.stop()  # workers write to the dataset folder
        pool = start_pool()
        preflight.check_room(folders.artifacts, clip_bytes, len(pool.workers))
        return pool

    scheduler = Scheduler(
        start,
        folders,
        recipe.fleet,
        clip_bytes=clip_bytes,
        progress=progress,
        display=display,
        journal=journal,
        tars=batches.stored,
        find_rows=batches.stored.find_rows,
        on_cluster=on_cluster,
    )

    options = _without_secrets(recipe).model_dump(mode="json")
    journal.write("run", run=batches.run.name, source=batches.listing.source, recipe=options)
    try:
        scheduler.run(batches.find(scheduler.background.retry))
        progress.complete = True
        journal.write("ended", annotated=progress.annotated)
    except BaseException as error:
        journal.write("stopped", why=str(error) or type(error).__name__)
        raise
    finally:
        display.close()
        progress.write(folders.out)
        journal.flush()

    for scratch_folder in artifacts_folders(folders.out):
        remove_leftovers(scratch_folder, keep=lambda batch: False)
    return progress


def _write_left_out(listing: sources.Listing, target: Output) -> None:
    """Saves a CSV of the files that were skipped in the search for input videos, or deletes it if none were.

    Does nothing if the search has not finished.
    """
    table = listing.left_out_table()
    if table:
        files.write_whole(target.uri(left_out.FILE_NAME), table)
    elif table is not None:
        files.remove(target.uri(left_out.FILE_NAME))


def _refuse_no_clips(progress: Progress, source: str) -> None:
    """Raises InputError with the most common reasons if no clip at all was labeled."""
    if progress.annotated != 0:
        return

    reasons = (progress.screened + progress.failed).most_common(3)
    why = "; ".join(f"{count} {reason}" for reason, count in reasons) or "no clip was found"
    example = f", for example {progress.examples[reasons[0][0]][0]}" if reasons else ""
    advice = f". {RETRY_ADVICE}" if progress.failed else ""
    raise InputError(f"{source}: {number(progress.videos, 'video')} gave no annotated clip ({why}{example}){advice}")


def _report_unreplaced(progress: Progress, problems: list[str], dataset_folder: str) -> None:
    """Reports why existing clips could not be relabeled or updated.

    The last problem is raised as an InputError, and the others are printed as warnings.
    """
    if progress.outdated:
        failed = f"{number(progress.outdated, 'finished clip')} could not be labeled again"
        advice = f"Run {messages.command('status', dataset_folder)} to see why. {RETRY_ADVICE}"
        problems = [f"{dataset_folder}: {failed}, so the earlier labels are kept. {advice}", *problems]
    for problem in problems[:-1]:
        messages.warning(problem)
    if problems:
        raise InputError(problems[-1])

"""`worldreel annotate`: SOURCE -> manifest -> clips -> shards.

It can be killed at any time; the same command resumes where it stopped.
"""

import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace

from ...shared import files, output
from ...shared.errors import InputError
from ...shared.files import memo
from ...shared.output import Output, kinds
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards import undecided
from .. import sources
from ..dataset import manifest, shard_statistics
from ..dataset.batch import Folders, artifacts_folder, artifacts_folders, remove_leftovers
from ..dataset.journal import Journal
from ..dataset.progress import Progress
from ..engine.workers.pool import WorkerPool
from ..maintain import changes, earlier_footage, folder, replacement
from ..maintain.stored import DatasetContents
from ..recipes import AnnotateRecipe
from ..sources import left_out
from . import given_labels, pools, preflight, remembered_splits, resuming, source_listing
from .batches import OpenBatches
from .failed_start import EarlierRecipe
from .options import complete_recipe
from .scheduling.display import Display
from .scheduling.scheduler import Scheduler
from .summary import RETRY_ADVICE, Summary, describe_formats


def annotate(
    source: str,
    out: str,
    recipe: AnnotateRecipe,
    *,
    inline: bool = False,
    address: str | None = None,
    retry: str | None = None,
    redo: bool = False,
    changed: str | None = None,
    limit: int | None = None,
    video_folder: str | None = None,
    split: str | None = None,
    start_pool: Callable[[], WorkerPool] | None = None,
) -> Summary:
    """Cuts and labels every video of `source`, and writes shards to the dataset folder `out`. It resumes earlier work.

    Args:
        recipe: The options. The command line gets them from `options.resolve_recipe`.
        inline: Whether to do the work in this process, for debugging.
        address: The address of a Ray cluster.
        retry: `failed` or `quarantined`, to try such clips again.
        redo: Whether to relabel a dataset that was made with another recipe.
        changed: `keep` or `replace`, to decide about the earlier clips of the videos whose content has changed.
        limit: The largest number of videos in the dataset.
        video_folder: The folder at which the relative paths of a list start.
        split: `train`, `validation` or `test`, to state the split of all videos of the source.
        start_pool: Creates a pool that replaces the recipe's workers.

    Raises:
        InputError: If annotation cannot start or continue, has labeled no clip, or could not replace a finished one.
        StorageError: If storage stays unavailable.
    """
    if retry not in (None, "failed", "quarantined"):
        raise InputError(f"--retry {retry}: expected failed or quarantined")
    if changed not in (None, "keep", "replace"):
        raise InputError(f"--changed {changed}: expected keep or replace")

    started_at = time.monotonic()
    source = sources.canonical(source)
    dataset_folder = files.absolute(out)
    on_cluster = address is not None

    # 1. Check the folder, the videos and this machine, before anything is written.
    output.check(dataset_folder, kinds.ANNOTATION)
    recipe = complete_recipe(recipe, source, dataset_folder)
    listing = _list_videos(source, dataset_folder, recipe, video_folder, split)
    skipped_stages = given_labels.choose_skipped_stages(listing, recipe)
    preflight.check_annotators(recipe, skipped_stages)
    preflight.check_device(recipe, skipped_stages, on_cluster=on_cluster)
    preflight.check_codecs()
    if not redo:  # the saved count may lag behind, so `begin_run` looks for the clips themselves
        resuming.refuse_other_recipe(dataset_folder, recipe, lambda: Progress.find(dataset_folder).annotated > 0)

    with manifest.remembered(dataset_folder), folder.open_for_writing(dataset_folder) as target:
        # 2. Record the recipe and the changes of the source.
        earlier_recipe = EarlierRecipe(target, recipe)
        previous_setup, source_changes = resuming.begin_run(
            target, listing, recipe, redo=redo, retry=retry, changed=changed
        )
        if remembered_splits.record(dataset_folder, listing, source_changes.moved) and source_changes.num_new:
            listing = _list_videos(source, dataset_folder, recipe, video_folder, split)
        artifacts = artifacts_folder(dataset_folder, recipe.fleet.scratch, on_cluster=on_cluster)
        folders = Folders(out=dataset_folder, artifacts=artifacts)
        stored = DatasetContents(target)
        batches = OpenBatches(stored, listing, source_changes, size=recipe.fleet.videos_per_shard, limit=limit)

        # 3. Cut, label and pack the unfinished videos. Each worker runs a `TaskRunner` of worker.py.
        with earlier_recipe.restored_after_failure(batches.progress):
            revisions = resuming.pin_revisions(target, recipe, skipped_stages, on_cluster=on_cluster, redo=redo)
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
            new_clips = _label_batches(batches, recipe, folders, start_pool, Display(out, recipe.cut), on_cluster)
        _write_left_out(listing, target)

        # 4. Replace the clips that were labeled again, count the results, and clean up.
        progress, problems = _replace_earlier_clips(target, batches, source_changes)
        if changed == "replace" and undecided.read(dataset_folder):
            problems += earlier_footage.delete_replaced(target)
            progress = DatasetContents(target).count_again()
        elif question := undecided.describe(dataset_folder):
            problems.append(question)
        can_redo = not source_changes.found[changes.Finding.MISSING]
        summary = _summarize(target, progress, listing, recipe, out, can_redo=can_redo)
        if summary.failed and source_changes.gone_keys:
            summary = replace(summary, gone_failures=source_changes.count_gone_failures(DatasetContents(target)))
        if limit is None:  # the videos after a trial may give clips
            earlier_recipe.forget_if_all_skipped(progress)
        else:
            summary = replace(summary, rows_of_trial=listing.num_listed + summary.bad_rows)
        for written_folder in (dataset_folder, folders.shards, target.uri("manifest")):
            files.sweep(written_folder)  # partial files of killed workers and schedulers

    # 5. Fail if the dataset is empty or outdated.
    _refuse_no_clips(progress, source)
    _report_unreplaced(progress, problems + source_changes.describe_outdated(source), dataset_folder)
    return replace(summary, new_clips=new_clips, seconds=time.monotonic() - started_at)


def _list_videos(
    source: str, dataset_folder: str, recipe: AnnotateRecipe, video_folder: str | None, split: str | None
) -> sources.Listing:
    """Starts to list the videos of a source.

    Raises InputError if the source cannot be used. It may be missing if the dataset already exists.
    """
    listing = source_listing.open_listing(source, dataset_folder, recipe, video_folder, split)
    try:
        is_bucket_folder = source.startswith("s3://") and files.is_folder(source)
        with memo.remembered(source) if is_bucket_folder else nullcontext():
            sources.check(listing, writes_captions=any("caption" in stage.provides for stage in recipe.plan.stages))
    except files.NotFound:
        if not files.exists(files.join(dataset_folder, "recipe.yaml")):  # a finished dataset needs no source
            raise
    return listing


def _label_batches(
    batches: OpenBatches,
    recipe: AnnotateRecipe,
    folders: Folders,
    start_pool: Callable[[], WorkerPool],
    display: Display,
    on_cluster: bool,
) -> int:
    """Runs the scheduler until all videos are labeled and packed into shards, and deletes the temporary files.

    It updates `batches.progress`, and returns the number of clips that it has labeled.
    """
    progress = batches.progress
    timed_before = progress.timed_clips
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

    options = resuming.without_secrets(recipe).model_dump(mode="json")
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
    return progress.timed_clips - timed_before


def _write_left_out(listing: sources.Listing, target: Output) -> None:
    """Saves a CSV of the files that were skipped in the search for input videos, or deletes it if none were.

    Does nothing if the search has not finished.
    """
    table = listing.left_out_table()
    if table:
        files.write_whole(target.uri(left_out.FILE_NAME), table)
    elif table is not None:
        files.remove(target.uri(left_out.FILE_NAME))


def _replace_earlier_clips(
    target: Output, batches: OpenBatches, source_changes: changes.SourceChanges
) -> tuple[Progress, list[str]]:
    """Commits the clips that were labeled again in place of their earlier versions.

    Returns the dataset's progress afterwards, and messages about what could not be replaced.
    """
    stored = batches.stored
    if stored.is_redo and not source_changes.replacing:
        _refuse_no_clips(batches.progress, batches.listing.source)
    if not stored.is_redo and not any(map(stored.is_replacing, stored.by_batch)):
        return batches.progress, []

    problems = replacement.commit(target, source_changes.replacing)
    return DatasetContents(target).count_again(), problems


def _summarize(
    target: Output,
    progress: Progress,
    listing: sources.Listing,
    recipe: AnnotateRecipe,
    folder_as_given: str,
    *,
    can_redo: bool,
) -> Summary:
    """Counts the videos, the clips and the leftover footage of the whole dataset."""
    source_time = shard_statistics.count_source_time(target.folder, target.results)
    return Summary(
        videos=progress.videos,
        annotated=progress.annotated,
        screened=progress.screened.total(),
        failed=progress.failed.total(),
        videos_failed=progress.videos_failed,
        videos_partly_used=progress.videos_partly_used,
        out=folder_as_given,
        bad_rows=listing.left_out.num_bad_rows,
        leftover_share=source_time.leftover / (source_time.total or 1),
        can_redo=can_redo,
        formats=describe_formats(*shard_statistics.count_formats(target.folder, target.results)),
        cut=recipe.cut,
    )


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

"""`worldreel annotate`: SOURCE -> manifest -> clips -> shards.

It can be killed at any time; the same command resumes where it stopped.
"""

import itertools
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from pipelines import sources
from pipelines.annotate import preflight, status
from pipelines.annotate.redo import conflicts, label_keys
from pipelines.engine import manifest
from pipelines.engine.journal import Journal
from pipelines.engine.manifest import Manifest, Run, Shard
from pipelines.engine.progress import Display, Progress
from pipelines.engine.scheduler import Scheduler
from pipelines.engine.shard import Folders, artifacts_folder, artifacts_folders, remove_leftovers, video_key
from pipelines.engine.tars import Tars
from pipelines.engine.tasks import Worker
from pipelines.engine.workers.pool import InlinePool, LocalPool, WorkerPool, this_machine
from pipelines.engine.workers.sizing import Machine, fit_workers
from pipelines.maintain import changes, folder, replacement
from pipelines.maintain.options import label_options, stored_options
from pipelines.maintain.stored import Stored
from pipelines.sources import left_out
from pipelines.sources.lists import Entry
from shared import config, files, output
from shared.errors import InputError
from shared.files import addresses
from shared.output import Output, kinds
from shared.process import terminal
from shared.process.terminal import number

if TYPE_CHECKING:
    from rich.console import Console

    from pipelines.recipes import AnnotateRecipe

log = logging.getLogger(__name__)


_BYTES_PER_PIXEL = 150
"""Memory per pixel of every frame while a clip is annotated: frames, labels and intermediate results."""
_PROCESS_BYTES = 2 << 30
"""The memory of a process with torch and the other libraries, before it gets a clip."""
_WORKER, _NETWORKS = "pipelines.annotate.worker:TaskRunner", "pipelines.annotate.worker:load_networks"

_RETRY_ADVICE = "after fixing the cause or updating worldreel, add --retry failed"


@dataclass(frozen=True, kw_only=True)
class Summary:
    """Counts of videos and clips, including the work that was done before `annotate` resumed."""

    videos: int
    annotated: int
    screened: int
    failed: int
    """The clips and videos that failed; each has a row in the index with the reason."""
    videos_partly_used: int
    out: str

    def __str__(self) -> str:
        text = (
            f"{number(self.annotated, 'clip')} annotated, {self.screened} screened out, {self.failed} failed, "
            f"from {number(self.videos, 'video')}, all committed"
        )
        if self.failed:
            text += f"\n`{status.command(self.out)}` says what failed; {_RETRY_ADVICE}"
        if self.videos_partly_used:
            verb = "was" if self.videos_partly_used == 1 else "were"
            text += (
                f"\n{number(self.videos_partly_used, 'video')} {verb} used only in part: `{status.command(self.out)}`"
            )
        return text


def annotate(
    source: str,
    out: str,
    recipe: "AnnotateRecipe",
    *,
    inline: bool = False,
    address: str | None = None,
    retry: str | None = None,
    redo: bool = False,
    limit: int | None = None,
    console: "Console | None" = None,
    start_pool: Callable[[], WorkerPool] | None = None,
) -> Summary:
    """Cut, screen and annotate every video of SOURCE into shards under OUT, or resume doing so.

    `retry` (`failed`, `quarantined`) repeats such clips. `redo` allows a recipe that differs from OUT's. `start_pool`
    replaces the recipe's workers. Raises InputError or StorageError, one sentence, if annotation cannot start or continue,
    has labeled no clip, or could not replace a finished one.
    """
    from pipelines.recipes import for_source

    if retry not in (None, "failed", "quarantined"):
        raise InputError(f"--retry {retry}: expected failed or quarantined")
    source, out = sources.canonical(source), files.absolute(out)
    recipe = for_source(recipe, source)
    listing = sources.Listing(source, recipe.source)
    try:
        sources.check(listing, writes_captions=any("caption" in stage.provides for stage in recipe.plan.stages))
    except files.NotFound:
        if not files.exists(files.join(out, "recipe.yaml")):  # an OUT whose videos are all done needs no source
            raise
    for annotator in recipe.annotators:
        annotator.check()
    output.check(out, kinds.ANNOTATION)
    preflight.check_device(recipe.plan, on_cluster=address is not None)
    preflight.check_codecs()
    if not redo:
        _refuse_other_recipe(out, recipe)
    with folder.write(out) as target:
        files.check_writable(out)
        run, earlier = _choose_run(target, source, recipe, redo=redo)
        changed = changes.follow(listing, target)
        if earlier is not None:
            replacement.refuse_losing_clips(target, run)
        replacement.begin_run(target, run)
        files.write_whole(target.uri("recipe.yaml"), config.save(recipe))
        if retry is not None:
            replacement.begin_retry(target, retry)
        folders = Folders(
            out=out, artifacts=artifacts_folder(out, recipe.fleet.scratch, on_cluster=address is not None)
        )
        start_pool = start_pool or _pool_starter(recipe, source, folders, earlier, inline=inline, address=address)
        stored, display, troubles = Stored(target), Display(out, console), []
        progress = _finish_shards(
            stored, recipe, listing, changed, folders, limit=limit, start_pool=start_pool, display=display
        )
        if (table := listing.left_out_table()) is not None:
            uri = target.uri(left_out.FILE_NAME)
            if table:
                files.write_whole(uri, table)
            else:
                files.remove(uri)
        if stored.is_redo and not changed.replacing:
            _refuse_no_clips(progress, source)
        if stored.is_redo or any(map(stored.is_replacing, stored.by_shard)):
            troubles = replacement.commit(target, changed.replacing)
            progress = Stored(target).count_again()
        for place in (out, folders.shards, target.uri("manifest")):
            files.sweep(place)  # partial files of killed workers and schedulers
    _refuse_no_clips(progress, source)
    return _summary(progress, troubles, out)


def _refuse_other_recipe(out: str, recipe: "AnnotateRecipe") -> None:
    """Raises InputError with the first option that affects labels and differs from OUT's recipe."""
    if not (manifest.list_files(out) and (saved := manifest.saved_recipe(out))):
        return
    for path, (old, new) in conflicts(config.load(type(recipe), saved).model_dump(mode="json"), recipe).items():
        advice = "choose another folder, or add --redo to relabel it"
        raise InputError(f"{out}: was annotated with another recipe ({path}: {old}, now {new}); {advice}")


def _choose_run(target: Output, source: str, recipe: "AnnotateRecipe", *, redo: bool) -> tuple[Run, Run | None]:
    """The setup for this recipe, new or resumed, and the setup of another recipe that it replaces."""
    tars, options, versions = Tars(target), label_options(recipe), recipe.plan.versions()
    runs = [run for run in (tars.run, tars.current_run) if run and tars.current_run]
    run = next((run for run in runs if stored_options(run.recipe) == options and run.versions == versions), None)
    if run is None and not redo:
        run = next((run for run in runs if not conflicts(run.recipe, recipe)), None)
    if run and (changed := ", ".join(name for name, version in versions.items() if run.versions.get(name) != version)):
        advice = "Finished clips keep their labels; --redo labels them again."
        log.warning(f"{target.folder} was started with other versions of these stages: {changed}. {advice}")
    run = run or Run.of(runs[0].source if runs else source, options, versions, label_keys(recipe))
    return run, tars.current_run if tars.current_run and tars.current_run.name != run.name else None


def _pool_starter(
    recipe: "AnnotateRecipe", source: str, folders: Folders, earlier: Run | None, *, inline: bool, address: str | None
) -> Callable[[], WorkerPool]:
    """A function that starts workers in this process, on this machine or on a cluster."""
    reused = {earlier.name: earlier.keys} if earlier else {}
    place = sources.place(source)
    local = (uri for uri in (place, files.join(folders.out, "recipe.yaml")) if uri and files.has_path(uri))
    shared = () if address is None else tuple(filter(files.exists, local))
    arguments: dict[str, Any] = {"source": addresses.signed(place), "earlier": reused, "shared": shared}

    def start() -> WorkerPool:
        if inline:
            return InlinePool(worker(recipe, annotates=True, **arguments))
        if address is None:
            return LocalPool(workers(recipe, None, **arguments))
        from pipelines.engine.ray_pool import RayPool

        pool = RayPool(address)
        pool.workers = workers(recipe, pool.machines(), **arguments)
        return pool

    return start


def workers(recipe: "AnnotateRecipe", cluster: list[Machine] | None, **arguments: Any) -> list[Worker]:
    """The workers for the machines of a cluster, or without one for this machine. Raises InputError if they do not fit."""
    annotator, assistant = (worker(recipe, annotates=annotates, **arguments) for annotates in (True, False))
    machines = [this_machine(with_gpus=annotator.gpus > 0)] if cluster is None else cluster
    annotator = _with_network_process(annotator, recipe)
    return fit_workers(annotator, assistant, recipe.fleet, machines, grows=cluster is not None)


def worker(recipe: "AnnotateRecipe", *, annotates: bool, **arguments: Any) -> Worker:
    """A worker process with the recipe's annotators, or one that only cuts and packs.

    The recipe fixes its number of threads, so that labels do not depend on the machine.
    """
    cpus = max(annotator.cpus for annotator in recipe.annotators) if annotates else 1.0
    threads = max(1, int(cpus))
    arguments |= {"recipe": recipe.model_dump(mode="json"), "annotates": annotates, "threads": threads}
    return Worker(
        factory=_WORKER,
        arguments=arguments,
        kinds=frozenset(("pack", "annotate", "cut") if annotates else ("pack", "cut")),
        threads=threads,
        cpus=cpus,
        gpus=max(annotator.gpus for annotator in recipe.annotators) if annotates else 0.0,
        # the scheduler lets the clips in flight take half of a machine's memory
        memory_bytes=max(_PROCESS_BYTES + _clip_bytes(recipe), 2 * _clip_bytes(recipe)),
        limits=recipe.fleet,
    )


def _with_network_process(annotator: Worker, recipe: "AnnotateRecipe") -> Worker:
    """The worker with a network process for the stages that `fleet.share_networks` selects, if there are any."""
    stages, choice = recipe.plan.stages, recipe.fleet.share_networks
    shared = [stage for stage in stages if stage.is_shareable and (stage.gpus if choice is None else choice)]
    if not shared:
        return annotator
    arguments = {name: annotator.arguments[name] for name in ("recipe", "threads")}
    networks = replace(annotator, factory=_NETWORKS, arguments=arguments | {"stages": [stage.name for stage in shared]})
    return replace(annotator, networks=networks, gpus=max(stage.gpus for stage in stages if stage not in shared))


def _clip_bytes(recipe: "AnnotateRecipe") -> int:
    return recipe.cut.frames * recipe.cut.height * recipe.cut.width * _BYTES_PER_PIXEL


def _finish_shards(
    stored: Stored,
    recipe: "AnnotateRecipe",
    listing: sources.Listing,
    changed: changes.Changes,
    folders: Folders,
    *,
    limit: int | None,
    start_pool: Callable[[], WorkerPool],
    display: Display,
) -> Progress:
    """Runs the scheduler on the batches that are not committed yet. The progress counts the committed ones too."""
    run, journal, progress = stored.run, Journal(folders.out), stored.count()
    assert run is not None
    for place in artifacts_folders(folders.out):
        remove_leftovers(place, keep=lambda shard: shard.startswith(run.name) and not stored.is_finished(shard))

    def list_videos() -> Iterator[Entry]:
        try:
            return changed.without_left_out(iter(listing))
        except files.NotFound:
            if not 0 < recorded.num_shards == progress.shards_committed:
                raise
            log.warning(f"{listing.source} no longer exists; all videos that were found in it are annotated")
            return iter(())

    def list_shards() -> Iterator[Shard]:
        for shard in recorded.shards(scheduler.retry_storage):
            recorded.report(progress)
            entries = tuple(changed.replacing.get(entry.key, entry) for entry in shard.entries)
            if stored.state(shard.name) is not None:
                entries = scheduler.retry_storage(
                    partial(_to_label_again, stored, replace(shard, entries=entries), progress)
                )
            if entries:
                yield replace(shard, entries=entries)
            else:
                scheduler.retry_storage(partial(stored.finish, shard.name))
                progress.shards_committed += 1

    def start() -> WorkerPool:
        pool = start_pool()
        preflight.check_room(folders.artifacts, _clip_bytes(recipe), len(pool.workers))
        return pool

    size = recipe.fleet.videos_per_shard
    recorded = Manifest(
        folders.out, run, list_videos, videos_per_shard=size, limit=limit, is_finished=stored.is_finished
    )
    recorded.report(progress)
    scheduler = Scheduler(
        start,
        folders,
        recipe.fleet,
        clip_bytes=_clip_bytes(recipe),
        progress=progress,
        display=display,
        journal=journal,
        tars=stored,
        find_rows=stored.find_rows,
    )
    journal.write("run", run=run.name, source=listing.source, recipe=recipe.model_dump(mode="json"))
    try:
        scheduler.run(list_shards())
        progress.complete = True
        journal.write("ended", annotated=progress.annotated)
    except BaseException as error:
        journal.write("stopped", why=str(error) or type(error).__name__)
        raise
    finally:
        display.update(progress, (), 0, last=True)
        journal.flush()
    for place in artifacts_folders(folders.out):
        remove_leftovers(place, keep=lambda shard: False)
    return progress


def _to_label_again(stored: Stored, shard: Shard, progress: Progress) -> tuple[Entry, ...]:
    """The videos of a reopened batch that have rows to replace. The rows of the others are counted."""
    rows = [stored.find_rows(shard, entry) for entry in shard.entries]
    is_open = [
        video_key(entry) in stored.changed or any(row["is_replaced"] for row in found)
        for entry, found in zip(shard.entries, rows)
    ]
    progress.add_rows(row for found, again in zip(rows, is_open) if not again for row in found)
    return tuple(itertools.compress(shard.entries, is_open))


def _refuse_no_clips(progress: Progress, source: str) -> None:
    if progress.annotated == 0:
        reasons = (progress.screened + progress.failed).most_common(3)
        why = "; ".join(f"{times} {reason}" for reason, times in reasons) or "no clip was found"
        example = f", for example {progress.examples[reasons[0][0]][0]}" if reasons else ""
        advice = f"; {_RETRY_ADVICE}" if progress.failed else ""
        raise InputError(
            f"{source}: {number(progress.videos, 'video')} gave no annotated clip ({why}{example}){advice}"
        )


def _summary(progress: Progress, troubles: list[str], out: str) -> Summary:
    """Raises InputError if finished clips could not be replaced."""
    if progress.outdated:
        failed = f"{number(progress.outdated, 'finished clip')} could not be labeled again"
        advice = f"`{status.command(out)}` says why, and --retry failed tries again"
        troubles.insert(0, f"{out}: {failed}, so the earlier labels are kept; {advice}")
    for trouble in troubles[:-1]:
        log.warning(terminal.plain(trouble))
    if troubles:
        raise InputError(troubles[-1])
    return Summary(
        videos=progress.videos,
        annotated=progress.annotated,
        screened=progress.screened.total(),
        failed=progress.failed.total(),
        videos_partly_used=progress.videos_partly_used,
        out=out,
    )

"""Gives the planned shards of a publication to the workers, and commits each one when it is written.

Converting a clip is slow, so each conversion is a task of its own. One further task then packs the shard. If packing
fails, each clip is checked alone, and the shard is packed again without those that fail. A failed clip that is already
published is taken from the publication instead, which may hold its last intact copy.
"""

import functools
import shutil
import tempfile
from collections import deque
from collections.abc import Collection, Iterator

from ....shared import config, files
from ....shared.errors import InputError
from ....shared.output import Output
from ....shared.shards import current
from ...engine.cpu_workers import CpuWorkers, make_task
from ...engine.tasks import Done, Failure, Task
from ...maintain.publications import conversions_folder
from ..origin import SourceDataset
from . import existing, plan
from .data_card import PublicationSummary
from .plan import PlannedShard
from .staged_rows import PlannedClip, read_rows
from .worker import PublishArguments, Publisher, conversion_name

_MAX_INLINE_BYTES = 64 << 20
_MAX_INLINE_PIXELS = 4_000_000
"""Copying so many bytes, and converting so many pixels, takes less time than starting a worker process."""


def write_shards(
    target: Output,
    origin: SourceDataset,
    planned: list[PlannedShard],
    published: PublicationSummary,
    *,
    workers: int | None,
    address: str | None,
) -> list[str]:
    """Writes the new and changed shards of a dataset that is being published, in parallel.

    The new shards replace the old ones only when the caller marks them as current.

    Args:
        target: The locked output folder.
        origin: The dataset to publish.
        planned: All output shards, including those that are up to date.
        published: The summary of the planned clips. Clips that fail are noted in it.
        workers: The number of worker processes. The default is one per CPU core, as far as memory allows.
        address: The address of a Ray cluster, or None to work on this machine.

    Returns:
        The keys in `target.results` of all shards that make up the new version.
    """
    converted_names = files.sizes(conversions_folder(target.folder))
    jobs = [_ShardJob(shard, converted_names) for shard in planned]
    unwritten_jobs = [job for job in jobs if job.shard.clips]

    dataset_shards = files.absolute(origin.shards)
    with CpuWorkers(
        Publisher,
        {"dataset_shards": dataset_shards, "publication_folder": target.folder, "codec": published.codec},
        activity="Publishing",
        total_clips=published.clips,
        workers=workers,
        address=address,
        inputs=[dataset_shards],
        outputs=[target],
        max_inline_clips=published.clips if _is_tiny(planned) else 0,
    ) as cpu_workers:
        cpu_workers.advance(published.clips - sum(len(shard.clips) for shard in planned))
        if unwritten_jobs:
            _JobRunner(target, unwritten_jobs, cpu_workers).run()

    files.remove_folder(conversions_folder(target.folder))
    files.sweep(target.uri("shards"))  # a worker that was killed leaves a temporary file
    for job in unwritten_jobs:
        job.report_failures(published)
    return [job.key for job in jobs if not job.has_lost_all_clips]


class _ShardJob:
    """Tracks one shard during publishing: the clips that must still be re-encoded or checked, and those that failed."""

    def __init__(self, shard: PlannedShard, converted_names: Collection[str]) -> None:
        """Starts tracking a shard that is to be published.

        `converted_names` lists the clip files that an interrupted `publish` has already re-encoded, which are reused.
        """
        self.shard = shard
        self.to_convert = [
            clip
            for clip in shard.clips
            if clip.needs_conversion and conversion_name(shard.fingerprint, clip) not in converted_names
        ]
        self.to_check: list[PlannedClip] = []

        self.has_failed_to_pack = False
        self.is_committed = False
        self.num_open_tasks = 0
        self.num_uncounted_clips = len(shard.clips)
        """The number of clips that no task has added to the progress bar yet."""
        self.failures: dict[str, str] = {}
        """The reason why each failed clip could not be taken from the dataset, by its ID."""
        self.published_tars: dict[str, str] = {}
        """The tar of the existing publication from which a failed clip is taken instead, by the clip's ID."""

    @property
    def fingerprint(self) -> str:
        """The planned fingerprint, or another one if clips have failed, so that the next command tries them again."""
        if not self.failures:
            return self.shard.fingerprint
        return config.digest([self.shard.fingerprint, sorted(self.failures), sorted(self.published_tars)])

    @property
    def name(self) -> str:
        return plan.shard_name(self.shard.stem, self.fingerprint)

    @property
    def key(self) -> str:
        return f"shards/{self.name}"

    @property
    def remaining_clips(self) -> list[PlannedClip]:
        return [clip for clip in self.shard.clips if not self._is_lost(clip)]

    @property
    def has_lost_all_clips(self) -> bool:
        return bool(self.failures) and not self.remaining_clips

    def open_task(self, step: str, clips: list[PlannedClip]) -> Task:
        """Creates a worker task that converts, checks or packs these clips of the shard, and counts it as pending."""
        num_counted = min(len(clips), self.num_uncounted_clips)
        self.num_uncounted_clips -= num_counted
        self.num_open_tasks += 1

        arguments: PublishArguments = {
            "step": step,
            "stem": self.shard.stem,
            "name": self.name,
            "fingerprint": self.shard.fingerprint,
            "rows_uri": self.shard.rows_uri,
            "clips": [tuple(clip) for clip in clips],
            "published_tars": dict(self.published_tars),
        }
        return make_task(f"{step} {self.name} {clips[0].id}", arguments, num_clips=num_counted)

    def report_failures(self, published: PublicationSummary) -> None:
        """Adds this shard's failed clips to the summary of a publishing run.

        They are also subtracted from the totals, unless a previously published copy could be used in their place.
        """
        published.failures |= dict(sorted(self.failures.items()))
        published.carried_over.update(self.published_tars)

        lost_clips = list(filter(self._is_lost, self.shard.clips))
        if lost_clips:
            for row in read_rows(self.shard.rows_uri, lost_clips):
                published.remove(row)

    def _is_lost(self, clip: PlannedClip) -> bool:
        return clip.id in self.failures and clip.id not in self.published_tars


class _JobRunner:
    """Schedules the worker tasks that check, re-encode and pack the shards of a published dataset."""

    def __init__(self, target: Output, jobs: list[_ShardJob], cpu_workers: CpuWorkers) -> None:
        self._target = target
        self._jobs = {job.shard.stem: job for job in jobs}
        self._cpu_workers = cpu_workers
        self._ready_to_pack = deque[_ShardJob]()
        self._free_packing_slots = _count_packing_slots(target, [job.shard for job in jobs])

    def run(self) -> None:
        """Writes the pending shards of a published dataset on the workers, and records each one when it is packed.

        A shard's clips are first checked or re-encoded where needed, and then packed into a tar. Each step begins when
        all the shard's tasks of the previous step have finished.
        """
        self._target.reserve([file for job in self._jobs.values() for file in current.files_of(job.name)])

        for task, outcome in self._cpu_workers.run(self._first_tasks()):
            job = self._jobs[task.arguments["stem"]]
            job.num_open_tasks -= 1
            if task.arguments["step"] == "pack":
                self._finish_packing(job, outcome)
            elif isinstance(outcome, Failure):
                self._fail_clip(job, PlannedClip(*task.arguments["clips"][0]), outcome)

            if not job.num_open_tasks:
                for next_task in self._next_tasks(job):
                    self._cpu_workers.add(next_task)

    def _first_tasks(self) -> Iterator[Task]:
        # Clips that failed last time are checked first. If they still fail, their shard need not be written again.
        failed_ids = {clip_id for result in self._target.results.values() for clip_id in result.facts.get("failed", ())}
        for job in self._jobs.values():
            job.to_check = [clip for clip in job.shard.clips if clip.id in failed_ids]
            yield from self._next_tasks(job)

    def _next_tasks(self, job: _ShardJob) -> list[Task]:
        """Advances a shard to its next step (checking, converting or packing), and returns the new worker tasks.

        Only a limited number of shards is packed at once, so the tasks may also pack shards that were waiting.
        """
        tasks = []
        job.to_convert = [clip for clip in job.to_convert if clip not in job.to_check]  # a check converts too
        if job.to_check:
            tasks = [job.open_task("check", [clip]) for clip in job.to_check]
            job.to_check = []
        elif (
            job.is_committed or job.has_lost_all_clips or plan.is_written(self._target, job.shard.stem, job.fingerprint)
        ):
            self._cpu_workers.advance(job.num_uncounted_clips)
        elif job.to_convert:
            tasks = [job.open_task("convert", [clip]) for clip in job.to_convert]
            job.to_convert = []
        else:
            self._ready_to_pack.append(job)

        while self._ready_to_pack and self._free_packing_slots:
            tasks.append(self._start_packing(self._ready_to_pack.popleft()))
        return tasks

    def _start_packing(self, job: _ShardJob) -> Task:
        self._free_packing_slots -= 1
        if job.failures:  # they have changed the shard's name
            self._target.reserve(current.files_of(job.name))
        return job.open_task("pack", job.remaining_clips)

    def _finish_packing(self, job: _ShardJob, outcome: Done | Failure) -> None:
        """Handles the outcome of a worker's attempt to write a shard's tar file.

        On success, the shard is recorded as finished. After a failure, its clips are queued to be checked one by one,
        so that the next attempt can omit the bad ones. A second failure raises InputError.
        """
        self._free_packing_slots += 1
        if isinstance(outcome, Done):
            self._commit(job)
        elif job.has_failed_to_pack:
            raise InputError(
                f"{self._target.uri(job.key)}.tar: could not be written, although each of its clips can be read "
                f"({outcome.message}). Fix the cause, and repeat the command to resume."
            )
        else:
            job.has_failed_to_pack = True
            job.to_check = job.remaining_clips

    def _commit(self, job: _ShardJob) -> None:
        """Records a finished shard, and the IDs of its failed clips, in the output folder's commit log.

        A new shard is marked as current only later, when all shards have been written.
        """
        previous = self._target.results.get(job.key)
        is_current = previous is not None and previous.is_current
        facts = {"failed": sorted(job.failures)} if job.failures else {}
        self._target.commit({job.key: current.result_of(job.name, job.fingerprint, is_current=is_current, facts=facts)})
        self._target.snapshot_if_due()
        job.is_committed = True

    def _fail_clip(self, job: _ShardJob, clip: PlannedClip, failure: Failure) -> None:
        """Records that a clip could not be read or re-encoded for publishing.

        If an earlier run has published the clip, that copy is queued to be checked and used instead.
        """
        if clip.id in job.published_tars:  # its published copy is of no use either
            del job.published_tars[clip.id]
            return

        job.failures[clip.id] = failure.message
        if clip.id in self._published_tars:
            job.published_tars[clip.id] = self._published_tars[clip.id]
            job.to_check.append(clip)

    @functools.cached_property
    def _published_tars(self) -> dict[str, str]:
        return existing.find_tars_of_clips(self._target)


def _is_tiny(planned: list[PlannedShard]) -> bool:
    num_bytes = sum(shard.estimated_bytes for shard in planned)
    num_pixels = sum(shard.pixels_to_convert for shard in planned)
    return num_bytes <= _MAX_INLINE_BYTES and num_pixels <= _MAX_INLINE_PIXELS


def _count_packing_slots(target: Output, planned: list[PlannedShard]) -> int:
    """Returns how many shards may be written at once without filling the temporary disk.

    A shard for a bucket is first written to a temporary file, and may take 10 GB. All workers could be on one machine,
    so together they get half of this machine's free space. For a local folder, there is no limit.
    """
    if not files.is_remote(target.folder):
        return len(planned)
    free_bytes = shutil.disk_usage(tempfile.gettempdir()).free
    largest_bytes = max(shard.estimated_bytes for shard in planned)
    return max(free_bytes // 2 // largest_bytes, 1)

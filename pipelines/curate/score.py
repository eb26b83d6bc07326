"""`worldreel tools score`: adds the scores and motion tags that were introduced after a clip was labeled.

Workers measure single clips. The main process commits the index of a shard once all its clips are measured, so an
interrupted command loses only the shards in progress.
"""

import socket
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, TypedDict, cast

from ...curate import measure
from ...curate.missing_scores import InstalledChecks, MissingScores, select_new_scores
from ...curate.report import score_table
from ...shared import files, shards
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards import current, selection
from ...shared.shards.index import SCORE
from ...shared.shards.read_ahead import map_ahead
from ...shared.shards.row_types import ColumnValues, IndexRow, with_columns
from ..dataset import shard_statistics
from ..engine.cpu_workers import CpuWorkers, make_task
from ..engine.tasks import Done, Task

_ATTEMPTS = "score_attempts"
"""The key in a shard's metadata that lists a hash for each clip whose checks need not run again.

After each hash come the plug-ins that returned no value for a score, as in `HASH,exposure`.
"""
_WITHOUT_VALUE = "plug_ins_without_value"
"""The key under which a worker names those plug-ins, beside the new values of a clip's index row."""
_ERRORS = "plug_in_errors"
"""The key under which a worker returns the error message of each plug-in that failed."""
_TINY_DATASET_BYTES = 10 << 20
_MAX_INLINE_CLIPS = 32
"""In a tiny dataset, measuring this many clips takes about as long as starting the workers."""


class ScoreArguments(TypedDict):
    """Asks a worker to measure the scores that one clip lacks."""

    row: IndexRow
    checks: list[str]
    """The names of the checks to run."""
    is_outdated: bool
    """Whether the columns that describe the clip's motion must be computed too."""


def add_scores(out: str, *, workers: int | None = None, address: str | None = None, retry: bool = False) -> int:
    """Adds missing scores and motion tags to a dataset's index, and returns the number of annotated clips.

    Args:
        out: The dataset folder.
        workers: The number of worker processes. The default is one per core.
        address: The address of a Ray cluster. By default, the workers run on this machine.
        retry: Whether to run the checks again on clips that they have already been tried on.

    Raises:
        InputError: If some clips could not be measured. The scores of all others are stored first.
    """
    folder = files.absolute(shards.folder_of(out))
    checks = InstalledChecks()
    with shards.amend(out) as target:
        updates = shards.IndexUpdates(target)
        indexes = _Indexes(updates, folder, only_shard=current.split_uri(out)[1])
        is_tiny = sum(files.sizes(folder).values()) <= _TINY_DATASET_BYTES
        with CpuWorkers(
            Scorer,
            {"folder": folder, "versions": checks.versions},
            activity="Scoring",
            total_clips=indexes.count_clips(),
            workers=workers,
            address=address,
            inputs=[folder],
            max_inline_clips=_MAX_INLINE_CLIPS if is_tiny else 1,
        ) as cpu_workers:
            scoring = _Scoring(indexes, checks, cpu_workers, retry=retry)
            counts = scoring.run()
            updates.close()

    _update_score_table(target.folder)

    summary = f"Added scores to {number(counts['scored'], 'clip')}. {number(counts['complete'], 'clip')} needed none."
    if counts["unmeasured"]:
        summary += f" A score could not be measured for {number(counts['unmeasured'], 'clip')}."
    messages.result(summary)
    scoring.report_plug_ins(out)
    if counts["scored"]:
        messages.next_step(f"{messages.command('curate', out)} to apply the thresholds to the new scores")
    if counts["failed"]:
        raise InputError(
            f"{out}: {number(counts['failed'], 'clip')} could not be scored, for the reasons above. "
            "Restore or remove damaged clips, or fix the check that failed. Then repeat the command."
        )
    return counts["all"]


def _update_score_table(dataset_folder: str) -> None:
    """Updates the report's table of scores, if there is one. It belongs to `curate`, which may be at work."""
    if not score_table.exists(dataset_folder):
        return
    try:
        with selection.write(dataset_folder) as curation:
            score_table.write(curation)
    except InputError as error:
        messages.warning(f"{score_table.PATH} gets the new scores only from the next `curate`.", str(error))


class Scorer:
    """The worker of `worldreel tools score`, which reads one clip per task and measures its missing scores."""

    def __init__(self, *, folder: str, versions: dict[str, str]) -> None:
        """Prepares a worker to score clips. Raises InputError if its checks differ from the main process's.

        `folder` holds the shards, and `versions` has a hash of each check's code, by the check's name.
        """
        import torch

        torch.set_num_threads(1)  # otherwise, sums would depend on the number of cores
        self._folder = folder
        self._checks = InstalledChecks()
        for name, version in versions.items():
            if self._checks.versions.get(name) != version:
                raise InputError(
                    f"The check {name} is missing or different on the machine {socket.gethostname()}. "
                    "Install the same versions of worldreel and of its plug-ins on all machines."
                )

    def __call__(self, task: Task) -> dict[str, Any]:
        """Reads one clip, runs the requested quality checks, and returns the values that its index row lacks."""
        arguments = cast(ScoreArguments, task.arguments)
        row = arguments["row"]
        clip = shards.read_clip(self._folder, row)
        results = self._checks.run_plug_ins(clip, row)
        scores = results.scores
        if built_in_checks := list(filter(self._checks.is_built_in, arguments["checks"])):
            scores = measure.scores(clip, built_in_checks) | scores

        new_scores = select_new_scores(scores, row)
        values: dict[str, Any] = {SCORE + name: float(score) for name, score in new_scores.items()}
        values[_WITHOUT_VALUE] = sorted({*results.without_value, *results.errors})
        values[_ERRORS] = results.errors
        if arguments["is_outdated"]:
            for column, value in shards.motion_columns(clip).items():
                if row.get(column) is None and value is not None:
                    values[column] = value
        return values


@dataclass
class _ShardUpdate:
    """The newly measured scores of one shard's clips, which are collected until its index is rewritten."""

    name: str
    num_waiting_clips: int = 0
    values: dict[str, ColumnValues] = field(default_factory=dict)
    """The new values of the index, by clip ID."""
    attempts: dict[str, list[str]] = field(default_factory=dict)
    """A hash for each clip whose checks need not run again, with the plug-ins that had no value for a score."""


class _Indexes:
    """Reads the shards' Parquet indexes, and writes new scores into them."""

    def __init__(self, updates: shards.IndexUpdates, folder: str, only_shard: str | None) -> None:
        self._updates = updates
        self._folder = folder
        self._names = [only_shard] if only_shard else list(current.list_current(folder))

    def count_clips(self) -> int | None:
        """Returns the number of annotated clips, or None if the folder's record does not have it."""
        facts = [self._updates.read_facts(name) for name in self._names]
        if not all(shard_statistics.FACT in of_shard for of_shard in facts):
            return None
        return sum(of_shard[shard_statistics.FACT].get("annotated", 0) for of_shard in facts)

    def read(self) -> Iterator[tuple[str, list[IndexRow], dict[str, list[str]]]]:
        """Yields each shard's name, the rows of its annotated clips, and the earlier attempts to score them."""
        tars = (current.uris_of(self._folder, name)[0] for name in self._names)
        for name, table in zip(self._names, map_ahead(shards.read_index, tars, self._folder), strict=True):
            rows = [row for row in table.to_pylist() if row["status"] == "annotated"]
            attempts = (text.split(",") for text in self._updates.read_facts(name).get(_ATTEMPTS, "").split())
            yield name, rows, {attempt: plug_ins for attempt, *plug_ins in attempts}

    def write(self, update: _ShardUpdate) -> None:
        """Stores a shard's new scores, and which clips were tried, so that the next run does not measure them again."""
        attempts = sorted(",".join([attempt, *plug_ins]) for attempt, plug_ins in update.attempts.items())
        # The shard's new version must not depend on the order in which its clips finished.
        values = dict(sorted(update.values.items()))
        self._updates.add(update.name, values, {_ATTEMPTS: " ".join(attempts) or None})


class _Scoring:
    """Has workers measure the scores that clips lack, and stores the results shard by shard."""

    def __init__(self, indexes: _Indexes, checks: InstalledChecks, cpu_workers: CpuWorkers, *, retry: bool) -> None:
        self._retry = retry
        self._indexes = indexes
        self._checks = checks
        self._cpu_workers = cpu_workers
        self._updates_by_task: dict[str, _ShardUpdate] = {}
        self._counts = Counter[str]()
        self._skipped_clips_by_plug_in = Counter[str]()
        self._unmeasured_clips_by_plug_in = Counter[str]()
        self._reported_errors: set[tuple[str, str]] = set()

    def run(self) -> Counter[str]:
        """Measures the clips' missing scores on the workers, and saves them a few shards at a time.

        Returns how many of `all` clips were `scored`, needed no score (`complete`), or `failed`. Clips that still lack
        a score are `unmeasured`, even if they have gained another.
        """
        for task, outcome in self._cpu_workers.run(self._make_tasks()):
            update = self._updates_by_task.pop(task.key)
            row = task.arguments["row"]
            if isinstance(outcome, Done):
                self._add_values(update, row, outcome.value)
            else:
                self._counts["failed"] += 1
                messages.warning(f"Clip {row['clip_id']} was not scored: {outcome.message}")

            update.num_waiting_clips -= 1
            if not update.num_waiting_clips:
                self._indexes.write(update)
        return self._counts

    def report_plug_ins(self, dataset_folder: str) -> None:
        """Names the plug-in checks that have left clips without a score, and says how to try them again."""
        advice = f"To try again, run {messages.command('tools', 'score', dataset_folder, '--retry')}."
        for check, num_clips in self._unmeasured_clips_by_plug_in.items():
            messages.warning(f"The check {check} could not measure a score for {number(num_clips, 'clip')}. {advice}")
        for check, num_clips in self._skipped_clips_by_plug_in.items():
            messages.warning(
                f"The check {check} was skipped for {number(num_clips, 'clip')}, where it could not measure a score "
                f"earlier. {advice}"
            )

    def _make_tasks(self) -> Iterator[Task]:
        """Yields a worker task for each clip that may lack a score.

        Without `retry`, a clip is skipped if an earlier run has measured it with the same inputs and checks.
        """
        for name, rows, earlier_attempts in self._indexes.read():
            update = _ShardUpdate(name)
            tasks = []
            for row in rows:
                missing = self._checks.find_missing(row)
                if not missing.checks:
                    self._counts["complete"] += 1
                    continue
                attempt = self._hash_attempt(row, missing)
                if attempt in earlier_attempts and not self._retry:
                    update.attempts[attempt] = earlier_attempts[attempt]
                    plug_ins = sorted({*missing.plug_ins, *earlier_attempts[attempt]})
                    self._skipped_clips_by_plug_in.update(plug_ins)
                    self._counts["unmeasured" if plug_ins or missing.names else "complete"] += 1
                else:
                    arguments = ScoreArguments(row=row, checks=missing.checks, is_outdated=missing.is_outdated)
                    tasks.append(make_task(f"{name}/{row['clip_id']}", arguments))

            self._counts["all"] += len(rows)
            self._cpu_workers.advance(len(rows) - len(tasks))
            update.num_waiting_clips = len(tasks)
            self._updates_by_task |= {task.key: update for task in tasks}
            yield from tasks

    def _add_values(self, update: _ShardUpdate, row: IndexRow, result: ColumnValues) -> None:
        """Adds a clip's newly measured scores to the pending update of its shard's index."""
        values = dict(result)
        plug_ins_without_value = values.pop(_WITHOUT_VALUE, [])
        errors = values.pop(_ERRORS, {})
        if values:
            self._counts["scored"] += 1
            update.values[row["clip_id"]] = values

        for check, error in sorted(errors.items() - self._reported_errors):
            messages.warning(f"The check {check} failed, for example on clip {row['clip_id']}: {error}")
            self._reported_errors.add((check, error))
        if not all(self._checks.has_declared_scores(row, check) for check in errors):
            self._counts["failed"] += 1
            return

        # What is still missing cannot be measured on this clip, so it is not tried again with the same inputs.
        missing = self._checks.find_missing(with_columns(row, values))
        if missing.checks:
            update.attempts[self._hash_attempt(row, missing)] = plug_ins_without_value

        if missing.names or plug_ins_without_value:
            self._counts["unmeasured"] += 1
            self._unmeasured_clips_by_plug_in.update(sorted({*missing.plug_ins, *plug_ins_without_value}))
        elif not values:
            self._counts["complete"] += 1

    def _hash_attempt(self, row: IndexRow, missing: MissingScores) -> str:
        """Hashes what decides whether the missing scores can be measured. Captions and embeddings may come later."""
        versions = [self._checks.versions[check] for check in missing.checks]
        return digest([row["clip_id"], row["caption"], bool(row["embedding"]), missing.names, versions], size=6)

"""`worldreel evaluate audit`: finds wrong labels by comparing them with flow that is measured in each clip's frames.

The report's folder is laid out like a dataset folder. Its index has a row of findings for each clip, and its selection
keeps the clips that are neither wrong nor doubtful. Clips are audited in groups (parts), whose results are reused as
long as their labels do not change.
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence

from ....curate.report.summary import Summary
from ....shared import files, output, shards
from ....shared.errors import InputError
from ....shared.output import Output, RecordEntry, kinds
from ....shared.process import messages
from ....shared.process.terminal import number
from ....shared.shards import current, selection
from ... import sources
from ...engine import tasks as engine_tasks
from ...engine.cpu_workers import CpuWorkers, make_task
from ...export.deletion import show_deleted
from ...export.origin import SourceDataset
from ...export.withdrawal import withdraw_on_refusal
from . import parts, repaired, report, worker
from .parts import AuditPart
from .worker import Task

_PARTS_PER_RESERVATION = 512


def audit(
    source: str,
    to: str,
    *,
    sample: int | None = None,
    repair: str | None = None,
    workers: int | None = None,
    address: str | None = None,
) -> Summary:
    """Checks a dataset's labels against its frames, without ground truth, and writes a report of the errors.

    Args:
        source: A dataset folder, or a dataset given as `KIND:FOLDER`.
        to: The folder for the report.
        sample: Audit only this many clips or scenes, chosen by a hash of their names.
        repair: A folder for a cleaned dataset, with the repaired clips and those that are neither wrong nor doubtful.
        workers: The number of worker processes.
        address: The address of a Ray cluster to run on instead of this machine.

    Raises:
        InputError: If there is nothing to audit, if an output folder cannot be used, if a worker task fails, or if a
            repaired clip could not be updated.
    """
    # The processes of a cluster have other working directories.
    source = sources.canonical(source)
    to = files.absolute(to)
    repair = None if repair is None else files.absolute(repair)
    _check_folders(source, to, repair)

    origin = SourceDataset(source) if sources.parse_dataset(source) is None else None
    with contextlib.ExitStack() as stack:
        if origin is not None and repair is not None:
            stack.enter_context(withdraw_on_refusal(origin, repair, kinds.REPAIR))
        planned_parts, extent = parts.divide_into_parts(source, sample, for_repair=repair is not None)
        report_output = stack.enter_context(output.write(to, kinds.AUDIT))
        report_output.check_names((selection.FILE_NAME, report.PAGE))
        repair_output = None if repair is None else stack.enter_context(output.write(repair, kinds.REPAIR))
        if repair_output is not None:
            repaired.check_plan(repair_output, planned_parts, origin, is_sample=sample is not None)

        while damaged := _audit_parts(source, planned_parts, report_output, repair_output, workers, address):
            planned_parts = [damaged.get(part.key, part) for part in planned_parts]

        leftovers = repaired.Leftovers()
        if repair_output is not None:
            leftovers = repaired.sort_out(repair_output, report_output, planned_parts, origin)
            if origin is not None:
                origin.pass_on(repair_output.folder, leftovers.deleted_ids)
            _commit_parts(repair_output, planned_parts, origin, leftovers.kept_shards)
            show_deleted(leftovers.deleted_ids, repair_output.folder)
        _commit_parts(report_output, planned_parts, origin, {})
        summary, verdicts = report.write(report_output, planned_parts, extent)

    messages.result(*report.describe(summary, verdicts, extent))
    if repair is not None:
        written = sum(len(table) for table in shards.iter_index(repair, ["clip_id"])) - len(leftovers.kept_ids)
        others = " The others are unreadable, doubtful or beyond repair." if written < summary.found else ""
        messages.result(f"Wrote {written} of the {summary.found} clips to {repair}.{others}")
    messages.result(f"Report: {files.join(to, report.PAGE)}")
    report.warn_of_omissions(summary, verdicts)
    if leftovers.kept_ids:
        raise InputError(
            f"{repair}: keeps its earlier copy of {number(len(leftovers.kept_ids), 'clip')} that cannot be read from "
            f"{source}, such as {min(leftovers.kept_ids)}. Restore or remove such clips, and repeat the command."
        )
    if verdicts["wrong"] and repair is None:
        messages.next_step("add `--repair FOLDER` to write a dataset with the errors repaired where that is possible")
    return summary


def _check_folders(source: str, to: str, repair: str | None) -> None:
    """Raises InputError if a folder to write holds something else, or overlaps with what is read."""
    place = sources.place(source)
    inputs = [current.locate(shards.folder_of(place))[0]] if place else []
    output.check(to, kinds.AUDIT, inputs=inputs)
    if repair is not None:
        output.check(repair, kinds.REPAIR, inputs=[*inputs, to])


def _audit_parts(
    source: str,
    planned_parts: Sequence[AuditPart],
    report_output: Output,
    repair_output: Output | None,
    workers: int | None,
    address: str | None,
) -> dict[str, AuditPart]:
    """Audits groups of clips in worker processes, and skips the groups whose results are up to date.

    The new shards stay hidden from readers. Raises InputError if a group fails. If a group turns out to have damaged
    clips, its key is returned with the group to audit in its place.
    """
    targets = [report_output] if repair_output is None else [report_output, repair_output]
    tasks = [
        Task(part, _folder_if_stale(part, report_output), _folder_if_stale(part, repair_output))
        for part in planned_parts
    ]
    tasks = [task for task in tasks if task.report or task.repair]
    num_done = sum(part.size for part in planned_parts) - sum(task.part.size for task in tasks)

    place = sources.place(source)
    failures = []
    damaged = {}
    with CpuWorkers(
        worker.Auditor,
        {},
        activity="Auditing",
        workers=workers,
        address=address,
        inputs=[place] if place else [],
        outputs=targets,
        unit="clip" if sources.parse_dataset(source) is None else "scene",
    ) as cpu_workers:
        if tasks:
            cpu_workers.advance(num_done)
        for finished, outcome in cpu_workers.run(_reserve_shards(tasks, targets)):
            task = Task(**finished.arguments)
            if not isinstance(outcome, engine_tasks.Done):
                failures.append(outcome.message)
                messages.warning(f"{task.part.place}: could not be audited: {outcome.message}")
            elif names := outcome.value.get("unreadable"):
                damaged[task.part.key] = task.part.with_unreadable(names)
            else:
                for target in targets:
                    _commit_finished(target, _parts_for(target, [task]))
    if failures:
        raise InputError(f"The audit is incomplete ({failures[0]}). Fix the cause, and repeat the command to resume.")
    return damaged


def _commit_parts(
    target: Output, planned_parts: Sequence[AuditPart], origin: SourceDataset | None, kept: Mapping[str, RecordEntry]
) -> None:
    """Replaces the shards of an earlier audit with those of this one and `kept`, and records their dataset."""
    facts = {"dataset": origin.identity} if origin else {}
    dropped_results = dict.fromkeys(key for key in target.results if key.startswith("shards/"))
    new_results = {part.key: current.result_of(part.name, part.fingerprint, facts=facts) for part in planned_parts}
    target.commit({**dropped_results, **kept, **new_results})


def _reserve_shards(tasks: Sequence[Task], targets: Sequence[Output]) -> Iterator[engine_tasks.Task]:
    """Yields the tasks that check labels, after logging in each output folder which shard files they will write.

    The log lets the files of a task that never finishes be cleaned up.
    """
    for first in range(0, len(tasks), _PARTS_PER_RESERVATION):
        batch = tasks[first : first + _PARTS_PER_RESERVATION]
        for target in targets:
            target.reserve([name for part in _parts_for(target, batch) for name in current.files_of(part.name)])
        for task in batch:
            yield make_task(task.part.name, task._asdict(), num_clips=task.part.size)


def _folder_if_stale(part: AuditPart, target: Output | None) -> str | None:
    return None if target is None or target.is_up_to_date(part.key, part.fingerprint) else target.folder


def _parts_for(target: Output, tasks: Sequence[Task]) -> list[AuditPart]:
    """Returns the groups of clips for which these tasks write a shard into the folder `target`."""
    return [task.part for task in tasks if target.folder in (task.report, task.repair)]


def _commit_finished(target: Output, finished: Sequence[AuditPart]) -> None:
    """Registers the shards of finished groups of clips for a resumed audit, but keeps them hidden from readers."""
    target.commit({part.key: current.result_of(part.name, part.fingerprint, is_current=False) for part in finished})

"""Commits the results of an export in batches, and lets the workers move their files into place.

A folder can have only one commit whose files are still being moved. The results that arrive meanwhile form the next
batch, so batches grow with the number of workers, and a slow export still commits each clip at once.
"""

import os
from collections.abc import Mapping

from ...shared import files, output
from ...shared.output import Output, RecordEntry, StagedFile
from ...shared.process import heartbeat
from ..engine.cpu_workers import make_task
from ..engine.tasks import Done, Outcome, Task


class CommitQueue:
    """Moves exported files from the workers' staging folders into the export folder, in crash-safe batches.

    Each batch is first written to the folder's transaction log ("committed"), and workers then move its files.
    """

    def __init__(self, target: Output) -> None:
        self._target = target
        self._results: dict[str, RecordEntry] = {}
        self._files_by_key: dict[str, Mapping[str, StagedFile]] = {}
        self._num_moving = 0
        self._have_moves_succeeded = True

    def add(self, key: str, result: RecordEntry, staged_files: Mapping[str, StagedFile]) -> None:
        """Queues an exported clip or shot for the next commit. `staged_files` are those of its files that are new."""
        if staged_files:
            self._files_by_key[key] = staged_files
        if self._target.results.get(key) != result:
            self._results[key] = result

    def commit_batch(self) -> list[Task]:
        """Writes the queued clips to the export's transaction log, and returns tasks that move their files into place.

        It does nothing while the files of the previous batch are still being moved.
        """
        if self._num_moving:
            return []

        contents: dict[str, StagedFile] = {}
        tasks = []
        for key, staged_files in self._files_by_key.items():
            contents |= staged_files
            moves = {staged.uri: self._target.uri(name) for name, staged in staged_files.items()}
            tasks.append(make_task(key, {"moves": moves}, num_clips=0))
        self._target.begin_commit(self._results, contents)

        self._results = {}
        self._files_by_key = {}
        self._num_moving = len(tasks)
        self._have_moves_succeeded = True
        return tasks

    def finish_move(self, outcome: Outcome) -> None:
        """Counts a finished move task. After the batch's last one, it moves any files that failed tasks have left."""
        self._have_moves_succeeded &= isinstance(outcome, Done)
        self._num_moving -= 1
        if not self._num_moving:
            self._target.finish_commit(are_files_moved=self._have_moves_succeeded)


def is_move(task: Task) -> bool:
    return "moves" in task.arguments


def move_files(task: Task) -> None:
    """Moves exported files from their staging folder to their final paths. It runs in a worker."""
    moves: dict[str, str] = task.arguments["moves"]
    for staged_uri, destination in moves.items():
        heartbeat.report_progress()
        output.move_into_place(staged_uri, destination)

    staging = os.path.dirname(next(iter(moves)))
    files.remove_empty(staging, up_to=os.path.dirname(staging))

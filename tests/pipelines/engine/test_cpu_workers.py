"""The workers of `export`, `publish` and the other commands that do CPU work on many clips."""

import os
import shutil
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.support.workers.cpu_tasks import Probe
from worldreel.pipelines.engine import cpu_workers
from worldreel.pipelines.engine.cpu_workers import CpuWorkers, make_task
from worldreel.pipelines.engine.parallel import map_tasks
from worldreel.pipelines.engine.tasks import Done, Failure, Outcome, Task, Worker
from worldreel.pipelines.engine.workers.pool import InlinePool, completed_future
from worldreel.shared import output
from worldreel.shared.errors import InputError
from worldreel.shared.output import kinds


def run(*keys: str, marker: str = "", **options: Any) -> dict[str, Any]:
    with CpuWorkers(Probe, {}, activity="Probing", **options) as workers:
        tasks = (make_task(key, {"marker": marker}) for key in keys)
        return {task.key: outcome for task, outcome in workers.run(tasks)}


def test_a_tiny_job_starts_no_process() -> None:
    assert run("a", "b", max_inline_clips=2)["b"].value["pid"] == os.getpid()


def test_work_in_the_main_process_uses_one_thread_like_a_worker(request: pytest.FixtureRequest) -> None:
    original_threads = torch.get_num_threads()
    request.addfinalizer(lambda: torch.set_num_threads(original_threads))
    torch.set_num_threads(2)

    assert run("a")["a"].value["threads"] == 1
    assert torch.get_num_threads() == 2


@pytest.mark.slow
def test_a_crash_costs_only_its_task_and_a_killed_worker_costs_nothing(tmp_path: Path) -> None:
    outcomes = run("a", "killed", "crash", marker=str(tmp_path / "marker"), workers=2)

    assert {key: type(outcome) for key, outcome in outcomes.items()} == {"a": Done, "killed": Done, "crash": Failure}


def test_a_machine_with_its_own_folder_of_the_same_name_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start_on_other_machine(worker: Worker, *_: object) -> InlinePool:
        shutil.rmtree(tmp_path / ".worldreel/export/staged")
        return InlinePool(worker)

    monkeypatch.setattr(cpu_workers, "start_pool", start_on_other_machine)
    with output.write(tmp_path, kinds.EXPORT) as target, pytest.raises(InputError, match="does not see the same files"):
        run("a", address="auto", outputs=[target])


class FailingPool:
    """A pool of 64 workers, all but the last of which fail in the same way."""

    def __init__(self, failure: Failure) -> None:
        self.workers = [Worker(factory="")] * 64
        self._failure = failure
        self._lost: set[int] = set()

    def start(self, number: int) -> Future[Outcome]:
        return Future() if number in self._lost else completed_future(Done())

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        if number == 63:
            return completed_future(Done())
        self._lost.add(number)
        return completed_future(self._failure)

    def close(self) -> None:
        pass


@pytest.mark.parametrize("was_idle", [False, True])
def test_losing_a_machine_with_many_workers_costs_no_task(was_idle: bool) -> None:
    pool = FailingPool(Failure(kind="vanished", message="lost", starting=was_idle))

    finished = map_tasks(pool, (make_task(str(number), {}) for number in range(100)))

    assert sorted(int(task.key) for task, outcome in finished if isinstance(outcome, Done)) == list(range(100))

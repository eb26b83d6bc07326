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
from worldreel.pipelines.engine.tasks import Done, Failure, FailureKind, Outcome, Task, Worker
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
def test_crash_fails_only_its_own_task_and_an_external_kill_fails_none(tmp_path: Path) -> None:
    outcomes = run("a", "killed", "crash", marker=str(tmp_path / "marker"), workers=2)

    assert {key: type(outcome) for key, outcome in outcomes.items()} == {"a": Done, "killed": Done, "crash": Failure}


def test_cluster_worker_is_rejected_if_its_output_folder_is_not_the_shared_one(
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
def test_all_tasks_finish_after_63_of_64_workers_are_lost(was_idle: bool) -> None:
    pool = FailingPool(Failure(kind="vanished", message="lost", starting=was_idle))

    finished = map_tasks(pool, (make_task(str(number), {}) for number in range(100)))

    assert sorted(int(task.key) for task, outcome in finished if isinstance(outcome, Done)) == list(range(100))


@pytest.mark.slow
def test_last_remaining_clip_of_a_large_job_runs_in_a_subprocess() -> None:
    """That clip may remain because it crashed its worker in the previous command."""
    with CpuWorkers(Probe, {}, activity="Probing") as workers:
        workers.advance(99)
        ((_, outcome),) = workers.run([make_task("a", {})])

    assert outcome.value["pid"] != os.getpid()


class RecordingPool:
    """Two machines with three workers each. The first attempts of task 0 fail, and all other tasks succeed."""

    def __init__(self, kind: FailureKind, *, num_failures: int, is_gpu_full: bool = False) -> None:
        self.workers = [Worker(factory="")] * 6
        self.num_attempts = 0
        self.machines_by_key: dict[str, int] = {}
        """The machine of each task in progress."""
        self.busy_machines: set[int] = set()
        """The machines that have run other tasks during the last attempt of task 0."""
        self._failure = Failure(kind=kind, message="", is_gpu_full=is_gpu_full)
        self._num_failures = num_failures

    def start(self, number: int) -> Future[Outcome]:
        return completed_future(Done(value={"node": str(number % 2)}))

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        if task.key == "0":
            self.num_attempts += 1
            if self.num_attempts <= self._num_failures:
                return completed_future(self._failure)

        self.machines_by_key[task.key] = number % 2
        if "0" in self.machines_by_key:
            self.busy_machines |= {machine for key, machine in self.machines_by_key.items() if key != "0"}
        return completed_future(Done())

    def close(self) -> None:
        pass


@pytest.mark.parametrize("kind", ["out of memory", "no memory left"])
def test_out_of_memory_task_is_retried_alone_on_one_machine_while_the_other_keeps_working(kind: FailureKind) -> None:
    pool = RecordingPool(kind, num_failures=1)

    machines = {}
    for task, outcome in map_tasks(pool, (make_task(str(number), {}) for number in range(40))):
        assert isinstance(outcome, Done)
        machines[task.key] = pool.machines_by_key.pop(task.key)

    assert len(machines) == 40
    assert pool.busy_machines == {0, 1} - {machines["0"]}


def test_task_that_filled_a_gpu_is_retried_alone_on_one_gpu_while_the_other_keeps_working() -> None:
    class TwoGpus(RecordingPool):
        """The same workers, on the two GPUs of one machine."""

        def start(self, number: int) -> Future[Outcome]:
            return completed_future(Done(value={"node": "a", "gpu": str(number % 2)}))

    for is_gpu_full, num_working in ((True, 1), (False, 0)):
        pool = TwoGpus("out of memory", num_failures=1, is_gpu_full=is_gpu_full)

        tasks = (make_task(str(number), {}) for number in range(40))
        gpus = {task.key: pool.machines_by_key.pop(task.key) for task, _ in map_tasks(pool, tasks)}

        assert len(gpus) == 40
        assert len(pool.busy_machines) == num_working
        assert gpus["0"] not in pool.busy_machines


@pytest.mark.parametrize(
    ("kind", "num_attempts"), [("crash", 3), ("timeout", 3), ("out of memory", 3), ("exception", 1), ("refused", 1)]
)
def test_task_is_retried_after_a_crash_timeout_or_oom_but_not_after_an_exception(
    kind: FailureKind, num_attempts: int
) -> None:
    pool = RecordingPool(kind, num_failures=100)

    ((_, outcome),) = map_tasks(pool, iter([make_task("0", {})]))

    assert (outcome.kind, pool.num_attempts) == (kind, num_attempts)

"""The guard: how it reports every way in which a worker process can end."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from worldreel.pipelines.engine.config import Fleet
from worldreel.pipelines.engine.tasks import Done, Failure, Outcome, Task, Worker
from worldreel.pipelines.engine.workers import guard as guards
from worldreel.pipelines.engine.workers.guard import Guard

pytestmark = [pytest.mark.slow, pytest.mark.fresh_workers]

ROOT = str(Path(__file__).resolve().parents[3])


def _worker(threads: int = 1, arguments: dict[str, Any] | None = None, **limits: Any) -> Worker:
    """Specifies a test worker that misbehaves as the name of its task says, for example by crashing or hanging."""
    fleet = Fleet(worker_gib=1.5, **limits)
    return Worker(
        factory="tests.support.workers.wild:Wild",
        path=(ROOT,),
        threads=threads,
        arguments=arguments or {},
        limits=fleet,
    )


def _task(name: str, timeout_s: float = 60.0, **arguments: Any) -> Task:
    return Task(kind="annotate", key=f"{name}.mp4", batch="run-000000", arguments=arguments, timeout_s=timeout_s)


@pytest.fixture(scope="module")
def guard() -> Iterator[Guard]:
    guard = Guard(_worker(threads=3))
    yield guard
    guard.close()


@pytest.mark.parametrize(
    ("name", "timeout_s", "kind", "message", "log"),
    [
        ("raise_a", 60.0, "exception", "RuntimeError: a bug", "misbehave"),
        ("shape_a", 60.0, "exception", "ValueError: too many values", "misbehave"),
        ("refuse_a", 60.0, "refused", "its flow is flat", "misbehave"),
        ("segv_a", 60.0, "crash", "SIGSEGV", "last words"),
        # The last word must come from the stack of the hanging process.
        (
            "gil_a",
            1.0,
            "timeout",
            "made no progress for 1 s (fleet.clip_timeout_s)",
            "misbehave",
        ),
        ("memory_a", 60.0, "out of memory", "more than 1536 MiB", ""),
        ("device_a", 60.0, "crash", "AcceleratorError: an illegal memory access", "misbehave"),
    ],
)
def test_supervisor_reports_worker_errors_crashes_hangs_and_oom_and_then_runs_the_next_task(
    guard: Guard, name: str, timeout_s: float, kind: str, message: str, log: str
) -> None:
    failure = guard.run(_task(name, timeout_s))

    assert isinstance(failure, Failure)
    assert failure.kind == kind
    assert message in failure.message
    assert log in failure.log

    after = guard.run(_task("fine"))
    assert isinstance(after, Done)
    assert after.value["threads"] == "3"


@pytest.mark.parametrize(
    ("name", "kind", "cause", "is_replaced"),
    [
        ("wrapped_full", "out of memory", "CUDA out of memory", False),
        ("wrapped_cublas", "out of memory", "CUBLAS_STATUS_ALLOC_FAILED", False),
        ("wrapped_device", "crash", "uncorrectable ECC error", True),
        ("wrapped_address", "exception", "cannot open https://videos.invalid/a.mp4", False),
        ("corrupt_a", "refused", "a corrupt member", False),
    ],
)
def test_wrapped_exception_in_a_worker_is_classified_and_reported_by_its_root_cause(
    guard: Guard, name: str, kind: str, cause: str, is_replaced: bool
) -> None:
    """The process is replaced only after a fatal GPU error, and the secret of a URL is never shown."""
    before, failure, after = (guard.run(_task(task_name)) for task_name in ("fine", name, "fine"))

    assert isinstance(failure, Failure)
    assert failure.kind == kind
    assert cause in failure.message
    assert cause in failure.log
    assert "sesame" not in failure.message + failure.log

    assert isinstance(before, Done)
    assert isinstance(after, Done)
    assert (before.value["pid"] != after.value["pid"]) == is_replaced


def test_external_kill_and_full_disk_are_not_classified_as_task_errors(guard: Guard) -> None:
    assert _kind(guard.run(_task("kill_a"))) == "killed"
    assert _kind(guard.run(_task("full_a"))) == "storage"


def test_kernel_oom_kill_counts_against_a_task_only_if_its_worker_held_most_of_the_memory(
    guard: Guard, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts = iter(range(100))
    monkeypatch.setattr(guards.system, "count_oom_kills", lambda: next(counts))
    assert _kind(guard.run(_task("kill_a"))) == "no memory left"

    monkeypatch.setattr(guards, "memory_gib", lambda: 1e-3)
    assert _kind(guard.run(_task("late_a"))) == "out of memory"


def test_worker_killed_during_startup_is_reported_as_a_failed_start(monkeypatch: pytest.MonkeyPatch) -> None:
    guard = Guard(_worker())
    spawn = Guard._spawn

    def spawn_and_kill(self: Guard) -> None:
        spawn(self)
        assert self._process is not None
        self._process.kill()

    monkeypatch.setattr(Guard, "_spawn", spawn_and_kill)
    outcome = guard.run(_task("fine"))

    assert isinstance(outcome, Failure)
    assert (outcome.kind, outcome.starting) == ("killed", True)
    guard.close()


@pytest.mark.parametrize("name", ["storage_a", "step_a"])
def test_task_does_not_time_out_while_it_waits_for_storage_or_makes_progress(guard: Guard, name: str) -> None:
    assert isinstance(guard.run(_task(name, timeout_s=1.0)), Done)  # takes two seconds


def test_child_processes_and_scratch_folders_end_with_their_worker(guard: Guard, tmp_path: Path) -> None:
    assert isinstance(guard.run(_task("child", 2.0, to=str(tmp_path / "child.txt"))), Failure)
    child, folder = (tmp_path / "child.txt").read_text().split()
    _wait_for_exit(int(child))
    assert not Path(folder).exists()


def test_worker_process_exits_when_its_parent_is_killed() -> None:
    code = (
        "from worldreel.pipelines.engine.workers.guard import Guard; "
        "from worldreel.pipelines.engine.tasks import Task, Worker;"
        f"guard = Guard(Worker(factory='tests.support.workers.wild:Wild', path=({ROOT!r},)));"
        "task = lambda name: Task(kind='annotate', key=name, batch='s', timeout_s=100);"
        "print(guard.run(task('fine.mp4')).value['pid'], flush=True); guard.run(task('gil_a.mp4'))"
    )

    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as scheduler:
        assert scheduler.stdout is not None
        worker = int(scheduler.stdout.readline())
        scheduler.send_signal(signal.SIGKILL)

    _wait_for_exit(worker)


def test_worker_process_is_replaced_after_the_configured_number_of_tasks() -> None:
    guard = Guard(_worker(recycle_after=1))
    answers = [guard.run(_task("fine")) for _ in range(2)]
    guard.close()
    assert len({answer.value["pid"] for answer in answers if isinstance(answer, Done)}) == 2


def test_worker_can_cut_videos_first_and_loads_its_models_only_for_a_labeling_task() -> None:
    light = _worker()
    heavy = _worker(arguments={"refuse": "no weights at x"})
    guard = Guard(replace(heavy, at_first=replace(light, kinds=frozenset({"cut"}))))

    assert isinstance(guard.start(), Done)
    assert isinstance(guard.run(replace(_task("fine"), kind="cut")), Done)

    outcome = guard.run(_task("fine"))
    guard.close()
    assert isinstance(outcome, Failure)
    assert (outcome.message, outcome.starting) == ("no weights at x", True)


@pytest.mark.parametrize(
    ("arguments", "kind", "message"),
    [
        ({"refuse": "no weights at x"}, "refused", "no weights at x"),
        ({"hang": True}, "timeout", "loading made no progress for 3 s (fleet.start_timeout_s)"),
    ],
)
def test_error_or_timeout_while_loading_models_is_reported_as_a_failed_start(
    arguments: dict[str, Any], kind: str, message: str
) -> None:
    guard = Guard(_worker(arguments=arguments, start_timeout_s=3.0 if "hang" in arguments else 900.0))
    outcome = guard.run(_task("fine"))
    guard.close()

    assert isinstance(outcome, Failure)
    assert (outcome.kind, outcome.message, outcome.starting) == (kind, message, True)


def _kind(outcome: Outcome) -> str:
    assert isinstance(outcome, Failure)
    return outcome.kind


def _wait_for_exit(pid: int) -> None:
    """Waits until a process has ended, and fails after 30 seconds."""
    end = time.monotonic() + 30
    while time.monotonic() < end:
        try:
            os.kill(pid, 0)
            if Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z":
                return
        except ProcessLookupError, FileNotFoundError:
            return
        time.sleep(0.05)
    raise AssertionError(f"process {pid} still runs")


def test_worker_does_not_import_python_files_from_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("pipelines", "random", "shared", "train"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('a file of the user was imported')")
    monkeypatch.chdir(tmp_path)

    guard = Guard(_worker())
    try:
        assert isinstance(guard.start(), Done)
    finally:
        guard.close()


def test_a_worker_reuses_the_memory_of_earlier_clips_and_gives_it_back_when_idle() -> None:
    guard = Guard(_worker())
    try:
        for _ in range(5):
            assert isinstance(guard.run(_task("cycle_a")), Done)
        assert 200 < guard._used_mib() < 400
        while guard._used_mib() > 200:
            time.sleep(0.1)
    finally:
        guard.close()


def test_worker_and_its_model_server_load_a_skipped_labeling_stage_when_a_task_needs_it() -> None:
    worker = _worker(arguments={"skipped_stages": ("cameras", "depth")})
    worker = replace(worker, factory="tests.support.workers.skipping:SkippingWorker")

    with closing(Guard(worker)) as networks, closing(Guard(worker, networks=networks)) as guard:
        outcomes = [guard.run(_task("a", needs="depth")), networks.run(_task("b"))]

    assert [outcome.value["skipped"] for outcome in outcomes] == [("cameras",), ("cameras",)]


def test_memory_message_names_the_machine_if_its_size_is_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guards, "memory_gib", lambda: 0.5)
    with closing(Guard(_worker())) as guard:
        failure = guard.run(_task("memory_a"))

    assert isinstance(failure, Failure)
    assert "80 % of this machine's memory" in failure.message
    assert "worker_gib" not in failure.message

"""A law: whatever bad machines and GPUs do, the tars are those of one good machine, and only bad ones are left out."""

import random
import socket
import threading
from collections import Counter
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

from tests.benchmarks.bench_engine import BYTES_PER_FRAME, FRAMES, FreeWorker
from tests.support import living
from tests.support.command import worldreel
from tests.support.tiers import slow_except
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.pipelines.annotate.scheduling import scheduler
from worldreel.pipelines.annotate.scheduling.scheduler import Scheduler
from worldreel.pipelines.dataset import journal
from worldreel.pipelines.dataset.progress import Progress
from worldreel.pipelines.engine import tasks
from worldreel.pipelines.engine.tasks import Done, Failure, Outcome, Task, Worker
from worldreel.pipelines.engine.workers.pool import completed_future
from worldreel.shared import files, shards
from worldreel.shared.errors import InputError

RECIPE = quick.recipe(clips_per_shard=8)
NUM_VIDEOS = 12
CLIPS_PER_VIDEO = 4
KINDS = ("refused", "exception", "crash", "timeout", "out of memory", "storage", "killed")

Fault = tuple[str, Any, int]
"""What a machine fails (`start`, `all` tasks or one kind), in which way, and after how many good tasks."""


class Cluster:
    """Simulates a cluster with two workers per machine, in which faulty machines start first and fail at once.

    One clip and one video fail on every machine.
    """

    def __init__(self, num_machines: int, faults: dict[str, Fault]) -> None:
        self.workers = [Worker(factory="")] * 2 * num_machines
        self._faults = faults
        self._num_tasks = Counter[str]()

    def start(self, number: int) -> Future[Outcome]:
        name = f"gpu-{number // 2}"
        started = Done(value={"node": name, "memory_gib": 64.0})
        if name not in self._faults:
            return _later(lambda: started)
        what, kind, _ = self._faults[name]
        refused = Failure(kind=kind, message="no weights", starting=True, node=name)
        return completed_future(refused if what == "start" else started)

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        name = f"gpu-{number // 2}"
        what, kind, after = self._faults.get(name, ("", "", 0))
        self._num_tasks[name] += 1
        if what in ("all", task.kind) and self._num_tasks[name] > after:
            return completed_future(Failure(kind=kind, message="ECC error", node=name))
        return _later(lambda: _work(task))

    def close(self) -> None:
        pass


class Gpus:
    """Simulates machines with two workers per GPU, in which faulty GPUs start first and fail at once."""

    def __init__(self, num_machines: int, num_gpus: int, faults: dict[str, Fault]) -> None:
        nodes = [socket.gethostname()] if num_machines == 1 else [f"node-{number}" for number in range(num_machines)]
        self._places = [(node, str(gpu)) for node in nodes for gpu in range(num_gpus) for _ in range(2)]
        self.workers = [Worker(factory="", gpus=0.5)] * len(self._places)
        self.is_cluster = num_machines > 1
        self._faults = faults
        self.num_clips = Counter[str]()

    def _name(self, number: int) -> str:
        node, gpu = self._places[number]
        return f"GPU {gpu} of {node}"

    def _fail(self, number: int, kind: Any, *, starting: bool) -> Future[Outcome]:
        node, gpu = self._places[number]
        return completed_future(
            Failure(
                kind=kind, message="Xid 79", log="Traceback", starting=starting, node=node * self.is_cluster, gpu=gpu
            )
        )

    def start(self, number: int) -> Future[Outcome]:
        node, gpu = self._places[number]
        started = Done(value={"node": node, "memory_gib": 512.0, "gpu": gpu})
        what, kind, _ = self._faults.get(self._name(number), ("", "", 0))
        if what == "start":
            return self._fail(number, kind, starting=True)
        return completed_future(started) if what else _later(lambda: started)

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        name = self._name(number)
        what, kind, after = self._faults.get(name, ("", "", 0))
        self.num_clips[name] += task.kind == "annotate"
        if what and task.kind == "annotate" and self.num_clips[name] > after:
            return self._fail(number, kind, starting=what == "restart")
        return _later(lambda: _work(task))

    def close(self) -> None:
        pass


def _work(task: Task) -> Outcome:
    video = Path(task.arguments.get("entry", {}).get("uri", "")).stem
    if video == "3":
        return Failure(kind="refused", message="no video")
    if video == "5" and task.arguments.get("number") == 1:
        return Failure(kind="crash", message="a bad clip")
    return Done(value=FreeWorker()(task))


def _later(make: Any) -> Future[Outcome]:
    future = Future[Outcome]()
    threading.Timer(0.003, lambda: future.set_result(make())).start()
    return future


def annotate(calm: Path, out: Path, cluster: Cluster | Gpus, address: str | None = "simulated") -> None:
    summary = run_annotate(calm.parent / "in", out, RECIPE, address=address, start_pool=lambda: cluster)
    assert (summary.annotated, summary.failed) == ((NUM_VIDEOS - 1) * CLIPS_PER_VIDEO - 1, 2)


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The reference dataset, labeled by one healthy machine."""
    out = tmp_path_factory.mktemp("machines") / "calm"
    for number in range(NUM_VIDEOS):
        files.write_whole(out.parent / "in" / f"{number}.mp4", bytes(CLIPS_PER_VIDEO * FRAMES * BYTES_PER_FRAME))
    annotate(out, out, Cluster(1, {}))
    return out


@pytest.mark.parametrize("seed", slow_except(list(range(28)), 0))
def test_faulty_machines_fail_no_good_clip_and_change_no_shard(
    calm: Path, tmp_path: Path, seed: int, monkeypatch: Any
) -> None:
    monkeypatch.setattr(tasks, "MAX_WAIT_S", 0.01)
    rng = random.Random(seed)
    num_machines = rng.choice((2, 3, 8))
    faults = {}
    for index, number in enumerate(rng.sample(range(num_machines), rng.randint(1, min(num_machines - 1, 3)))):
        what = rng.choice(("all", "annotate", "annotate", "cut", "pack", "start"))
        faults[f"gpu-{number}"] = what, KINDS[(seed + index) % len(KINDS)], 0 if index else rng.choice((0, 5))

    annotate(calm, tmp_path, Cluster(num_machines, faults))

    assert living.stored_bytes(tmp_path) == living.stored_bytes(calm), faults
    assert len(list(tmp_path.glob("failures/*/*.json"))) == 2, faults
    assert Progress.read(str(tmp_path)).machines_left_out.keys() <= faults.keys()


@pytest.mark.parametrize("seed", slow_except(list(range(20)), 0))
def test_faulty_gpus_fail_no_good_clip_and_change_no_shard(
    calm: Path, tmp_path: Path, seed: int, monkeypatch: Any
) -> None:
    monkeypatch.setattr(tasks, "MAX_WAIT_S", 0.01)
    rng = random.Random(seed)
    num_machines, num_gpus = ((1, 8), (1, 2), (2, 8), (3, 2))[seed % 4]
    node = socket.gethostname() if num_machines == 1 else "node-0"
    max_faulty = num_gpus - (num_machines == 1)  # on a cluster, a whole machine may be bad
    faults = {}
    for gpu in rng.sample(range(num_gpus), rng.choice((1, max_faulty))):
        what = rng.choice(("annotate", "annotate", "start", "restart"))
        faults[f"GPU {gpu} of {node}"] = what, rng.choice(KINDS[:5]), 0
    gpus = Gpus(num_machines, num_gpus, faults)

    annotate(calm, tmp_path, gpus, "simulated" if gpus.is_cluster else None)

    assert living.stored_bytes(tmp_path) == living.stored_bytes(calm), faults
    assert len(list(tmp_path.glob("failures/*/*.json"))) == 2, faults
    assert Progress.read(str(tmp_path)).machines_left_out.keys() <= faults.keys()


@pytest.mark.slow
@pytest.mark.parametrize("num_machines", [1, 2])
@pytest.mark.parametrize("what", ["annotate", "start", "restart"])
def test_excluded_gpu_is_reported_with_its_error_in_the_warning_status_and_log(
    calm: Path, tmp_path: Path, num_machines: int, what: str, capsys: Any
) -> None:
    name = f"GPU 1 of {socket.gethostname() if num_machines == 1 else 'node-1'}"
    gpus = Gpus(num_machines, 2, {name: (what, "exception", 2)})

    annotate(calm, tmp_path, gpus, "simulated" if gpus.is_cluster else None)

    for printed in (capsys.readouterr().err, worldreel("status", tmp_path)):
        (line,) = (line for line in printed.splitlines() if "gets no more tasks" in line)
        assert line.removeprefix("warning: ").startswith(name)
        assert line.endswith("Xid 79")
    events = journal.read(str(tmp_path), "tried elsewhere", "worker not started")
    assert {event.get("log") for event in events if event["message"] == "Xid 79"} == {"Traceback"}


@pytest.mark.slow
@pytest.mark.parametrize("scratch", ["disk", "bucket"])
def test_scratch_size_limit_warns_of_idle_workers_on_a_disk_but_not_in_a_bucket(
    calm: Path, tmp_path: Path, scratch: str, monkeypatch: Any, capsys: Any
) -> None:
    """Each batch has one video, so workers are idle if the limit keeps further batches from starting."""
    monkeypatch.setattr(scheduler, "_POLL_S", 0.001)
    original_init = Scheduler.__init__

    def in_bucket(*arguments: Any, **options: Any) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(files, "is_remote", lambda uri: True)
            original_init(*arguments, **options)

    if scratch == "bucket":
        monkeypatch.setattr(Scheduler, "__init__", in_bucket)
    recipe = quick.recipe(videos_per_shard=1, scratch_gib=1e-10)

    run_annotate(calm.parent / "in", tmp_path, recipe, address="simulated", start_pool=lambda: Cluster(1, {}))

    assert ("raise fleet.scratch_gib" in capsys.readouterr().err) == (scratch == "disk")


@pytest.mark.slow
@pytest.mark.parametrize(("what", "why"), [("start", "cannot start: no weights"), ("all", "elsewhere: ECC error")])
def test_excluded_machine_is_reported_with_its_error_in_the_warning_and_status(
    calm: Path, tmp_path: Path, what: str, why: str, capsys: Any
) -> None:
    annotate(calm, tmp_path, Cluster(2, {"gpu-0": (what, "refused", 0)}))
    for printed in (capsys.readouterr().err, worldreel("status", tmp_path)):
        (line,) = (line for line in printed.splitlines() if "The machine gpu-0 gets no more tasks" in line)
        assert line.endswith(why)


def test_annotate_stops_without_failing_clips_if_no_machine_can_start_a_worker(calm: Path, tmp_path: Path) -> None:
    with pytest.raises(
        InputError, match=r"The machine gpu-\d gets no more tasks, because a worker cannot start: no weights"
    ):
        annotate(calm, tmp_path, Cluster(2, dict.fromkeys(("gpu-0", "gpu-1"), ("start", "refused", 0))))
    assert not (tmp_path / "failures").exists()


@pytest.mark.slow
def test_scheduler_accesses_storage_only_from_background_threads(calm: Path, tmp_path: Path, monkeypatch: Any) -> None:
    threads = set()
    run = Scheduler.run
    split = files.split

    def watch(uri: str) -> tuple[str, str]:
        if uri != str(tmp_path / "artifacts"):  # its free space is checked once
            threads.add(threading.current_thread())
        return split(uri)

    def watched(*arguments: Any) -> None:
        with monkeypatch.context() as patch:
            for module in (
                files,
                files.buckets,
                files.listing,
                files.reading,
                files.temporary,
                files.uris,
                files.writing,
            ):
                patch.setattr(module, "split", watch)
            run(*arguments)

    monkeypatch.setattr(Scheduler, "run", watched)
    annotate(calm, tmp_path, Cluster(2, {}))

    assert threads
    assert threading.current_thread() not in threads


def test_status_and_a_restart_read_no_index(calm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(shards, "iter_index")
    annotate(calm, calm, Cluster(0, {}))
    assert "12 found, 11 cut into clips, 1 failed" in worldreel("status", calm)


@pytest.mark.slow
def test_annotate_compacts_its_commit_log_while_it_runs(calm: Path, tmp_path: Path) -> None:
    counts = []
    with living.before_each_change(lambda _: counts.append(len(list(tmp_path.glob(".worldreel/*/0*.json"))))):
        annotate(calm, tmp_path, Cluster(1, {}))
    assert 0 < max(counts) <= 5


def test_backoff_stays_at_its_maximum_after_thousands_of_retries() -> None:
    assert tasks.wait_before("storage", 5000) == tasks.MAX_WAIT_S

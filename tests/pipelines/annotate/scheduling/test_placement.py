"""After a lack of memory, the scheduler empties a GPU or a whole machine for the retry, and nothing else."""

import random
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from tests.benchmarks.bench_engine import BYTES_PER_FRAME, FRAMES, FreeWorker
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.pipelines.annotate.scheduling.placement import Placement
from worldreel.pipelines.engine.config import Fleet
from worldreel.pipelines.engine.tasks import Device, Done, Failure, Outcome, PendingTask, Task, TaskKind, Worker
from worldreel.pipelines.engine.workers import failures
from worldreel.pipelines.engine.workers.pool import completed_future
from worldreel.shared import files

DEVICES = [Device(node, gpu) for node in ("large", "small") for gpu in "012" for _ in range(2)]
"""The device of each labeling worker. One more worker on the machine `large` cuts videos."""
MEMORY_GIB = {"large": 64.0, "small": 32.0}


def pending(key: str, kind: TaskKind = "annotate", gib: int = 1) -> PendingTask:
    return PendingTask(task=Task(kind=kind, key=key, batch="", timeout_s=1, num_bytes=gib << 30), uri="a.mp4")


def run_until_started(retry: PendingTask, seed: int, clip_gib: int = 1) -> dict[int, PendingTask]:
    """Ends clips in random order, with an endless supply of them, and returns what runs once the retry has begun."""
    placement = Placement(Fleet(), on_cluster=True)
    labeler = Worker(factory="", gpus=0.5, kinds=frozenset(["annotate"]))
    placement.set_workers([labeler] * len(DEVICES) + [Worker(factory="", kinds=frozenset(["cut"]))])
    for worker, (node, gpu) in enumerate([*DEVICES, Device("large")]):
        placement.join(worker, node, MEMORY_GIB[node], gpu)
    for number in range(1000):
        placement.add(pending(str(number), gib=clip_gib))
    running = dict(placement.assign())

    placement.add(retry)
    rng = random.Random(seed)
    for _ in range(200):  # the retry never ends
        worker = rng.choice([worker for worker in running if running[worker] is not retry])
        placement.release(worker, running.pop(worker))
        placement.reconsider()
        running |= placement.assign()
    assert retry in running.values(), "the retry still waits"
    return running


@pytest.mark.parametrize("seed", range(3))
def test_a_full_gpu_empties_only_one_gpu(seed: int) -> None:
    retry = replace(pending("retry"), alone=True, needs_only_gpu=True)

    running = run_until_started(retry, seed)

    (idle,) = set(range(len(DEVICES))) - running.keys()
    assert [running[worker] for worker in running if DEVICES[worker] == DEVICES[idle]] == [retry]


@pytest.mark.parametrize("seed", range(3))
def test_the_retry_on_an_empty_gpu_gets_its_share_of_the_main_memory(seed: int) -> None:
    running = run_until_started(replace(pending("retry", gib=10), alone=True, needs_only_gpu=True), seed, clip_gib=10)

    assert sum(DEVICES[worker].node == "large" for worker in running) == 3  # half of 64 GiB


@pytest.mark.parametrize("kind", ["annotate", "cut"])
def test_full_main_memory_empties_all_gpus_of_the_largest_machine(kind: TaskKind) -> None:
    retry = replace(pending("retry", kind), alone=True)

    running = run_until_started(retry, seed=0)

    assert [DEVICES[worker].node for worker in running if running[worker] is not retry] == ["small"] * 6


@pytest.mark.parametrize(
    ("error", "is_gpu_full"),
    [
        (torch.OutOfMemoryError("depth does not fit into the GPU's free memory"), True),
        (RuntimeError("CUDA error: out of memory"), True),
        (RuntimeError("CUBLAS_STATUS_ALLOC_FAILED"), True),
        (MemoryError("a_000: ViPE ran out of memory: CUDA out of memory. Tried to allocate 2 GiB"), True),
        (MemoryError("a_000: ViPE ran out of memory: std::bad_alloc"), False),
        (MemoryError("chip_000: my_model ran out of memory"), False),
        (MemoryError("cuda_talk_000: my_model ran out of memory"), False),
        (MemoryError("(-4:Insufficient memory) Failed to allocate 48 bytes in function 'OutOfMemoryError'"), False),
        (RuntimeError("DefaultCPUAllocator: can't allocate memory"), False),
    ],
)
def test_a_failure_says_which_memory_was_full(error: Exception, is_gpu_full: bool) -> None:
    wrapped = RuntimeError("a stage failed")
    wrapped.__cause__ = error

    for failure in map(failures.explain, (error, wrapped)):
        assert (failure.kind, failure.is_gpu_full) == ("out of memory", is_gpu_full)


@pytest.mark.parametrize("is_gpu_full", [True, False])
def test_the_scheduler_asks_for_the_room_that_was_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_gpu_full: bool
) -> None:
    class FullOnce:
        """A pool of one worker with a GPU, whose first clip runs out of memory."""

        workers = (Worker(factory="", gpus=1.0),)
        failure: Failure | None = Failure(kind="out of memory", message="full", is_gpu_full=is_gpu_full)

        def start(self, number: int) -> Future[Outcome]:
            return completed_future(Done(value={"node": "a", "memory_gib": 64.0, "gpu": "3"}))

        def submit(self, number: int, task: Task) -> Future[Outcome]:
            if task.kind == "annotate" and (failure := self.failure):
                self.failure = None
                return completed_future(failure)
            return completed_future(Done(value=FreeWorker()(task)))

        def close(self) -> None:
            pass

    rooms = set[Device]()
    room_on = PendingTask.room_on
    monkeypatch.setattr(PendingTask, "room_on", lambda *pair: rooms.add(room_on(*pair)) or room_on(*pair))
    files.write_whole(tmp_path / "in/0.mp4", bytes(FRAMES * BYTES_PER_FRAME))

    assert run_annotate(tmp_path / "in", tmp_path / "out", quick.recipe(), start_pool=FullOnce).annotated == 1
    assert rooms == {Device("a", "3" if is_gpu_full else "")}

"""The ranks share a problem that one finds at the start of a run. A rank that fails later does not wait for them."""

import os
import threading
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest.mock import MagicMock, patch

import pytest
import torch
import torch.distributed as dist

from tests.support.processes import forked
from tests.support.training import corpus, ranks
from worldreel.pipelines.engine.cluster.ranks import run_here
from worldreel.shared.errors import InputError
from worldreel.train import loop
from worldreel.train.run.callbacks import checkpointing, previews
from worldreel.train.step import parallel

pytestmark = pytest.mark.slow


def train_as_rank(rank: int, folder: Path, failing_function: str, preflight: bool) -> None:
    """Trains as one of two ranks, and saves the error. `failing_function` fails on the first rank only."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    fault = nullcontext()
    if failing_function and rank == 0:
        fault = patch(f"worldreel.train.run.{failing_function}", side_effect=InputError("a fault of this machine"))

    recipe = ranks.quick(("generator", 1), batch=2, preflight=preflight)
    with fault, pytest.raises(InputError) as raised:
        loop.train(recipe, str(folder / "data"), str(folder / "run"))
    (folder / f"error-{rank}").write_text(str(raised.value))


def collect_errors(folder: Path, failing_function: str = "", *, preflight: bool) -> list[str]:
    with forked.started(train_as_rank, 0, folder, failing_function, preflight) as first:
        forked.run(train_as_rank, 1, folder, failing_function, preflight)
        first.join()
    return [(folder / f"error-{rank}").read_text() for rank in range(2)]


def test_every_rank_reports_an_unreadable_dataset(tmp_path: Path) -> None:
    dataset = corpus.write(tmp_path / "data", height=16, width=16, dataset="only")
    for number in range(len(corpus.KINDS)):
        corpus.damage(dataset, number)

    first, second = collect_errors(tmp_path, preflight=True)

    assert first == second
    assert "None of the first 3 samples of the dataset `only`" in first


@pytest.mark.parametrize(
    "function",
    [
        "preflight.checks.check_trackers",
        "preflight.checks.check_memory",
        "checkpoint.export.build",
        "checkpoint.pins.commit",
    ],
)
def test_every_rank_reports_a_fault_of_one_machine(tmp_path: Path, function: str) -> None:
    corpus.write(tmp_path / "data", height=16, width=16)

    errors = collect_errors(tmp_path, function, preflight=function.startswith("preflight"))

    assert errors == ["a fault of this machine"] * 2


def run_out_of_memory_alone(rank: int, folder: Path, function: str) -> None:
    """Trains as one of two ranks. In `function`, rank 1 runs out of memory, and rank 0 waits as if for its shards."""
    os.environ.update(GLOO_SOCKET_IFNAME="lo", WORLD_SIZE="2")
    connect = partial(dist.init_process_group, init_method=f"file://{folder}/store", rank=rank, world_size=2)
    previews.OUT_OF_MEMORY_TIMEOUT = timedelta(seconds=0.1)
    all_failed_at = parallel.World.all_failed_at

    def ask_briefly(world, step):
        world.rescue_group.set_timeout(timedelta(seconds=0.1))
        return all_failed_at(world, step)

    def fail(*_, **__):
        if rank == 0:
            threading.Event().wait()
        raise torch.OutOfMemoryError("no room on this GPU")

    recipe = ranks.quick(("generator", 2), batch=2, logging=ranks.BASE.logging.changed(sample_every=1))
    with (
        patch.object(dist, "init_process_group", connect),
        patch.object(dist, "destroy_process_group", side_effect=AssertionError("NCCL would wait here")),
        patch.object(parallel.World, "all_failed_at", ask_briefly),
        patch(f"worldreel.train.{function}", fail),
        pytest.raises((torch.OutOfMemoryError, InputError), match="no room on this GPU"),
    ):
        loop.train(recipe, str(folder / "data"), str(folder / "run"))


@pytest.mark.parametrize("function", ["stages.loss", "run.callbacks.previews.generate"])
def test_a_rank_that_fails_alone_ends_with_its_own_error(tmp_path: Path, function: str) -> None:
    corpus.write(tmp_path / "data", height=16, width=16)

    with forked.started(run_out_of_memory_alone, 0, tmp_path, function):
        forked.run(run_out_of_memory_alone, 1, tmp_path, function)


def stand_in(kind: type) -> MagicMock:
    """Returns a mock that passes the suite's type checks. Several real GPUs are not available to a test."""
    mock = MagicMock()
    mock.__class__ = kind
    return mock


@pytest.mark.parametrize("is_in_pass", [True, False])
def test_gpus_that_fail_together_save_only_outside_a_pass(capsys, is_in_pass: bool) -> None:
    state = stand_in(checkpointing.RunState)
    state.world = MagicMock(rank=1, size=2, device=torch.device("cuda"))
    state.step = 0
    state.record.health.num_diverged = 0
    callback = checkpointing.Checkpointing(state, stand_in(checkpointing.Networks), 100)
    state.step = 5
    step = stand_in(checkpointing.Step)
    callback.before_forward(step)
    if not is_in_pass:
        callback.after_backward(step, stand_in(checkpointing.MicroBatch), {})

    callback.on_error(torch.OutOfMemoryError("no room"))

    assert state.checkpoints.save.called != is_in_pass
    assert "failed: OutOfMemoryError: no room" in capsys.readouterr().err


def test_a_failed_local_rank_runs_no_destructors(tmp_path: Path) -> None:
    """Those of NCCL could wait for the other ranks, and the launcher sees the error only once the rank has ended."""
    script = f"""
import os, sys

class Group:
    def __del__(self, mkdir=os.mkdir):
        mkdir({str(tmp_path / "destroyed")!r})

sys.group = Group()
raise RuntimeError("no room on this GPU")
"""

    with pytest.raises(torch.multiprocessing.ProcessRaisedException, match="no room on this GPU"):
        run_here(partial(exec, script, {}), 1)

    assert not (tmp_path / "destroyed").exists()

"""Ranks wait for hours while one of them transfers a model, but only for minutes in a training step."""

import os
import threading
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from tests.support.processes import forked
from tests.support.training import ranks, runs
from worldreel.train import stages
from worldreel.train.data import reader
from worldreel.train.run.checkpoint import checkpoints, export, pins
from worldreel.train.step import parallel

pytestmark = pytest.mark.slow


def timeouts_after(monkeypatch, owner, name):
    """Returns a list that gets the timeout of the next collective after each call of a function.

    That is the collective in which other ranks would wait for the function.
    """
    timeouts = []
    was_called = threading.Event()
    function = getattr(owner, name)

    def call(*arguments, **options):
        result = function(*arguments, **options)
        was_called.set()
        return result

    def watch(collective):
        def run(*arguments, group, **options):
            if was_called.is_set():
                was_called.clear()
                timeouts.append(group._get_backend(torch.device("cpu")).options._timeout)
            return collective(*arguments, group=group, **options)

        return run

    monkeypatch.setattr(owner, name, call)
    for collective in ("all_reduce", "barrier", "all_gather_object"):
        monkeypatch.setattr(dist, collective, watch(getattr(dist, collective)))
    return timeouts


@pytest.mark.parametrize(("owner", "name"), [(pins, "pin_versions"), (export, "build"), (export, "_write")])
def test_collective_timeout_is_hours_while_a_model_is_copied_loaded_or_exported(
    small, tmp_path, monkeypatch, owner, name
):
    timeouts = timeouts_after(monkeypatch, owner, name)

    runs.train(ranks.quick(("generator", 1)), small, tmp_path)

    assert min(timeouts) > timedelta(hours=10)


def test_collective_timeout_is_hours_while_a_checkpoint_is_written(tmp_path, monkeypatch):
    with parallel.join() as world, world.stepping():
        saver = checkpoints.Checkpoints(tmp_path / "checkpoints", world)
        saver.save({"dit": torch.nn.Linear(1, 1)}, None, {}, {"step": 1})
        timeouts = timeouts_after(monkeypatch, saver._pending[2], "result")
        saver.finish()

    assert min(timeouts) > timedelta(hours=10)


@pytest.mark.parametrize(("owner", "name"), [(stages, "loss"), (reader.Samples, "__getitem__")])
def test_collective_timeout_is_30_minutes_during_a_training_step(small, tmp_path, monkeypatch, owner, name):
    timeouts = timeouts_after(monkeypatch, owner, name)

    runs.train(ranks.quick(("generator", 2), checkpoints={"every": 1}), small, tmp_path)

    assert timeouts[-2:] == [timedelta(minutes=30)] * 2


def hang_in_a_step(rank, folder):
    """Runs one of two ranks. Rank 1 hangs forever, and rank 0 asserts that its all-reduce times out."""
    dist.init_process_group("gloo", init_method=(folder / "ranks").as_uri(), rank=rank, world_size=2)
    with parallel.join() as world, world.stepping():
        if rank == 1:
            threading.Event().wait()
        world.step_group.set_timeout(timedelta(seconds=0.1))
        with pytest.raises(RuntimeError, match="Timed out"):
            world.sum([1.0])
        os._exit(0)


def test_collective_times_out_if_another_rank_hangs_in_a_step(tmp_path):
    with forked.started(hang_in_a_step, 1, tmp_path):
        forked.run(hang_in_a_step, 0, tmp_path)

"""Starts CPU ranks that act as two machines, and counts the bytes that cross between the machines."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from multiprocessing.connection import wait
from pathlib import Path
from unittest.mock import patch

import torch.distributed as dist

from tests.support.processes import forked
from worldreel.train import loop
from worldreel.train.forecast import flops
from worldreel.train.run.callbacks import images
from worldreel.train.step import parallel


def launch(work: Callable[[Path], None], folder: Path, num_ranks: int = 4) -> None:
    """Calls `work(folder)` on every rank, and asserts that all succeed."""
    with ExitStack() as stack:
        processes = [
            stack.enter_context(forked.started(_run_rank, rank, num_ranks, work, folder)) for rank in range(num_ranks)
        ]
        running = {process.sentinel: process for process in processes}
        while running:
            process = running.pop(wait(running)[0])
            process.join()
            assert process.exitcode == 0, "a rank failed; see the captured stderr"


def _run_rank(rank: int, num_ranks: int, work: Callable[[Path], None], folder: Path) -> None:
    os.environ.update(GLOO_SOCKET_IFNAME="lo", RANK=str(rank), LOCAL_WORLD_SIZE=str(num_ranks // 2))
    forked.schedule_as_batch_job()
    # Pictures and the logged speed would take longer than the steps.
    flops.decoder_forward = lambda *_: 1.0
    images.TargetsImage.on_run_start = lambda _: None
    images.PredictionsImage.on_run_end = lambda _: None

    dist.init_process_group("gloo", init_method=(folder / "ranks").as_uri(), rank=rank, world_size=num_ranks)
    # All runs share their process groups, because each of gloo's groups has a thread that keeps polling.
    with parallel.join() as world, patch.object(parallel, "join", lambda: nullcontext(world)):
        work(folder)
    dist.barrier()
    os._exit(0)


@contextmanager
def count_received_bytes() -> Iterator[list[float]]:
    """Yields a list that gets, for each step, the bytes that this rank receives from the other machine.

    It watches the tensors of FSDP's collectives. In a ring, a rank receives them in chunks from the rank before it.
    """
    steps = []
    machine_size = dist.get_world_size() // 2
    accumulate_gradient = loop.accumulate_gradient

    def watch(name: str, num_rounds: int):
        collective = getattr(dist, name)

        def run(*arguments, group, **options):
            ring = dist.get_process_group_ranks(group)
            sender = ring[ring.index(dist.get_rank()) - 1]
            if sender // machine_size != dist.get_rank() // machine_size:
                chunk_bytes = max(getattr(value, "nbytes", 0) for value in (*arguments, *options.values())) / len(ring)
                steps[-1] += num_rounds * (len(ring) - 1) * chunk_bytes
            return collective(*arguments, group=group, **options)

        return patch.object(dist, name, run)

    def accumulate(*arguments):
        steps.append(0.0)
        with watch("all_reduce", 2), watch("all_gather_single", 1), watch("reduce_scatter_single", 1):
            accumulate_gradient(*arguments)

    with patch.object(loop, "accumulate_gradient", accumulate):
        yield steps

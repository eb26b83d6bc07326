"""Connects the ranks of a job, and exchanges small values and errors between them.

There is always a process group, even for a single rank, so that training, saving and tests take the same path.
"""

import math
import os
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from itertools import groupby
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from ....shared.errors import InputError, StorageError
from ....shared.process.device import default as default_device
from ...config import Parallel, ScheduledPhase

STEP_TIMEOUT = timedelta(minutes=30)
"""How long a rank waits for the others during training steps, before it concludes that one of them hangs."""
TRANSFER_TIMEOUT = timedelta(hours=24)
"""How long a rank waits at other times, when another rank may be downloading, copying or uploading a large model."""
RESCUE_TIMEOUT = timedelta(seconds=30)
"""How long a rank that has failed waits for the others to fail too."""


@dataclass(frozen=True, kw_only=True)
class World:
    """The rank and device of this process in distributed training, with collectives for small Python values.

    Outside training steps, these collectives have a long timeout, so that one rank can do slow work such as an upload.
    FSDP's collectives time out sooner, so call the barrier `wait` after such work, before using a sharded network.
    """

    rank: int
    size: int
    device: torch.device
    group: Any
    """Process group on CPUs: ranks exchange a few numbers there without stopping a GPU."""
    step_group: Any = None
    """The process group that replaces `group` inside `stepping`. It has a shorter timeout."""
    rescue_group: Any = None
    """Another process group on CPUs, for ranks that have failed: the others may be waiting in `group`."""
    sequence: int = 1
    """Number of neighboring ranks that divide the tokens of each sample."""
    sequence_group: Any = None
    """The process group of the ranks that divide the tokens of one sample."""
    ranks_per_machine: int | None = None
    """See `count_ranks_per_machine`. None means that all ranks are on one machine."""
    _meshes: dict[int, DeviceMesh] = field(default_factory=dict, compare=False)
    _entered_groups: list[Any] = field(default_factory=list, compare=False)
    """The process groups of the open `stepping` and `transferring` contexts, with the innermost last."""

    @property
    def is_first(self) -> bool:
        return self.rank == 0

    @property
    def data_rank(self) -> int:
        """Index of this rank's share of the batch."""
        return self.rank // self.sequence

    @property
    def data_size(self) -> int:
        """Number of shares of the batch."""
        return self.size // self.sequence

    @property
    def spans_machines(self) -> bool:
        return self.ranks_per_machine not in (None, self.size)

    def mesh(self, num_shards: int) -> DeviceMesh:
        """Returns the device mesh in which `num_shards` neighboring ranks hold one replica. Every rank must call it.

        All networks share the mesh, because each of NCCL's process groups takes GPU memory.
        """
        if num_shards == self.size:
            return init_device_mesh(self.device.type, (self.size,), mesh_dim_names=("shard",))

        if num_shards not in self._meshes:
            # `init_device_mesh` would give these groups NCCL's default timeout of ten minutes.
            ranks = torch.arange(self.size).view(-1, num_shards)
            groups: list[Any] = [
                dist.new_subgroups_by_enumeration(rows.tolist(), timeout=STEP_TIMEOUT)[0] for rows in (ranks.T, ranks)
            ]
            names = "replica", "shard"
            self._meshes[num_shards] = DeviceMesh.from_group(groups, self.device.type, ranks, mesh_dim_names=names)
        return self._meshes[num_shards]

    def sum(self, values: list[float]) -> list[float]:
        summed = torch.tensor(values, dtype=torch.float64)
        dist.all_reduce(summed, group=self._current_group)
        return summed.tolist()

    def gather(self, value: Any) -> list[Any]:
        """Gathers one value from every rank, in rank order. It pickles them, so it is slower than `sum`."""
        values: list[Any] = [None] * self.size
        dist.all_gather_object(values, value, group=self._current_group)
        return values

    def gather_within(self, timeout: timedelta, value: Any) -> list[Any] | None:
        """Takes part in a `gather`, but returns None if the other ranks do not come in time. The job must then end."""
        group = self._current_group
        group.set_timeout(timeout)
        try:
            return self.gather(value)
        except RuntimeError:
            return None
        finally:
            group.set_timeout(STEP_TIMEOUT if group is self.step_group else TRANSFER_TIMEOUT)

    def gather_samples[T](self, items: list[T]) -> list[T]:
        """Concatenates the ranks' per-sample lists, counting each sequence-parallel group once."""
        return [item for rank_items in self.gather(items)[:: self.sequence] for item in rank_items]

    def wait(self) -> None:
        dist.barrier(group=self._current_group)

    def stepping(self) -> AbstractContextManager[None]:
        """Returns the context for training steps, in which a rank that hangs ends the job after `STEP_TIMEOUT`."""
        return self._using_group(self.step_group)

    def transferring(self) -> AbstractContextManager[None]:
        """Returns a context that allows `TRANSFER_TIMEOUT` for slow work between two steps, such as an upload."""
        return self._using_group(self.group)

    @contextmanager
    def _using_group(self, group: Any) -> Iterator[None]:
        """Runs this object's collectives on another process group within a `with` block, to change their timeout.

        All ranks synchronize on entry and on exit, so that the timeout applies only to the work inside the block.
        """
        self.wait()
        self._entered_groups.append(group)
        try:
            yield
            self.wait()
        finally:
            self._entered_groups.pop()

    @property
    def _current_group(self) -> Any:
        return self._entered_groups[-1] if self._entered_groups else self.group

    @contextmanager
    def together(self) -> Iterator[None]:
        """Propagates an InputError or StorageError that any rank raises in this block to all ranks.

        The block must not contain a collective operation.
        """
        error = None
        try:
            yield
        except (InputError, StorageError) as raised:
            error = raised

        (num_failed,) = self.sum([float(error is not None)])
        if num_failed:
            errors = self.gather(error)
            raise error or next(filter(None, errors))

    def on_first[T](self, work: Callable[[], T]) -> T | None:
        """Calls `work` on the first rank, while the others wait and get None. Errors are shared as in `together`."""
        with self.together():
            return work() if self.is_first else None

    def all_failed_at(self, step: int) -> bool:
        """Returns whether all ranks failed at the same training step. A rank calls it after its own error.

        The result is False if another rank does not call it within `RESCUE_TIMEOUT`.
        """
        extremes = torch.tensor([step, -step])
        try:
            dist.all_reduce(extremes, dist.ReduceOp.MAX, group=self.rescue_group)
        except RuntimeError:
            return False
        return extremes.tolist() == [step, -step]


@contextmanager
def join() -> Iterator[World]:
    """Initializes torch.distributed, and yields this process's rank, device and process groups.

    It joins the ranks that torchrun or Ray Train started, or else creates a group of one. On exit, it destroys the
    default process group only if it created it.

    After an error on one of several ranks, the group is left to the end of the process. Destroying or aborting it with
    NCCL would wait for the other ranks, which wait in a collective for this one, so nobody would ever see the error.
    """
    device = default_device()
    is_cuda = device.type == "cuda"
    if is_cuda:
        torch.cuda.set_device(device)

    creates_group = not dist.is_initialized()
    if creates_group:
        backend = "cpu:gloo,cuda:nccl" if is_cuda else "gloo"
        options = {} if "WORLD_SIZE" in os.environ else {"store": dist.HashStore(), "rank": 0, "world_size": 1}
        dist.init_process_group(backend, timeout=STEP_TIMEOUT, **options)

    try:
        world = World(
            rank=dist.get_rank(),
            size=dist.get_world_size(),
            device=device,
            group=dist.new_group(backend="gloo", timeout=TRANSFER_TIMEOUT),
            step_group=dist.new_group(backend="gloo", timeout=STEP_TIMEOUT),
            rescue_group=dist.new_group(backend="gloo", timeout=RESCUE_TIMEOUT),
        )
        machines = world.gather((socket.gethostname(), int(os.environ.get("LOCAL_WORLD_SIZE", world.size))))
        yield replace(world, ranks_per_machine=count_ranks_per_machine(machines))
    except BaseException:
        if creates_group and dist.get_world_size() == 1:
            dist.destroy_process_group()
        raise
    if creates_group:
        dist.destroy_process_group()


def count_ranks_per_machine(machines: list[tuple[str, int]]) -> int:
    """Returns the size of the largest equal groups of neighboring ranks that each lie within one machine.

    For example, machines with 8 and 4 ranks give 4. `machines` has each rank's host name and LOCAL_WORLD_SIZE. Both
    count, because containers on different machines can have one name, and not every launcher sets that variable.
    """
    lengths = [len(list(neighbors)) for _, neighbors in groupby(machines)]
    return math.gcd(*lengths, *(local_size for _, local_size in machines))


def with_sequence_parallel(world: World, config: Parallel) -> World:
    """Groups the ranks so that `sequence_parallel` neighbors share each sample. Every rank must call it."""
    count = config.sequence_parallel
    if count == 1:
        return world
    groups = [dist.new_group(range(first, first + count)) for first in range(0, world.size, count)]
    return replace(world, sequence=count, sequence_group=groups[world.rank // count])


def check(schedule: Iterable[ScheduledPhase], config: Parallel, world_size: int) -> None:
    """Raises InputError unless each training phase's batch divides evenly among the ranks and into micro-batches.

    Unequal work would hang the collective operations.
    """
    sequence = config.sequence_parallel
    if world_size % sequence:
        raise InputError(
            f"parallel.sequence_parallel is {sequence}, which does not divide {world_size} ranks. "
            "Set it to a divisor of the number of GPUs."
        )

    shares = world_size // sequence
    for phase in schedule:
        share, remainder = divmod(phase.batch, shares)
        if remainder:
            raise InputError(
                f"batch is {phase.batch}, which does not divide among {shares} ranks. "
                f"Every GPU needs equally many samples, so set batch={(share + 1) * shares}."
            )
        if share % phase.micro_batch:
            raise InputError(
                f"Each GPU's share of the batch is {share}, "
                f"not a multiple of parallel.micro_batch={phase.micro_batch}: "
                f"set parallel.micro_batch={math.gcd(share, phase.micro_batch)}"
            )

"""Starts the ranks of a training: with torch's launcher on this machine, or as actors of a Ray cluster.

Each rank gets the environment variables that torchrun would set, and the trainer does its own resuming. Ray Train is
not used, because it needs pandas, tensorboardX and more.
"""

import atexit
import contextlib
import os
import signal
import socket
import sys
import threading
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from ....shared.errors import InputError, StorageError
from ....shared.process import messages, signals, spawning, system
from ....shared.process.terminal import number
from .. import ray_pool
from . import network

_GRACE_S = 30.0
"""How long the other ranks of this machine may take to end after one has failed."""
_DIED = "a rank died ({}): run the same command again to resume"


class _Rank:
    """A Ray actor that runs one process (rank) of a distributed training, and can be asked to save and stop."""

    def __init__(self) -> None:
        self._stop = threading.Event()

    def find_address(self) -> tuple[str, int]:
        """Returns an IP address and a free port at which the other ranks can reach this one."""
        return _own_address(), network.find_free_port()

    def train[Outcome](
        self, environment: dict[str, str], folder: str, train: Callable[..., Outcome]
    ) -> Outcome | InputError | StorageError:
        """Runs this rank's training with `folder` as the working directory.

        Input and storage errors are returned instead of raised, because Ray would wrap them in a traceback.
        """
        with contextlib.suppress(OSError):  # another machine may not have it
            os.chdir(folder)
        ray_pool.forget_missing_folders()
        return _train_rank(partial(train, stop=self._stop), environment, _own_address())

    def stop(self) -> None:
        """Makes `train` write a checkpoint after the current step, and end."""
        self._stop.set()


def _own_address() -> str:
    """The address of this machine in the cluster."""
    import ray

    return ray.util.get_node_ip_address()


def _train_rank[Outcome](
    train: Callable[[], Outcome], environment: dict[str, str], address: str
) -> Outcome | InputError | StorageError:
    """Sets the environment variables of one distributed rank, and runs `train`.

    `address` is the IP address at which the other ranks reach this one. Input and storage errors are returned instead
    of raised.
    """
    os.environ.update(environment)
    if interface := network.find_interface(address):  # Gloo would go by the machine's name
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
    if environment.get("RANK") == "0":
        messages.show()
        messages.LOGGER.propagate = False

    try:
        ray_pool.check_code()
        return train()
    except StorageError as error:
        return error
    except InputError as error:
        return InputError(str(error))


def run_here[Outcome](train: Callable[[], Outcome], ranks: int) -> Outcome:
    """Runs distributed training in `ranks` processes on this machine, and returns the result of rank 0.

    After SIGTERM, SIGHUP or Ctrl-C, the ranks write a checkpoint and end. Raises InputError if there are too few GPUs,
    if the recipe or the data are invalid, or if a rank dies.
    """
    from torch import cuda, distributed, multiprocessing

    spawning.check_main_guard()
    if 0 < (gpus := cuda.device_count()) < ranks:
        raise InputError(f"--ranks {ranks}: this machine has {number(gpus, 'GPU')}, expected one for each rank")

    listener = socket.create_server((network.LOOPBACK, 0))  # torch itself would listen on every address
    port = listener.getsockname()[1]
    store = distributed.TCPStore(network.LOOPBACK, port, is_master=True, master_listen_fd=listener.detach())
    environment = {
        "MASTER_ADDR": network.LOOPBACK,
        "MASTER_PORT": str(store.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
    }
    environment |= {"WORLD_SIZE": str(ranks), "LOCAL_WORLD_SIZE": str(ranks)}

    outcomes = multiprocessing.get_context("spawn").SimpleQueue()
    with signals.hidden_from_children(signal.SIGINT), spawning.parcel(train) as parcel:
        processes = multiprocessing.start_processes(_run_local_rank, (parcel, environment, outcomes), ranks, join=False)
    try:
        _join(processes)
    except multiprocessing.ProcessExitedException as error:
        if outcomes.empty():
            raise InputError(_DIED.format(error)) from None
    if outcomes.empty():
        raise InputError(_DIED.format("it ended without a result"))
    outcome = outcomes.get()
    if isinstance(outcome, InputError | StorageError):
        raise outcome
    return outcome


def _run_local_rank(rank: int, train: Callable[[], Any], environment: dict[str, str], outcomes: Any) -> None:
    """Runs one training rank in a spawned process.

    Puts an input or storage error, or rank 0's result, in `outcomes`.
    """
    import torch

    system.die_with(os.getppid())
    atexit.register(os._exit, 1)  # after an exception, NCCL's destructors could wait for the other ranks
    if "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(1)

    outcome = _train_rank(train, environment | {"RANK": str(rank), "LOCAL_RANK": str(rank)}, network.LOOPBACK)
    has_failed = isinstance(outcome, InputError | StorageError)
    if has_failed or rank == 0:
        outcomes.put(outcome)

    sys.stdout.flush()
    os._exit(has_failed)  # native threads of libraries sometimes abort a regular exit


def _join(process_context: Any) -> None:
    """Waits for the local processes of a distributed training, and kills any that remain after an error.

    SIGTERM, SIGHUP or Ctrl-C asks them to save a checkpoint and end. A further Ctrl-C kills them.
    """

    def stop() -> None:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        for process in process_context.processes:
            process.terminate()

    try:
        with signals.on_termination(stop), signals.handled(signal.SIGINT, stop):
            while not process_context.join(grace_period=_GRACE_S):
                pass
    finally:
        for process in process_context.processes:
            process.kill()


def count_default_ranks(address: str | None) -> int:
    """Returns the default number of training processes: one per GPU of the Ray cluster, but at least one.

    Without a cluster `address`, it is torchrun's WORLD_SIZE, or 1.
    """
    if address is None:
        return int(os.environ.get("WORLD_SIZE", 1))
    return max(1, int(sum(machine.get("GPU", 0) for machine in ray_pool.list_machines(address))))


def run_on_cluster[Outcome](
    train: Callable[..., Outcome], address: str, ranks: int | None, needed_keys: Collection[str] = ()
) -> Outcome:
    """Runs distributed training on a Ray cluster, by calling `train(stop=event)` in every rank.

    By default, there is one rank for each GPU, or a single rank without GPUs. After SIGTERM, SIGHUP or Ctrl-C, the
    ranks write a checkpoint and end. Raises InputError if the cluster has no room, if the recipe or the data are
    invalid, or if a rank dies. The ranks get the secrets that `needed_keys` names.
    """
    with ray_pool.connected(address, shows_output=True) as ray:
        return _train_on(ray, train, ranks, needed_keys)


def _train_on[Outcome](
    ray: Any, train: Callable[..., Outcome], ranks: int | None, needed_keys: Collection[str]
) -> Outcome:
    """Reserves a Ray placement group, trains with one actor for each rank, and releases the group afterwards."""
    resources = ray.cluster_resources()
    gpus = int(resources.get("GPU", 0))
    ranks = ranks or max(1, gpus)
    per_rank = {"CPU": 1.0} | ({"GPU": 1.0} if gpus else {})
    if any(ranks * amount > resources.get(name, 0) for name, amount in per_rank.items()):
        cpus = int(resources.get("CPU", 0))
        raise InputError(f"the cluster has {cpus} CPUs and {gpus} GPUs, too few for {ranks} ranks")

    group = ray.util.placement_group([per_rank] * ranks, strategy="PACK")
    try:
        if not group.wait(timeout_seconds=60):
            raise InputError(
                f"the cluster has no room for {ranks} ranks now, because other jobs use its {', '.join(per_rank)}s"
            )
        actors = _start_actors(ray, group, per_rank, ranks, needed_keys)
        addresses = ray.get([actor.find_address.remote() for actor in actors])
        # Ray places bundles in any order, but only neighboring ranks share a replica of the model.
        order = sorted(range(ranks), key=lambda index: addresses[index][0])
        actors = [actors[index] for index in order]
        environments = _describe_ranks([addresses[index] for index in order])
        calls = [
            actor.train.remote(environment, os.getcwd(), train) for actor, environment in zip(actors, environments)
        ]
        return _wait_for_ranks(ray, calls, actors)
    except ray.exceptions.RayActorError as error:
        raise InputError(_DIED.format(ray_pool.one_line(error))) from None
    finally:
        ray.util.remove_placement_group(group)  # and its actors


def _describe_ranks(addresses: list[tuple[str, int]]) -> list[dict[str, str]]:
    """Builds the torch.distributed environment variables of each rank, given its host and a free port there."""
    first_host, first_port = addresses[0]
    ranks_per_host = Counter(host for host, _ in addresses)
    return [
        {
            "MASTER_ADDR": first_host,
            "MASTER_PORT": str(first_port),
            "WORLD_SIZE": str(len(addresses)),
            "RANK": str(rank),
            "LOCAL_WORLD_SIZE": str(ranks_per_host[host]),  # the ranks of a machine divide its cores and its memory
            "LOCAL_RANK": "0",  # each actor sees only its own GPU
        }
        for rank, (host, _) in enumerate(addresses)
    ]


def _start_actors(
    ray: Any, group: Any, per_rank: dict[str, float], ranks: int, needed_keys: Collection[str]
) -> list[Any]:
    """Starts one Ray actor for each training rank, each in its own bundle of the placement group."""
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    actor = ray.remote(_Rank)
    return [
        actor.options(
            **ray_pool.actor_options(per_rank["CPU"], per_rank.get("GPU", 0), needed_keys),
            max_concurrency=2,  # `stop` is called while `train` runs
            scheduling_strategy=PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=rank),
        ).remote()
        for rank in range(ranks)
    ]


def _wait_for_ranks(ray: Any, calls: list[Any], actors: list[Any]) -> Any:
    """Waits for all training ranks on Ray, and returns the result of the one that finished first.

    A stop signal asks the ranks to save and end. If one rank fails, its error is raised at once, because the others
    would wait for it forever.
    """
    signaled = threading.Event()
    stopping = False
    running = calls
    outcomes = []
    with signals.on_termination(signaled.set), signals.handled(signal.SIGINT, signaled.set):
        while running:
            done, running = ray.wait(running, timeout=0.5)
            for outcome in ray.get(done):
                if isinstance(outcome, InputError | StorageError):
                    raise outcome
                outcomes.append(outcome)
            if signaled.is_set() and not stopping:
                ray.get([actor.stop.remote() for actor in actors])
                stopping = True
    return outcomes[0]

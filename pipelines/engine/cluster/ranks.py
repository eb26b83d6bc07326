"""Trains on a Ray cluster with one actor for each rank. Ray only starts them: the trainer does its own resuming.

This uses Ray Core, not Ray Train, which needs pandas, tensorboardX and more for nothing that is used here. Each actor gets the
environment variables that torchrun would set.
"""

import contextlib
import os
import signal
import socket
import threading
from collections.abc import Callable
from typing import Any, TypeVar

import psutil

from ....shared.errors import InputError, StorageError, is_refusal
from ....shared.process import signals
from .. import ray_pool

Outcome = TypeVar("Outcome")


class _Rank:
    """The Ray actor of one training rank."""

    def __init__(self) -> None:
        self._stop = threading.Event()

    def find_address(self) -> tuple[str, int]:
        """Host and a free port, where the other ranks can reach this one."""
        with socket.socket() as free:
            free.bind(("", 0))  # torch binds the port on all addresses, so it must be free on all
            return _own_address(), free.getsockname()[1]

    def train(
        self, environment: dict[str, str], folder: str, train: Callable[..., Outcome]
    ) -> Outcome | InputError | StorageError:
        """Trains until the end, in `folder`. A refusal is returned, because Ray would wrap an exception in a traceback."""
        with contextlib.suppress(OSError):  # another machine may not have it
            os.chdir(folder)
        ray_pool.forget_missing_folders()
        os.environ.update(environment)
        if interface := _interface(_own_address()):
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
        try:
            return train(stop=self._stop)
        except StorageError as error:
            return error
        except ValueError as error:
            if not is_refusal(error):
                raise
            return InputError(str(error))

    def stop(self) -> None:
        """Makes `train` write a checkpoint after the current step, and end."""
        self._stop.set()


def _own_address() -> str:
    """The address of this machine in the cluster."""
    import ray

    return ray.util.get_node_ip_address()


def _interface(address: str) -> str | None:
    """The network interface with this address. Gloo would take the one of the machine's name, which is often 127.0.1.1."""
    for name, entries in psutil.net_if_addrs().items():
        if any(entry.address == address for entry in entries):
            return name
    return None


def run(train: Callable[..., Outcome], *, address: str | None, ranks: int | None) -> Outcome:
    """Calls `train(stop=event)` in every rank on the cluster at `address`. `ranks` None: one for each GPU, or one without GPUs.

    After SIGTERM, SIGHUP or Ctrl-C it writes a checkpoint and ends. Raises InputError if the cluster has no room, if the recipe or
    data are refused, and if a rank died.
    """
    with signals.children_survive_hangup():  # the ranks need Ray until they have saved
        ray, must_shut_down = ray_pool.connect(address)
    try:
        return _train_on(ray, train, ranks)
    finally:
        if must_shut_down:
            ray.shutdown()


def _train_on(ray: Any, train: Callable[..., Outcome], ranks: int | None) -> Outcome:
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
        actors = _start_actors(ray, group, per_rank, ranks)
        host, port = ray.get(actors[0].find_address.remote())
        common = {"MASTER_ADDR": host, "MASTER_PORT": str(port), "WORLD_SIZE": str(ranks), "LOCAL_RANK": "0"}
        environments = [common | {"RANK": str(rank)} for rank in range(ranks)]
        calls = [
            actor.train.remote(environment, os.getcwd(), train) for actor, environment in zip(actors, environments)
        ]
        return _wait_for(ray, calls, actors)
    except ray.exceptions.RayActorError as error:
        raise InputError(f"a rank died ({ray_pool.one_line(error)}): run the same command again to resume") from None
    finally:
        ray.util.remove_placement_group(group)  # and its actors


def _start_actors(ray: Any, group: Any, per_rank: dict[str, float], ranks: int) -> list[Any]:
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    actor = ray.remote(_Rank)
    return [
        actor.options(
            num_cpus=per_rank["CPU"],
            num_gpus=per_rank.get("GPU", 0),
            max_concurrency=2,  # `stop` is called while `train` runs
            scheduling_strategy=PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=rank),
        ).remote()
        for rank in range(ranks)
    ]


def _wait_for(ray: Any, calls: list[Any], actors: list[Any]) -> Any:
    """Waits for all ranks, and passes a signal on to them. If one fails, all end: the others would wait for it forever."""
    signaled = threading.Event()
    stopping = False
    running = calls
    outcomes = []
    with signals.asked_to_end(signaled.set), signals.handled(signal.SIGINT, signaled.set):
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

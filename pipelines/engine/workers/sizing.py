"""Chooses how many workers fit the machines' cores, memory and GPUs, and which of them share their networks."""

import math
from collections.abc import Iterable
from dataclasses import replace

from ....shared.errors import InputError
from ..config import Fleet
from ..tasks import Worker

Machine = dict[str, float]
"""The resources of a machine under Ray's names: `CPU`, `GPU`, and `memory` in bytes. Without Ray there is also
`processes`: how many the limit of open files allows."""

_UNSHARED_WORKERS_PER_GPU = 2
"""The workers on a GPU if each loads its own networks: one uses the GPU while the other does its CPU work."""
_WAITING_WORKERS = 2
"""A group has this many workers more than cores, because a worker that waits for the network process uses no core."""
_MAX_CORES_PER_GROUP = 16
"""The workers of this many cores keep a network process busy, because it answers one call at a time."""
_MAX_ASSISTANTS_PER_GPU = 4
"""The most processes for each GPU that cut and pack, which takes a small part of a clip's CPU time."""
_MEAN_MEMORY = 0.5
"""The share of its `memory_bytes` that a worker holds on average."""
_USABLE_MEMORY = 0.8
"""The share of a machine's memory that its workers may need."""
_ROUNDING = 1e-6
"""The tolerance for sums of fractions, such as ten times 0.1 GPUs."""


def fit_workers(
    annotator: Worker,
    assistant: Worker,
    fleet: Fleet,
    machines: list[Machine],
    *,
    grows: bool,
    max_group_size: int | None = None,
) -> list[Worker]:
    """Chooses how many workers run on the machines, and returns the specification of each.

    Args:
        annotator: The template of a worker that labels clips.
        assistant: The template of a worker that only cuts videos and packs shards. If labeling uses GPUs, such
            workers run on spare cores. If there are none, a local labeling worker may begin in this role.
        grows: Whether the cluster may add machines, so that `fleet.workers` may exceed what fits now.
        max_group_size: The most workers that share one copy of the networks, unless `fleet.workers_per_gpu` is set.

    Raises:
        InputError: If the cluster cannot grow, and no worker fits, or fewer than `fleet.workers`.
    """
    annotator = replace(annotator, cpus=fleet.cpus or annotator.cpus)
    if annotator.cpus <= 0:
        raise InputError(f"A worker would reserve {annotator.cpus:g} CPUs. Set the method's `cpus` to more than 0.")
    if annotator.networks:
        workers, cpus, all_fit = _fit_groups(annotator, fleet, machines, grows, max_group_size)
    else:
        workers, cpus, all_fit = _fit_unshared(annotator, fleet, machines, grows)

    uses_gpus = (annotator.networks or annotator).gpus
    num_assistants = (fleet.cpu_workers or _count_assistants(workers, cpus, machines)) if uses_gpus else 0
    has_enough_assistants = num_assistants >= (len(workers) if annotator.networks else 1)
    if has_enough_assistants and all_fit:  # otherwise assistants may find no room, and annotators must do everything
        workers = [replace(worker, kinds=worker.kinds - assistant.kinds) for worker in workers]
    if len(workers) > 1 and not (num_assistants or annotator.gpus or grows):  # on a cluster, the others may come late
        workers[-1] = replace(workers[-1], at_first=assistant)
    return workers + [assistant] * num_assistants


def count_default_workers(machines: list[Machine], worker: Worker) -> int:
    """Returns how many workers without a network process fit on the machines, but at least one."""
    return max(sum(_count_unshared(machine, worker) for machine in machines), 1)


def count_gpus(workers: list[Worker]) -> int:
    """The number of GPUs that these workers and their network processes use."""
    return max((gpus.stop for gpus in assign_gpus(list_gpu_shares(workers))), default=0)


def list_gpu_shares(workers: list[Worker]) -> list[float]:
    """Returns the share of a GPU that each copy of the networks reserves, in a network process or in a worker."""
    networks = {worker.group: worker.networks for worker in workers if worker.networks}
    return [worker.gpus for worker in networks.values() or workers if worker.gpus]


def assign_gpus(shares: Iterable[float]) -> list[range]:
    """Returns the indices of the GPUs that each share gets, if they fill one GPU after the other.

    As in Ray, a fraction comes from a single GPU, and a share above 1 takes whole GPUs.
    """
    assigned = []
    current = range(0)
    free = 0.0
    for share in shares:
        if share > free + _ROUNDING:
            current = range(current.stop, current.stop + math.ceil(share))
            free = 1.0
        free = max(free - share, 0.0)
        assigned.append(current if share else range(0))
    return assigned


def _count_assistants(workers: list[Worker], cpus: float, machines: list[Machine]) -> int:
    """The number of processes that cut and pack beside these workers, which reserve `cpus` cores."""
    networks = {worker.group for worker in workers if worker.networks}
    cpus_left = sum(machine.get("CPU", 0) for machine in machines) - cpus
    processes_left = sum(machine.get("processes", math.inf) for machine in machines) - len(workers) - len(networks)
    return max(int(min(cpus_left, processes_left, _MAX_ASSISTANTS_PER_GPU * count_gpus(workers))), 0)


def _fit_unshared(
    worker: Worker, fleet: Fleet, machines: list[Machine], grows: bool
) -> tuple[list[Worker], float, bool]:
    """Chooses how many worker processes to start, for the case that each loads its own copy of the models.

    Returns the workers, the total number of cores that they reserve, and whether all of them fit on the machines now.
    `grows` says that the cluster may add machines.
    """
    per_gpu = fleet.workers_per_gpu or _UNSHARED_WORKERS_PER_GPU
    worker = replace(worker, gpus=worker.gpus / per_gpu)
    num_fitting = sum(_count_fitting(machine, worker.cpus, worker.gpus) for machine in machines)
    if not grows:
        _check_fit(num_fitting, worker.cpus, worker.gpus, per_gpu if worker.gpus else None, fleet, machines)
    count = fleet.workers or count_default_workers(machines, worker)
    return [worker] * count, count * worker.cpus, count <= num_fitting


def _count_unshared(machine: Machine, worker: Worker) -> int:
    """The default number of workers on a machine. `fleet.workers` may exceed what memory seems to allow."""
    by_memory = _USABLE_MEMORY * machine.get("memory", math.inf) / max(_MEAN_MEMORY * worker.memory_bytes, 1)
    by_cores = _count_fitting(machine, worker.cpus, worker.gpus)
    return int(min(by_cores, max(by_memory, 1), machine.get("processes", math.inf)))


def _fit_groups(
    worker: Worker, fleet: Fleet, machines: list[Machine], grows: bool, max_group_size: int | None
) -> tuple[list[Worker], float, bool]:
    """Divides workers into groups that each share one copy of the networks, usually one per GPU or CPU machine.

    Returns the workers, the cores that they reserve, and whether all fit now. Groups are sized for the smallest
    machine, so that Ray can place any of them on any machine. `grows` says that the cluster may add machines.
    """
    networks = worker.networks
    assert networks is not None
    counts = [_count_fitting(machine, worker.cpus, networks.gpus) for machine in machines]
    capacities = [(machine, count if networks.gpus else 1) for machine, count in zip(machines, counts) if count]
    cores = min((machine["CPU"] // count for machine, count in capacities), default=math.inf)
    memory = min((machine.get("memory", math.inf) / count for machine, count in capacities), default=math.inf)

    # Choose the size of a group. On a cluster, `fleet.workers` also determines how many GPUs are requested.
    if worker.gpus or not capacities or (grows and fleet.workers):
        group_size = fleet.workers_per_gpu or _UNSHARED_WORKERS_PER_GPU
    else:
        by_memory = (_USABLE_MEMORY * memory - networks.memory_bytes) / worker.memory_bytes
        by_cores = min(cores, _MAX_CORES_PER_GROUP * worker.cpus) / worker.cpus + _WAITING_WORKERS
        by_files = min(machine.get("processes", math.inf) / count for machine, count in capacities) - 1
        group_size = fleet.workers_per_gpu or max(
            1, int(min(by_cores, by_memory, by_files, max_group_size or math.inf))
        )

    max_groups = sum(count for _, count in capacities)
    if not grows:
        _check_fit(group_size * max_groups, worker.cpus, networks.gpus, group_size, fleet, machines)
    count = fleet.workers or group_size * max(max_groups, 1)
    num_groups = max(min(count, max_groups), math.ceil(count / group_size))
    group_size = math.ceil(count / num_groups)

    # The process with the networks needs no core of its own, because its caller waits while it works.
    cpus = min(group_size * worker.cpus, max(cores, worker.cpus))
    # That process also holds data of the other workers' clips, so its memory limit grows with the group.
    limits = networks.limits.changed(
        worker_gib=networks.limits.worker_gib + (group_size - 1) * worker.memory_bytes / 2**30
    )
    worker = replace(worker, networks=replace(networks, cpus=cpus, limits=limits))
    # the scheduler prefers low numbers, so a few clips are spread over all groups
    workers = [replace(worker, group=number % num_groups) for number in range(count)]
    return workers, num_groups * cpus, num_groups <= max_groups


def _count_fitting(machine: Machine, cpus: float, gpus: float) -> int:
    """How many processes with these needs fit on a machine. What is left of one GPU is not added to another."""
    by_cpus = math.floor(machine.get("CPU", 0.0) / cpus + _ROUNDING)
    if not gpus:
        return by_cpus
    shares_per_gpu = max(math.floor(1 / gpus + _ROUNDING), 1)
    return min(by_cpus, int(machine.get("GPU", 0.0)) // math.ceil(gpus) * shares_per_gpu)


def _check_fit(
    num_fitting: int, cpus: float, gpus: float, per_gpu: int | None, fleet: Fleet, machines: list[Machine]
) -> None:
    """Raises InputError with advice if the machines have room for no worker, or for fewer than the user asked for."""
    needed = f"a worker needs {cpus:g} CPUs and {gpus:.2g} GPUs"
    available = ", ".join(f"{machine.get('CPU', 0):g} CPUs and {machine.get('GPU', 0):g} GPUs" for machine in machines)
    if num_fitting == 0:
        raise InputError(
            f"{needed}, but only these are available: {available}; "
            "choose a smaller recipe, lower fleet.cpus, or give the --address of a cluster"
        )
    if fleet.workers and fleet.workers > num_fitting:
        advice = f"raise fleet.workers_per_gpu (now {per_gpu}) if the machine has enough memory, " if per_gpu else ""
        raise InputError(
            f"fleet.workers is {fleet.workers}, but only {num_fitting} fit on {available}; "
            f"{advice}lower fleet.workers, or lower fleet.cpus"
        )

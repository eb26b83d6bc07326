"""Calls a function on every machine of a Ray cluster, and finds out which GPUs its actors get."""

import contextlib
import os
import socket
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from ....shared.process import device
from .. import keys, ray_pool

_PATIENCE_S = 120.0
_SHOW_GPUS = {"RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0"}
"""Shows a machine's GPUs to a task that reserves none. Older versions of Ray hide them otherwise."""


class Answer(NamedTuple):
    cpus: float
    gpus: float
    lines: list[str]


class UsedGpu(NamedTuple):
    """The device on which an actor that has reserved a whole GPU computes."""

    machine: str
    gpu: str


def ask(
    address: str, question: Callable[..., list[str]], *arguments: Any, needed_keys: Collection[str] = ()
) -> dict[str, Answer]:
    """Runs the diagnostic function `question(num_cpus, num_gpus, *arguments)` on every machine of a Ray cluster.

    Returns, by machine name, its numbers of CPUs and GPUs and the lines of text that the function returned. If the call
    fails or times out, the lines say so. The function gets the secrets that `needed_keys` names.
    """
    variables = keys.read(needed_keys) | _SHOW_GPUS
    with ray_pool.connected(address) as ray:
        calls = {}
        cpus_and_gpus = {}
        for node in filter(lambda node: node["Alive"], ray.nodes()):
            resources = node["Resources"]
            name = _name_machine(node)
            cpus_and_gpus[name] = resources.get("CPU", 0), resources.get("GPU", 0)
            calls[name] = ray_pool.on_machine(ray, node, question, variables).remote(*cpus_and_gpus[name], *arguments)

        ray.wait(list(calls.values()), num_returns=len(calls), timeout=_PATIENCE_S)
        return {name: Answer(*cpus_and_gpus[name], lines=_fetch_answer(ray, call)) for name, call in calls.items()}


def find_used_gpus(address: str) -> list[UsedGpu]:
    """Reserves each free GPU of a Ray cluster as a worker or a rank does, and returns the devices that they would use.

    A reservation that fails or times out is left out.
    """
    with ray_pool.connected(address) as ray:
        probe = ray.remote(_GpuProbe).options(**ray_pool.actor_options(cpus=0, gpus=1))
        # Each actor keeps its GPU until all have answered, so that Ray cannot give it to the next.
        actors = [probe.remote() for _ in range(int(ray.available_resources().get("GPU", 0)))]
        try:
            calls = [actor.identify.remote() for actor in actors]
            answered = ray.wait(calls, num_returns=len(calls), timeout=_PATIENCE_S)[0] if calls else []
            names = {node["NodeID"]: _name_machine(node) for node in ray.nodes()}
            used_gpus = []
            for call in answered:
                with contextlib.suppress(ray.exceptions.RayError):
                    node_id, gpu = ray.get(call)
                    used_gpus.append(UsedGpu(names[node_id], gpu))
            return used_gpus
        finally:
            for actor in actors:
                ray.kill(actor)


class _GpuProbe:
    """A Ray actor that reports which device it got."""

    def identify(self) -> tuple[str, str]:
        """Returns Ray's ID of this machine, and a name for the device that no other GPU of the cluster has."""
        import ray

        return ray.get_runtime_context().get_node_id(), _name_first_gpu()


def _name_first_gpu() -> str:
    """Names the GPU on which this process computes: by its UUID, or else by its number on this host."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0].strip()
    if visible.startswith(("GPU-", "MIG-")):
        return visible
    if device.cards() and device.default().type == "cuda":
        import torch

        return f"GPU-{torch.cuda.get_device_properties(0).uuid}"
    return f"GPU {visible} of {socket.gethostname()}"


def _name_machine(node: dict[str, Any]) -> str:
    return f"{node['NodeManagerHostname']} ({node['NodeManagerAddress']})"


def _fetch_answer(ray: Any, call: Any) -> list[str]:
    try:
        return ray.get(call, timeout=1)
    except ray.exceptions.GetTimeoutError:
        return [f"does not answer within {_PATIENCE_S:.0f} s"]
    except ray.exceptions.RayError as error:
        return [str(error).strip().splitlines()[-1]]

"""Calls a function on every machine of a Ray cluster."""

from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from .. import keys, ray_pool

_PATIENCE_S = 120.0
_SHOW_GPUS = {"RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0"}
"""Shows a machine's GPUs to a task that reserves none. Older versions of Ray hide them otherwise."""


class Answer(NamedTuple):
    cpus: float
    gpus: float
    lines: list[str]


def ask(
    address: str, question: Callable[..., list[str]], *arguments: Any, needed_keys: Collection[str] = ()
) -> dict[str, Answer]:
    """Runs the diagnostic function `question(num_cpus, num_gpus, *arguments)` on every machine of a Ray cluster.

    Returns, by machine name, its numbers of CPUs and GPUs and the lines of text that the function returned. If the call
    fails or times out, the lines say so. The function gets the secrets that `needed_keys` names.
    """
    variables = keys.runtime_env(needed_keys)["env_vars"] | _SHOW_GPUS
    ray, must_shut_down = ray_pool.connect(address)
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    try:
        calls = {}
        cpus_and_gpus = {}
        for node in filter(lambda node: node["Alive"], ray.nodes()):
            resources = node["Resources"]
            task = ray.remote(num_cpus=0, max_retries=0)(question).options(
                scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"], soft=False),
                runtime_env={"env_vars": variables},
            )
            name = f"{node['NodeManagerHostname']} ({node['NodeManagerAddress']})"
            cpus_and_gpus[name] = resources.get("CPU", 0), resources.get("GPU", 0)
            calls[name] = task.remote(*cpus_and_gpus[name], *arguments)

        ray.wait(list(calls.values()), num_returns=len(calls), timeout=_PATIENCE_S)
        return {name: Answer(*cpus_and_gpus[name], lines=_fetch_answer(ray, call)) for name, call in calls.items()}
    finally:
        if must_shut_down:
            ray.shutdown()


def _fetch_answer(ray: Any, call: Any) -> list[str]:
    try:
        return ray.get(call, timeout=1)
    except ray.exceptions.GetTimeoutError:
        return [f"does not answer within {_PATIENCE_S:.0f} s"]
    except ray.exceptions.RayError as error:
        return [str(error).strip().splitlines()[-1]]

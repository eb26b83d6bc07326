"""Runs a command on the nodes of a job: either once, with a temporary Ray cluster, or as one training rank per GPU."""

import os
import secrets
import signal
import tempfile
from collections.abc import Callable

from .....shared.process import messages
from .. import network
from . import controller
from .step import Node, Step

STOPPED_STATUS = 128 + signal.SIGTERM
"""The exit status of a job that was stopped early, and of a rank that has saved its checkpoint after a signal."""
LOST_PROCESSES = "the job lost its processes on a node"

_START_TIMEOUT_S = 600.0
_GRACE_S = 20.0
"""How long a process may take to end after it has lost its Ray cluster or another rank."""
_MAX_TMPDIR_BYTES = 22
"""Ray puts sockets below its temporary folder, and the path of a socket is limited to 107 bytes."""


class LaunchError(Exception):
    """The command did not run to an exit status. The message gives the reason, as a part of a sentence."""


def run_with_ray(step: Step, command: list[str]) -> int:
    """Starts Ray on a Slurm job's nodes, runs the command on the first one, and returns its exit status.

    A job with one node needs no Ray.
    """
    head, *workers = _wait_for_nodes(step)
    variables = {}
    if workers:
        variables = _start_ray(step, head, workers)
        command = [*command, "--address", variables["RAY_ADDRESS"]]
    step.request("start_command", head, command=command, variables=variables)

    # The command survives the end of Ray on any node but the head.
    step.wait_until(lambda: bool(step.exit_statuses) or step.is_stopping or head.name in step.failed_ray_nodes)
    step.wait_until(lambda: bool(step.exit_statuses), _GRACE_S)
    if not step.exit_statuses:
        raise LaunchError(LOST_PROCESSES)
    return step.exit_statuses[0]


def run_ranks(step: Step, command: list[str]) -> int:
    """Runs a training command on a Slurm job's nodes: once per GPU, or once on a node without GPUs.

    Returns the exit status of the first rank that failed. If none did, it is 0, or `STOPPED_STATUS` after a signal.
    torchrun is not used, because after a signal it prints a traceback and does not tell whether the ranks have saved.
    """
    ranks = describe_ranks(_wait_for_nodes(step))
    for node, variables in ranks:
        step.request("start_command", node, command=command, variables=variables)

    def have_all_ended() -> bool:
        return len(step.exit_statuses) == len(ranks)

    def find_failures() -> list[int]:
        return [status for status in step.exit_statuses if status not in (0, STOPPED_STATUS)]

    step.wait_until(lambda: have_all_ended() or bool(find_failures()))
    step.wait_until(have_all_ended, _GRACE_S)
    if failures := find_failures():
        return failures[0]
    if not have_all_ended():
        raise LaunchError(LOST_PROCESSES)
    return max(step.exit_statuses)


def describe_ranks(nodes: list[Node]) -> list[tuple[Node, dict[str, str]]]:
    """Assigns training ranks to Slurm nodes. Returns each rank's node and its torch.distributed environment."""
    ranks_per_node = _count_ranks(nodes)
    job_variables = {
        "MASTER_ADDR": nodes[0].address,
        "MASTER_PORT": os.environ.get("MASTER_PORT") or str(network.find_free_port()),
        "WORLD_SIZE": str(sum(ranks_per_node.values())),
    }

    ranks = []
    for node, num_ranks in ranks_per_node.items():
        defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1", "PYTHONUNBUFFERED": "1"}
        if node.interface:
            defaults["GLOO_SOCKET_IFNAME"] = node.interface  # Gloo would go by the node's name
        if num_ranks > 1:
            defaults["OMP_NUM_THREADS"] = "1"
        node_variables = {name: os.environ.get(name, value) for name, value in defaults.items()}

        for local_rank in range(num_ranks):
            position = {"RANK": str(len(ranks)), "LOCAL_RANK": str(local_rank), "LOCAL_WORLD_SIZE": str(num_ranks)}
            ranks.append((node, job_variables | node_variables | position))
    return ranks


def _count_ranks(nodes: list[Node]) -> dict[Node, int]:
    """Returns the number of ranks on each node: one for each GPU, or one if it has none."""
    # A job that requests no GPUs owns all those of its nodes, but Slurm tells their number only to the job's script.
    has_requested_gpus = any(node.gpus for node in nodes)
    unrequested_gpus = 0 if has_requested_gpus else int(os.environ.get("SLURM_GPUS_ON_NODE", 0))
    return {node: node.gpus or unrequested_gpus or 1 for node in nodes}


def _wait_for_nodes(step: Step) -> list[Node]:
    """Returns the job's nodes once their agents run. The head comes first."""
    num_nodes = int(os.environ["SLURM_JOB_NUM_NODES"])
    _wait_for_start(step, lambda: len(step.nodes) == num_nodes, "worldreel did not start on every node")
    return sorted(step.nodes, key=lambda node: (node.name != controller.own_node(), node.name))


def _start_ray(step: Step, head: Node, workers: list[Node]) -> dict[str, str]:
    """Starts a Ray cluster on a Slurm job's nodes, and returns the environment variables for connecting to it.

    The cluster has its own ports and its own folder, so that it can share a node with another cluster.
    """
    port = os.environ.get("RAY_PORT") or network.find_free_port()
    address = f"[{head.address}]:{port}" if ":" in head.address else f"{head.address}:{port}"
    variables = {
        "RAY_TMPDIR": _choose_ray_folder(),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_AUTH_MODE": "token",  # otherwise any user of the cluster could run code in this job
        "RAY_AUTH_TOKEN": os.environ.get("RAY_AUTH_TOKEN") or secrets.token_hex(32),
    }

    def start_node(node: Node, *role_options: str) -> None:
        free_ports = ["--min-worker-port=0", "--max-worker-port=0", "--dashboard-agent-listen-port=0"]
        options = [*role_options, f"--node-ip-address={node.address}", f"--num-cpus={node.cores}", *free_ports]
        step.request("start_ray", node, options=options, variables=variables)

    # A worker gives up on its head after 40 seconds, so the head has to be ready first.
    client_port = network.find_free_port()
    start_node(head, "--head", f"--port={port}", f"--ray-client-server-port={client_port}", "--include-dashboard=false")
    _wait_for_start(step, lambda: head.name in step.ray_nodes, f"Ray did not start on the node {head.name}")

    for worker in workers:
        start_node(worker, f"--address={address}")
    _wait_for_start(step, lambda: len(step.ray_nodes) == len(step.nodes), "Ray did not start on every node")

    # Ray's signal handler would print a stack trace of the command when Slurm stops the job.
    return variables | {"RAY_ADDRESS": address, "RAY_DISABLE_FAILURE_SIGNAL_HANDLER": "1"}


def _choose_ray_folder() -> str:
    parent = os.environ.get("RAY_TMPDIR") or tempfile.gettempdir()
    if len(os.fsencode(parent)) > _MAX_TMPDIR_BYTES:
        if os.environ.get("RAY_TMPDIR"):
            messages.warning(f"RAY_TMPDIR is longer than {_MAX_TMPDIR_BYTES} bytes, so Ray writes to /tmp instead.")
        parent = "/tmp"
    return os.path.join(parent, f"ray-{secrets.token_hex(4)}")


def _wait_for_start(step: Step, has_started: Callable[[], bool], failure: str) -> None:
    """Waits for one stage of the start. Raises LaunchError with the text `failure` if the job cannot go on."""
    timeout_s = float(os.environ.get("RAY_SYMMETRIC_RUN_CLUSTER_WAIT_TIMEOUT") or _START_TIMEOUT_S)
    step.wait_until(lambda: has_started() or step.is_stopping or bool(step.failed_ray_nodes), timeout_s)
    if step.is_stopping or not has_started():
        raise LaunchError(failure)

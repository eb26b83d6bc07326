"""Runs an agent on every node as one Slurm job step, and keeps track of what the agents report."""

import json
import math
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from .....shared.process import messages
from . import agent, controller

_TIME_LIMIT_POLL_S = 30.0
_CLOSING_S = 4.0
"""How long the agents may take to exit."""


@dataclass(frozen=True)
class Node:
    """A node of the job, with the cores and the GPUs that the job may use there."""

    name: str
    address: str
    interface: str | None
    cores: int
    gpus: int


class Step:
    """Controls the processes on all nodes of a Slurm job from the first node, through one `srun` of `agent.py`.

    Its attributes are updated during `wait_until` and `close`.
    """

    def __init__(self, head_address: str, saving_time_s: float) -> None:
        """Uses `srun` to start a process manager (`agent.py`) on every node, and takes over SIGTERM and SIGINT.

        Unless `saving_time_s` is 0, the user's commands are asked to stop that long before the Slurm job's time limit,
        but not before half of the time has passed.
        """
        self.nodes: list[Node] = []
        self.ray_nodes: set[str] = set()
        self.failed_ray_nodes: list[str] = []
        self.exit_statuses: list[int] = []
        self.is_stopping = False
        self.is_near_time_limit = False
        self.has_lost_agent = False

        self._saving_time_s = saving_time_s
        self._kill_wait_s = controller.read_kill_wait_s()
        self._deadline = math.inf
        self._next_time_check = 0.0 if saving_time_s else math.inf
        self._ray_output: dict[str, list[str]] = defaultdict(list)
        self._events: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: self._events.put({"kind": "script_signaled"}))

        srun = ["srun", "--cpu-bind=none", "--kill-on-bad-exit=1", "--input=all", "--export=ALL"]
        one_task_per_node = [f"--ntasks={os.environ['SLURM_JOB_NUM_NODES']}", "--ntasks-per-node=1"]
        program = [sys.executable, "-P", "-m", agent.__name__, head_address]
        self._srun = subprocess.Popen(
            [*srun, *one_task_per_node, *program],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,  # if a signal for the script reached srun, srun would kill the commands at once
        )
        self._reader = threading.Thread(target=self._read_output, daemon=True)
        self._reader.start()

    def request(self, method: str, node: Node | None = None, **arguments: Any) -> None:
        """Calls a method of `Agent` on one node, or by default on all nodes, without waiting for it."""
        assert self._srun.stdin is not None
        request = {"node": node.name if node else None, "method": method, "arguments": arguments}
        with suppress(BrokenPipeError):  # `wait_until` notices that srun has ended
            self._srun.stdin.write(json.dumps(request).encode() + b"\n")
            self._srun.stdin.flush()

    def wait_until(self, condition: Callable[[], bool], timeout_s: float = math.inf) -> None:
        """Handles events from the Slurm nodes until `condition` holds or the timeout passes.

        It also returns if `srun` has ended, or if Slurm is about to kill the job.
        """
        end = time.monotonic() + timeout_s
        while not condition() and time.monotonic() < min(end, self._deadline):
            with suppress(queue.Empty):
                self._handle_event(self._events.get(timeout=0.5))
            if not self.is_stopping and time.monotonic() >= self._next_time_check:
                self._check_time_limit()

    def close(self) -> None:
        """Ends all processes of the step, and waits for their last output."""
        self.request("quit", keep_ray_logs=bool(self.failed_ray_nodes))
        self._reader.join(_CLOSING_S)
        self.has_lost_agent = self._srun.returncode not in (None, 0, 128 + signal.SIGTERM)
        self._srun.kill()

    def _read_output(self) -> None:
        """Copies the output of `srun` to the job's log, except for the nodes' JSON events, which it queues."""
        assert self._srun.stdout is not None
        for line in self._srun.stdout:
            text, _, event = line.partition(agent.EVENT_PREFIX)
            with suppress(OSError):  # the job goes on if the disk of its log is full
                sys.stdout.buffer.write(text)
                sys.stdout.buffer.flush()
            if event:
                self._events.put(json.loads(event))
        self._events.put({"kind": "step_ended", "status": self._srun.wait()})

    def _handle_event(self, event: dict[str, Any]) -> None:
        """Updates the state of the Slurm job step after an event, such as the end of a command."""
        node = event.get("node", "")
        match event["kind"]:
            case "joined":
                self.nodes.append(Node(node, event["address"], event["interface"], event["cores"], event["gpus"]))
            case "ray_started":
                self.ray_nodes.add(node)
            case "ray_printed":
                self._ray_output[node].append(event["line"])
            case "ray_ended" if not self.is_stopping:
                self.failed_ray_nodes.append(node)
                messages.warning(f"Ray has ended on the node {node}. Its last output follows.")
                messages.result(*self._ray_output[node])
            case "command_ended":
                self.exit_statuses.append(event["status"])
            case "signaled" | "script_signaled":
                self._handle_signal(has_reached_commands=event["kind"] == "signaled")
            case "step_ended":
                self.is_stopping |= event["status"] == 128 + signal.SIGTERM  # the agents were still starting
                self._deadline = 0.0

    def _handle_signal(self, has_reached_commands: bool) -> None:
        """Reacts to SIGTERM or SIGINT in a Slurm job.

        If Slurm is killing the job, it sets a deadline for all waiting. Otherwise it asks the user's commands to stop,
        unless they received the signal themselves (`has_reached_commands`).
        """
        if self.is_stopping and has_reached_commands:
            return  # every node reports the same signal
        self.is_stopping = True

        killed_at = time.monotonic() + self._kill_wait_s
        if controller.read_job_state().is_being_killed:
            # Give up a little before SIGKILL arrives, so that the outcome can still be printed.
            self._deadline = min(self._deadline, killed_at - _CLOSING_S - 1)
        elif not has_reached_commands:
            self.request("stop_commands")

    def _check_time_limit(self) -> None:
        """Asks the running commands to save their work and stop if the Slurm job's time limit is near.

        The limit is read anew every time, because `scontrol` can change it.
        """
        job = controller.read_job_state()
        saving_time_s = min(self._saving_time_s, job.time_limit_s / 2)  # a short trial must have time to work
        working_time_s = job.time_left_s - saving_time_s
        self._next_time_check = time.monotonic() + min(working_time_s, _TIME_LIMIT_POLL_S)
        if working_time_s <= 0:
            self.is_stopping = True
            self.is_near_time_limit = True
            self.request("stop_commands")

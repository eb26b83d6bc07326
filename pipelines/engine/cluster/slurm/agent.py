"""Starts and stops the processes on one node of a Slurm job.

The agent reads requests from its standard input, which `srun` copies to all nodes. It reports events on its standard
output, between the lines that the command prints. Each request and each event is one line of JSON.
"""

import json
import os
import resource
import shutil
import signal
import subprocess
import sys
import threading
from collections import deque
from contextlib import suppress
from typing import Any

import psutil

from .....shared.process import limits
from .. import network

EVENT_PREFIX = b"worldreel-agent-event:"
_RAY_IS_READY = "Ray runtime started"
_RAY_OUTPUT_LINES = 30


class Agent:
    """Starts and stops Ray and the user's command on one node of a Slurm job, as the job's first node requests."""

    def __init__(self) -> None:
        self._commands: list[subprocess.Popen[bytes]] = []
        self._ray_folder: str | None = None

    def start_command(self, command: list[str], variables: dict[str, str]) -> None:
        """Starts a process that writes to the job's log, and reports its exit status when it ends."""
        process = subprocess.Popen(command, env=os.environ | variables, stdin=subprocess.DEVNULL)
        self._commands.append(process)
        threading.Thread(target=lambda: _report("command_ended", status=process.wait()), daemon=True).start()

    def start_ray(self, options: list[str], variables: dict[str, str]) -> None:
        """Runs `ray start` on this Slurm node, and reports when Ray is ready and when it ends.

        Ray's output stays out of the job's log.
        """
        self._ray_folder = variables["RAY_TMPDIR"]
        os.makedirs(self._ray_folder, mode=0o700, exist_ok=True)
        # After an installation with pipx or uv, the PATH has no Ray, or that of another environment.
        ray = shutil.which("ray", path=os.path.dirname(sys.executable)) or "ray"
        process = subprocess.Popen(
            [ray, "start", "--block", *options],
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
        )
        threading.Thread(target=_watch_ray, args=(process,), daemon=True).start()

    def stop_commands(self) -> None:
        """Asks the commands to save their work and end."""
        for process in self._commands:
            process.terminate()

    def quit(self, keep_ray_logs: bool) -> None:
        """Kills all processes that this program started on its Slurm node, deletes Ray's logs unless kept, and exits.

        `ray stop` is not used, because it would also stop the Ray of other jobs.
        """
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        if self._ray_folder and not keep_ray_logs:
            shutil.rmtree(self._ray_folder, ignore_errors=True)
        sys.exit(0)


def _watch_ray(process: "subprocess.Popen[str]") -> None:
    """Follows the output of `ray start`, and reports to the head node when Ray is ready and when it has ended."""
    assert process.stdout is not None
    last_lines: deque[str] = deque(maxlen=_RAY_OUTPUT_LINES)
    for line in process.stdout:
        last_lines.append(line)
        if _RAY_IS_READY in line:
            _report("ray_started")

    # srun mixes long lines with the output of other nodes, so each event has to be short.
    for line in last_lines:
        _report("ray_printed", line=line.rstrip()[:300])
    _report("ray_ended")


def _report(kind: str, **details: Any) -> None:
    event = {"kind": kind, "node": os.environ["SLURMD_NODENAME"], **details}
    os.write(sys.stdout.fileno(), EVENT_PREFIX + json.dumps(event).encode() + b"\n")


def main(head_address: str) -> None:
    """Reports this Slurm node's address, cores and GPUs to the first node, and then runs the requests from stdin."""
    # Slurm sends the signal to the agent's descendants too.
    signal.signal(signal.SIGTERM, lambda *_: _report("signaled"))
    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))

    address = network.find_own_address(head_address)
    # In the job's script, this variable would also count the GPUs that the job did not ask for.
    gpus = int(os.environ.get("SLURM_GPUS_ON_NODE", 0))
    _report("joined", address=address, interface=network.find_interface(address), cores=limits.num_cores(), gpus=gpus)

    agent = Agent()
    for line in sys.stdin:
        request = json.loads(line)
        if request["node"] in (None, os.environ["SLURMD_NODENAME"]):
            getattr(agent, request["method"])(**request["arguments"])
    agent.quit(keep_ray_logs=False)  # the job's script has died


if __name__ == "__main__":
    main(sys.argv[1])

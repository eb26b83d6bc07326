"""A runner for `CpuWorkers` that starts quickly, because it does not import torch."""

import os
import signal
import sys
from pathlib import Path
from typing import Any

from worldreel.pipelines.engine.tasks import Task


class Probe:
    """A test worker that reports its process ID and torch's thread count.

    The task `crash` ends the process, and the task `killed` kills it on the first attempt only.
    """

    def __call__(self, task: Task) -> dict[str, Any]:
        if task.key == "crash":
            os._exit(3)
        if task.key == "killed" and not os.path.exists(task.arguments["marker"]):
            Path(task.arguments["marker"]).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        torch = sys.modules.get("torch")
        return {"pid": os.getpid(), "threads": torch and torch.get_num_threads()}


class MarkedVariables:
    """Answers each task with the names of the worker's environment variables whose value is `MARKER`."""

    def __call__(self, task: Task) -> dict[str, Any]:
        return {"names": sorted(name for name, value in os.environ.items() if value == "MARKER")}

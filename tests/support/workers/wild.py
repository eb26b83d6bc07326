"""A worker that answers at once, or misbehaves on request. It imports little: many of its processes die."""

import ctypes
import os
import random
import signal
import sys
import time
from pathlib import Path
from typing import Any

from worldreel.pipelines.engine.tasks import Task
from worldreel.shared import files
from worldreel.shared.errors import InputError
from worldreel.shared.files import buckets
from worldreel.shared.process import heartbeat


class Wild:
    """A test worker that returns at once, or simulates the fault named by the task's key, such as a crash."""

    def __init__(self, *, refuse: str = "", hang: bool = False) -> None:
        if refuse:
            raise InputError(refuse)
        if hang:
            time.sleep(1000)

    def __call__(self, task: Task) -> dict[str, Any]:
        """Simulates the fault in the task's key. For `child.mp4`, it starts a child process and hangs."""
        misbehave(Path(task.key))
        if task.key == "child.mp4":
            pid = os.posix_spawn("/bin/sleep", ["sleep", "1000"], dict(os.environ))
            with files.scratch_folder() as folder:
                Path(task.arguments["to"]).write_text(f"{pid} {folder}")
                time.sleep(1000)
        return {"pid": os.getpid(), "threads": os.environ.get("OMP_NUM_THREADS", "")}


class AcceleratorError(RuntimeError):
    """Has the name of torch's error for a GPU that has become unusable for the whole process."""


class OutOfMemoryError(RuntimeError):
    """Has the name of torch's error for a full GPU."""


def misbehave(video: Path) -> None:
    """Simulates the fault that a video's name begins with, such as a segmentation fault for `segv_a.mp4`.

    With the prefix `once_`, as in `once_kill_a.mp4`, the fault happens only the first time.
    """
    fault, *rest = video.stem.split("_")
    if fault == "once":
        fault = rest[0]
        flag = video.with_suffix(".happened")
        if flag.exists():
            return
        flag.touch()
    match fault:
        case "raise":
            raise RuntimeError("a bug")
        case "shape":  # a bug, of the class that NumPy raises for shapes
            (_,) = 1, 2
        case "device":
            raise AcceleratorError("an illegal memory access")
        case "wrapped":  # as a library reports the error of one of its threads
            causes = {
                "full": OutOfMemoryError("CUDA out of memory"),
                "cublas": RuntimeError("CUBLAS_STATUS_ALLOC_FAILED"),
                "device": AcceleratorError("uncorrectable ECC error"),
                "address": OSError("cannot open https://me:sesame@videos.invalid/a.mp4"),
            }
            error = RuntimeError("the producer failed")
            error.add_note("a long traceback\n" * 5000)
            raise error from causes[rest[0]]
        case "corrupt":  # a header that claims a huge size
            try:
                raise MemoryError
            except MemoryError:
                raise InputError("a corrupt member") from None
        case "refuse":
            raise InputError(f"{video}: its flow is flat")
        case "full":
            raise OSError(28, "No space left on device")
        case "storage":
            with buckets.explain_errors("x", "read"):
                time.sleep(2)
        case "segv":
            print("last words", file=sys.stderr, flush=True)
            os.kill(os.getpid(), signal.SIGSEGV)
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "late":  # once the guard has seen how much memory it takes
            time.sleep(0.6)
            os.kill(os.getpid(), signal.SIGKILL)
        case "step":  # reports progress for two seconds
            for _ in range(8):
                time.sleep(0.25)
                heartbeat.report_progress()
        case "scheduler":  # takes its scheduler along, twice
            scheduler = os.getppid()
            # Each scheduler counts once, though two clips of this video may be in progress.
            dead = video.with_suffix(f".{scheduler}.dead")
            if len({dead, *video.parent.glob(f"{video.stem}.*.dead")}) <= 2:
                dead.touch()
                os.kill(scheduler, signal.SIGKILL)
                time.sleep(10)
        case "cycle":  # as a clip's flow cache refers to its smaller copies, and they to it
            cycle: list[Any] = [b"x" * (200 << 20)]
            cycle.append(cycle)
        case "nod":
            time.sleep(random.uniform(0.0, 0.5))  # so that clips end in any order
        case "nap":
            time.sleep(2)
        case "hang":
            time.sleep(1000)
        case "gil":
            ctypes.PyDLL(None).sleep(1000)  # PyDLL keeps the interpreter's lock
        case "memory":
            block = bytearray(2 << 30)
            block[::4096] = b"x" * len(block[::4096])
            time.sleep(1000)

"""Manages an external model's process: starts it, sends it clips, restarts it after a failure, and ends it."""

import contextlib
import json
import os
import queue
import shutil
import signal
import subprocess
import tempfile
import threading
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import cv2

from ...shared import files
from ...shared.clip import Clip
from ...shared.errors import InputError
from ...shared.process import system
from ..drivers.protocol import find_gpu_failure
from ..networks.weights import release_gpu_memory
from .time_limits import default_timeout_s

START_SECONDS = 900.0
"""The time limit for a script to load its networks, enough for a cold disk."""

TAIL_BYTES = 2000


class ModelError(InputError):
    """The external model reported an error, or did not answer.

    `kind` is what the model reported (oom, cuda, weights, load, or the name of an exception), or else timeout, died
    or protocol. `log` is the model's traceback or its last output.
    """

    def __init__(self, kind: str, message: str, log: str = "") -> None:
        super().__init__(message)
        self.kind = kind
        self.__notes__ = [f"In the external model's process:\n{log}"] if log else []

    def convert(self, error_class: type[Exception] | None, prefix: str = "") -> Exception:
        """Copies this error, with its log and a prefix to its message, as an `error_class` (None: a ModelError)."""
        message = f"{prefix}{self}"
        converted = error_class(message) if error_class else ModelError(self.kind, message)
        converted.__notes__ = self.__notes__
        return converted


_GPU_FAILURES: dict[str, type[Exception]] = {"oom": MemoryError, "cuda": RuntimeError}
_RETRIED: dict[str, type[Exception]] = {
    "died": RuntimeError,
    "timeout": RuntimeError,
    "protocol": RuntimeError,
    **_GPU_FAILURES,
    "weights": files.StorageError,
}
"""The exception class for each kind of failure after which a clip is retried. An InputError would be final."""
_WHAT_HAPPENED = {
    "oom": "ran out of memory",
    "cuda": "failed on the GPU",
    "weights": "could not download its weights",
    "load": "could not load",
}


class ModelProcess:
    """An external model that keeps running between clips. After any failure, the next clip gets a new process."""

    def __init__(
        self, command: Sequence[str], name: str, environment: Mapping[str, str] | None = None, *, has_gpu: bool = True
    ) -> None:
        """Starts the model, with `environment` added to the user's own. Raises InputError if it does not load."""
        self.name = name
        self.command = command
        self._environment = environment or {}
        self._has_gpu = has_gpu
        self._start()

    def run(self, clip: Clip, folder: Path, timeout_s: float | None, **extra_fields: Any) -> Path:
        """Runs the external model on a clip, and returns the folder into which it wrote its labels.

        The frames are passed as images in `folder`, and `extra_fields` are added to the request. Raises ModelError if
        the model cannot label this clip, and an error of `_RETRIED` if another attempt may succeed.
        """
        if not self._process.is_running():
            self.close()
            try:
                self._start()
            except ModelError as error:  # it has loaded before, and the clip is not at fault
                raise error.convert(RuntimeError) from None

        image_folder = folder / "frames"
        output_folder = folder / "out"
        if not image_folder.exists():
            _write_frames(clip, image_folder)
        shutil.rmtree(output_folder, ignore_errors=True)  # a failed attempt may have left it behind
        output_folder.mkdir()

        if clip.known_intrinsics is not None:
            extra_fields["intrinsics"] = clip.known_intrinsics.tolist()

        self.num_clips += 1
        release_gpu_memory()  # earlier stages may have left most of the GPU reserved for this process
        try:
            self._process.send(
                {
                    "id": clip.id,
                    "image_dir": str(image_folder),
                    "out": str(output_folder),
                    "fps": clip.fps,
                    **extra_fields,
                }
            )
            self._process.wait_for("done", timeout_s or default_timeout_s(len(clip.rgb), has_gpu=self._has_gpu))
        except ModelError as error:
            self.close()  # even an error that it survived may have left CUDA unusable
            raise error.convert(_RETRIED.get(error.kind), f"{clip.id}: ") from None
        return output_folder

    def close(self) -> None:
        """Kills the model's process with its children, and waits for its exit. The next clip starts a new process."""
        self._close()

    def _start(self) -> None:
        """Starts the external model's process, and waits until it has loaded its weights."""
        self.num_clips = 0
        """How many clips the current process was given."""
        self._process = _ScriptProcess(self.command, self.name, users_environment() | dict(self._environment))
        self._close = weakref.finalize(self, self._process.close)

        try:
            self.ready_message = self._process.wait_for("ready", START_SECONDS)
        except ModelError as error:
            self.close()
            raise error.convert(_GPU_FAILURES.get(error.kind)) from None


def users_environment() -> dict[str, str]:
    """Returns this process's environment without PYTHONSAFEPATH, so that a script can import the files beside it."""
    return {name: value for name, value in os.environ.items() if name != "PYTHONSAFEPATH"}


class _ScriptProcess:
    """A subprocess that exchanges JSON lines. Its stderr goes to a temporary file, whose last lines explain a crash."""

    def __init__(self, command: Sequence[str], name: str, environment: dict[str, str]) -> None:
        """Starts the subprocess and a thread that reads its output. Raises ModelError if it cannot be started."""
        self._name = name
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 - it is closed with the process
        try:
            self._child = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._log,
                errors="replace",
                env=environment | {"PYTHONUNBUFFERED": "1"},
                process_group=0,  # so that `close` ends its children too
            )
        except OSError as error:
            self._log.close()
            raise ModelError(
                "load",
                (
                    f"{name}: cannot start {command[0]}: {error.strerror}. "
                    "The command must begin with the Python of the model's environment."
                ),
            ) from None

        self._lines: queue.Queue[str | None] = queue.Queue()
        """The lines of the script's standard output; None marks its end."""
        threading.Thread(target=self._read_lines, daemon=True).start()

    def is_running(self) -> bool:
        return self._child.poll() is None

    def send(self, request: dict[str, Any]) -> None:
        try:
            print(json.dumps(request), file=self._child.stdin, flush=True)
        except OSError:
            raise self._exit_error() from None

    def wait_for(self, event: str, timeout_s: float) -> dict[str, Any]:
        """Returns the subprocess's next JSON message, and raises ModelError unless it reports `event` in time."""
        try:
            line = self._lines.get(timeout=timeout_s)
        except queue.Empty:
            raise ModelError("timeout", f"{self._name} gave no answer within {timeout_s:g} s and was stopped") from None
        if line is None:
            raise self._exit_error()

        try:
            answer = dict(json.loads(line))
        except TypeError, ValueError:
            raise ModelError("protocol", f"{self._name} wrote {line[:200]!r}, expected a JSON object") from None
        if answer.get("event") != event:
            raise self._parse_error(answer)
        return answer

    def _parse_error(self, answer: dict[str, Any]) -> ModelError:
        """Converts an external model's error message to a ModelError, and recognizes GPU failures by their text."""
        trace = str(answer.get("trace") or "")
        # Users keep their own copy of protocol.py, which may not search the chain of causes.
        errors = [line for line in trace.splitlines() if not line.startswith(" ")]
        kind = str(answer.get("kind", "unknown"))
        if kind not in _RETRIED:
            kind = find_gpu_failure(f"{kind} {answer.get('msg')} {errors}") or kind

        happened = _WHAT_HAPPENED.get(kind, f"failed: {kind}")
        return ModelError(kind, f"{self._name} {happened}: {answer.get('msg')}", trace)

    def close(self) -> None:
        """Kills the subprocess with its children if it is still running, and closes its input and its log file."""
        if self.is_running():
            system.kill_group(self._child.pid)
        self._child.wait()
        assert self._child.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # closing tries again to send what a dead process did not read
            self._child.stdin.close()
        self._log.close()

    def _read_lines(self) -> None:
        assert self._child.stdout is not None
        with self._child.stdout as output:
            for line in output:
                self._lines.put(line)
        self._lines.put(None)

    def _exit_error(self) -> ModelError:
        """Waits for the subprocess to exit, and returns an error with its exit status and its last lines of output."""
        status = self._child.wait()
        log = self._log.fileno()
        cause = f"signal {signal.Signals(-status).name}" if status < 0 else f"status {status}"
        tail = os.pread(log, TAIL_BYTES, max(0, os.fstat(log).st_size - TAIL_BYTES)).decode(errors="replace")
        output = " / ".join(tail.strip().splitlines()[-4:]) or "none"
        return ModelError("died", f"{self._name} ended with {cause}; its last output: {output}", tail)


def _write_frames(clip: Clip, folder: Path) -> None:
    folder.mkdir()
    for number, frame in enumerate(clip.rgb):
        (folder / f"{number:06d}.png").write_bytes(cv2.imencode(".png", frame[..., ::-1])[1].tobytes())

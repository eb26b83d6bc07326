"""An external model's side of the protocol in docs/external-models.md. It needs only the standard library.

Each message is one line of JSON. A request has id, image_dir, out and fps. It also has pairs for flow, and intrinsics
if the user gave a calibration. The script first answers `ready` or `fatal`, and then `done` or `error` for each
request. Standard output carries only these lines; whatever libraries print goes to standard error.
"""

import contextlib
import json
import os
import queue
import re
import sys
import threading
import time
import traceback

DOWNLOADS = {
    "URLError",
    "RequestException",
    "HTTPError",
    "HfHubHTTPError",
    "LocalEntryNotFoundError",
    "OfflineModeIsEnabled",
}
_GPU_FAILURES = {
    "oom": re.compile(r"MemoryError|(?i:out.of.memory)|_ALLOC(ATION)?_FAILED|bad_alloc|can't allocate memory"),
    "cuda": re.compile(r"AcceleratorError|(?i:\b(cuda|cudnn|cufft|nccl|hip) (\w+ )?error)|\bCU[A-Z]+_(STATUS|ERROR)_"),
}
"""CUDA's libraries report most failures as a plain RuntimeError, so only the text identifies them."""


def serve(load, annotate, measure_speed=None):
    """Loads a model, and then answers worldreel's labeling requests from standard input until that is closed.

    Args:
        load: Returns the model. If it raises an error, `serve` reports that and returns the exit code 2.
        annotate: Is called as `annotate(model, request)`, and writes the labels into the folder `request["out"]`.
        measure_speed: Is called with the model, and returns numbers that are sent with `ready`. worldreel reads them
            only from the scripts that come with it.
    """
    send = _claim_output()
    requests = _read_requests()
    try:
        model = load()
        speed = measure_speed(model) if measure_speed else {}
    except Exception as error:
        send(event="fatal", kind=failure_kind(error) or "load", msg=_explain(error), trace=traceback.format_exc())
        return 2
    send(event="ready", **speed)

    while True:
        request = json.loads(requests.get())
        start_time = time.monotonic()
        try:
            annotate(model, request)
        except Exception as error:
            kind = failure_kind(error) or type(error).__name__
            send(event="error", id=request["id"], kind=kind, msg=_explain(error), trace=traceback.format_exc())
        else:
            with contextlib.suppress(KeyError, AttributeError):  # not every model uses torch
                sys.modules["torch"].cuda.empty_cache()  # the next stage needs the memory, and runs in another process
            send(event="done", id=request["id"], wall_s=time.monotonic() - start_time)


def _claim_output():
    """Reserves stdout for JSON messages, and returns a function that sends one. All other output goes to stderr."""
    output = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)

    def send(**message):
        print(json.dumps(message), file=output, flush=True)

    return send


def _read_requests():
    """Starts a thread that reads request lines from stdin, and returns the queue that it fills.

    When worldreel dies, stdin ends and the thread exits this process, even in the middle of a clip.
    """
    requests = queue.Queue()

    def read():
        for line in sys.stdin:
            requests.put(line)
        os._exit(0)

    threading.Thread(target=read, daemon=True).start()
    return requests


def causes(error: BaseException) -> "list[BaseException]":
    """Returns the error and all errors that led to it. The root cause comes last."""
    chain = [error]
    for link in chain:
        earlier = (*getattr(link, "exceptions", ()), link.__cause__ or link.__context__)
        chain.extend(cause for cause in earlier if isinstance(cause, BaseException) and cause not in chain)
    return chain


def describe(error: BaseException) -> str:
    """Returns the error's message, followed by its root cause if it has one."""
    root = causes(error)[-1]
    return str(error) if root is error else f"{error} (caused by {type(root).__name__}: {root})"


def _explain(error: BaseException) -> str:
    """Describes a model's error. If its root cause has no message, as with a bare `assert`, the code is quoted."""
    root = causes(error)[-1]
    stack = traceback.extract_tb(root.__traceback__)
    if str(root) or not stack:
        return describe(error)
    place = f"`{stack[-1].line}` in line {stack[-1].lineno} of {stack[-1].filename}"
    return place if root is error else f"{error} (caused by {type(root).__name__}: {place})"


def failure_kind(error: BaseException) -> "str | None":
    """Classifies an error and its causes as `oom`, `cuda` or `weights` (a failed download), or else returns None.

    These three kinds are worth another attempt.
    """
    chain = causes(error)
    classes = {base.__name__ for link in chain for base in type(link).__mro__}
    return find_gpu_failure("\n".join([*classes, *map(str, chain)])) or ("weights" if classes & DOWNLOADS else None)


def find_gpu_failure(text: str) -> "str | None":
    """Returns `oom` if the text of an error reports a lack of memory, and `cuda` for another failure of the GPU."""
    return next((kind for kind, pattern in _GPU_FAILURES.items() if pattern.search(text)), None)

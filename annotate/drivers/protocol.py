"""The driver's side of the protocol (docs/drivers.md). It runs in the model's own environment, so it needs only Python itself.

One JSON object a line. In: {id, image_dir, out, fps}, for flow also pairs. Out: ready, then done or error for each request, or
fatal. Standard output carries only these lines; what libraries print goes to standard error.
"""

import contextlib
import json
import os
import queue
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


def serve(load, annotate):
    """`load()` returns the model; `annotate(model, request)` writes its labels. The process ends when standard input does."""
    say = _claim_output()
    requests = _read_requests()
    try:
        model = load()
    except Exception as error:
        say(event="fatal", kind=_kind(error, "load"), msg=str(error), trace=traceback.format_exc())
        return 2
    say(event="ready")
    while True:
        request = json.loads(requests.get())
        began = time.monotonic()
        try:
            annotate(model, request)
        except Exception as error:
            kind = _kind(error, type(error).__name__)
            say(event="error", id=request["id"], kind=kind, msg=str(error), trace=traceback.format_exc())
        else:
            with contextlib.suppress(KeyError, AttributeError):  # not every model uses torch
                sys.modules["torch"].cuda.empty_cache()  # the next stage needs the memory, and runs in another process
            say(event="done", id=request["id"], wall_s=time.monotonic() - began)


def _claim_output():
    """A function that writes messages to standard output. Whatever else the process prints goes to standard error."""
    output = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)

    def say(**message):
        print(json.dumps(message), file=output, flush=True)

    return say


def _read_requests():
    """A queue that a thread fills. When worldreel dies, standard input ends and this process exits, even within a clip."""
    requests = queue.Queue()

    def read():
        for line in sys.stdin:
            requests.put(line)
        os._exit(0)

    threading.Thread(target=read, daemon=True).start()
    return requests


def _kind(error, otherwise):
    """`oom` or `weights`, to which worldreel can react; any other error is `otherwise`."""
    if type(error).__name__ == "OutOfMemoryError":
        return "oom"
    while error is not None:
        if DOWNLOADS.intersection(kind.__name__ for kind in type(error).__mro__):
            return "weights"
        error = error.__cause__ or error.__context__
    return otherwise

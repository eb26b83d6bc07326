"""Turns an exception in a worker into a `Failure`, whose kind decides whether the task is tried again.

Libraries often wrap the error of a GPU in one of their own, so the whole chain of causes counts.
"""

import errno
import re
import traceback

from ....annotate.drivers import protocol
from ....shared.errors import InputError, StorageError
from ....shared.files import url_secrets
from ..tasks import LOG_BYTES, Failure, FailureKind

_STORAGE_ERRORS = {errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EROFS, errno.ENOTCONN}
"""Errors of storage, as libraries that write files themselves raise them."""
_FULL_GPU = re.compile(r"OutOfMemoryError:|(?i:\b(cuda|hip).(error..?)?out.of.memory)|\bCU[A-Z]+_\w*ALLOC")
"""Tells a lack of GPU memory from one of main memory. From an external model, only the text of its error arrives."""


def breaks_gpu(error: Exception) -> bool:
    """Whether no CUDA kernel can run in this process after this error."""
    return any(type(cause).__name__ == "AcceleratorError" for cause in protocol.causes(error))


def explain(error: Exception, *, is_fatal: bool = False) -> Failure:
    """Describes an exception by its kind, its root cause and its traceback. `is_fatal` asks for a new process."""
    kind = _classify(error, is_fatal)
    message = str(error) if kind in ("storage", "refused") else _with_root_cause(error)
    log = "" if kind == "storage" else _format_traceback(error)
    is_gpu_full = kind == "out of memory" and any(
        _FULL_GPU.search(f"{type(cause).__name__}: {cause}") for cause in protocol.causes(error)
    )
    return Failure(kind=kind, message=" ".join(message.split()), log=log, is_fatal=is_fatal, is_gpu_full=is_gpu_full)


def _classify(error: Exception, is_fatal: bool) -> FailureKind:
    """Maps a worker's exception to the kind of failure that decides whether its task is retried."""
    if isinstance(error, StorageError) or (isinstance(error, OSError) and error.errno in _STORAGE_ERRORS):
        return "storage"
    if isinstance(error, InputError) and not is_fatal:  # whoever raised it has already judged its cause
        return "refused"
    if protocol.failure_kind(error) == "oom":
        return "out of memory"
    return "crash" if is_fatal else "exception"


def _with_root_cause(error: Exception) -> str:
    is_quoted = str(protocol.causes(error)[-1]) in str(error)
    return url_secrets.redact(f"{type(error).__name__}: {error if is_quoted else protocol.describe(error)}")


def _format_traceback(error: Exception) -> str:
    """Formats a traceback without secrets. A long one loses its middle, to keep the root cause and the final error."""
    text = url_secrets.redact("".join(traceback.format_exception(error)))
    kept = 2 * LOG_BYTES
    return text if len(text) <= 2 * kept else f"{text[:kept]}\n[...]\n{text[-kept:]}"

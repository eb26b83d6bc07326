"""Confines the failure of a parser to the file that it was reading."""

import contextlib
from collections.abc import Iterator

from ..errors import InputError, StorageError
from .buckets import explain


@contextlib.contextmanager
def blaming(uri: str) -> Iterator[None]:
    """Turns an unexpected exception in the block into an InputError that names the file `uri`.

    Trouble with storage, memory or the installation says nothing about the file, so it does not become an InputError.
    If blocks are nested, the innermost one names its file.
    """
    try:
        yield
    except InputError, StorageError, ImportError, Warning:
        raise
    except MemoryError as error:
        if isinstance(error.__cause__, MemoryError):  # an inner block has named its file
            raise
        raise MemoryError(f"{uri}: there is not enough memory to read it") from error
    except Exception as error:
        # Decoders also raise OSError for bad data, but without an error number.
        if isinstance(error, ConnectionError | TimeoutError | PermissionError) or (
            isinstance(error, OSError) and error.errno
        ):
            raise explain(uri, "read", error) from None
        raise InputError(
            f"{uri}: reading it ended with the unexpected error {error!r:.200}. "
            "Check that the file has the documented format, and copy or write it again."
        ) from error


@contextlib.contextmanager
def left_to_worker() -> Iterator[None]:
    """Ends the block silently at any error but trouble with storage.

    The main process uses it when it looks into a video's files. A worker reads them again, and fails only that video.
    """
    try:
        yield
    except StorageError:
        raise
    except Exception:
        return

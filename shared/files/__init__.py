"""The same functions for local files and buckets: listing, range reads and atomic writes.

For URIs, and the environment variables that configure buckets, see `shared.files.buckets`.

Errors are one sentence that begins with the URI: `NotFound`, an InputError, if there is no such file, and
`StorageError` if storage is unavailable. Transient errors are retried first.
"""

from ..errors import NotFound, StorageError
from .buckets import Uri, explain_errors, is_web, resolve, settings, split
from .concurrency import for_each
from .listing import NO_TARGET, OnSkip, list_files, list_folder, list_stamped, list_stamps, sizes
from .reading import (
    READ_AHEAD_BYTES,
    exists,
    hash_content,
    identity,
    is_folder,
    open_input,
    read_bytes,
    read_range,
    read_up_to,
    size,
)
from .temporary import explain_scratch_errors, scratch_folder, sweep, sweep_scratch
from .uris import absolute, has_path, is_remote, join, member, printable, split_member
from .writing import (
    check_writable,
    make_weights_readable,
    move,
    remove,
    remove_empty,
    remove_folder,
    remove_folder_if_empty,
    sync,
    upload,
    write_whole,
)

__all__ = [
    "NO_TARGET",
    "READ_AHEAD_BYTES",
    "NotFound",
    "OnSkip",
    "StorageError",
    "Uri",
    "absolute",
    "check_writable",
    "exists",
    "explain_errors",
    "explain_scratch_errors",
    "for_each",
    "has_path",
    "hash_content",
    "identity",
    "is_folder",
    "is_remote",
    "is_web",
    "join",
    "list_files",
    "list_folder",
    "list_stamped",
    "list_stamps",
    "make_weights_readable",
    "member",
    "move",
    "open_input",
    "printable",
    "read_bytes",
    "read_range",
    "read_up_to",
    "remove",
    "remove_empty",
    "remove_folder",
    "remove_folder_if_empty",
    "resolve",
    "scratch_folder",
    "settings",
    "size",
    "sizes",
    "split",
    "split_member",
    "sweep",
    "sweep_scratch",
    "sync",
    "upload",
    "write_whole",
]

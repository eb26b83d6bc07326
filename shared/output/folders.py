"""Checks that a command may write to a folder or a file, and locks a folder for the command that writes it."""

import contextlib
import os
import re
from collections.abc import Collection, Iterable, Iterator

from .. import files
from ..errors import InputError
from ..files import mounts, paths
from ..files.lock import Lock, is_locked
from . import kinds, record
from .commits import Output
from .kinds import Kind, kind_of
from .record import FolderRecord

_OWN_SUBFOLDERS = (
    "shards",
    "manifest",
    "artifacts",
    "failures",
    "report",
    "checkpoints",
    "model",
    "exported",
    "videos",
)
"""The names of the subfolders that count as parts of the output folder above them."""


@contextlib.contextmanager
def write(
    folder: files.Uri, kind: Kind, *, working: Collection[str] = (), inputs: Iterable[files.Uri] = ()
) -> Iterator[Output]:
    """Locks an output folder, and yields the `Output` through which a command commits its files.

    If the command fails on bad input before it has written anything, the folder is left as it was.

    Args:
        kind: What the command writes, such as a dataset, a training run or an export.
        working: The files and folders that the command changes in place, such as a log.
        inputs: The folders that the command reads.

    Raises:
        InputError: If the folder holds another kind of output, is an input, is locked, or has a user's file under one
            of the `working` names.
    """
    folder = files.absolute(os.fspath(folder)).rstrip("/") or "/"
    check(folder, kind, inputs=inputs)
    mounts.check(folder, like_a_disk=kind is kinds.TRAINING)

    is_new = not files.exists(folder)
    try:
        with Lock(folder, record.place(folder, kind)) as lock:
            check(folder, kind)  # another command may have started in the meantime
            output = Output(FolderRecord(folder, kind), lock, working)
            try:
                yield output
            except InputError:
                output.close(is_refused=True)
                raise
            output.close()
    finally:
        files.remove_empty(record.place(folder, kind), up_to=os.path.dirname(folder) if is_new else folder)


def check(folder: files.Uri, kind: Kind, *, inputs: Iterable[files.Uri] = ()) -> None:
    """Raises InputError if a command must not use `folder` for its output. Nothing is written.

    `kind` is what the command writes, such as a dataset or a training run. The folder is refused if it holds another
    kind of output, is a reserved subfolder of another output, is one of the command's `inputs`, or is a file.
    """
    folder = files.absolute(os.fspath(folder)).rstrip("/") or "/"
    files.resolve(folder)  # refuses an address that cannot be written
    parent, _, name = paths.canonical(folder).rpartition("/")
    if any(paths.canonical(input_folder) == paths.canonical(folder) for input_folder in inputs):
        raise InputError(f"{folder}: is also the input of this command, expected another folder to write to")
    if files.exists(folder) and not files.is_folder(folder):
        raise InputError(f"{folder}: is a file, expected a folder")

    existing_kind = kind_of(folder)
    allowed_kinds = kinds.WITH_CLIPS if kind is kinds.CURATION else (kind,)
    if existing_kind is not None and existing_kind not in allowed_kinds:
        expected = "clips" if kind is kinds.CURATION else f"{kind.title} or a new folder"
        raise InputError(f"{folder}: holds {existing_kind.title}, expected {expected}; choose another folder")

    if name in _OWN_SUBFOLDERS and parent.strip("/"):
        parent_kind = kind_of(parent)
        if parent_kind and existing_kind is not kind:
            raise InputError(f"{folder}: is a part of {parent}, which holds {parent_kind.title}; choose another folder")


def read(folder: files.Uri) -> FolderRecord | None:
    """Loads the commit log that lists an output folder's current files. Returns None if the folder has none."""
    kind = kinds.recorded_kind(os.fspath(folder))
    if kind is None:
        return None
    folder_record = FolderRecord(os.fspath(folder), kind)
    return folder_record if folder_record.load() else None


def is_busy(folder: files.Uri, kind: Kind) -> bool:
    """Whether a command is writing the folder."""
    return is_locked(record.place(os.fspath(folder), kind))


def is_settled(folder: files.Uri) -> bool:
    """Tells whether all writes to an output folder are complete, so that its files can safely be read directly."""
    folder_record = read(folder)
    if folder_record is None:
        return True
    if not all(folder_record.uses.values()):  # some files are not committed yet, or not deleted yet
        return False
    return all(folder_record.uri(name) == files.join(folder, name) for name in folder_record.moves)


def check_file(uri: str, beginning: bytes) -> None:
    """Raises InputError if an output file would overwrite something other than an earlier output of this command.

    The command's own files are recognized by their first bytes, which match the regular expression `beginning`. Empty
    files and pipes are accepted too.
    """
    files.resolve(uri)  # refuses an address that cannot be written
    if files.is_folder(uri):
        raise InputError(f"{uri}: is a folder, expected the name of a file")
    is_pipe = not files.is_remote(uri) and not os.path.isfile(files.split(uri)[1])
    if is_pipe or not files.exists(uri):
        return

    first_bytes = files.read_up_to(uri, 0, 4096)
    if first_bytes and not re.match(beginning, first_bytes):
        raise InputError(f"{uri}: exists and was not written by this command; move it away, or choose another name")

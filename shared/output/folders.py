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
    """Locks a folder and lets a command change it. A command that is refused before its first commit leaves no trace.

    `working` names the files and folders that the command changes in place, such as a log. `inputs` are the folders that it reads.
    Raises InputError if the folder is of another kind, is an input, is locked, or has a file of the user's under a working name.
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
    """Raises InputError if `write` would refuse the folder for its kind. It writes nothing, so a command can ask early."""
    folder = files.absolute(os.fspath(folder)).rstrip("/") or "/"
    files.resolve(folder)  # refuses an address that cannot be written
    parent, _, name = paths.canonical(folder).rpartition("/")
    if any(paths.canonical(each) == paths.canonical(folder) for each in inputs):
        raise InputError(f"{folder}: is also the input of this command, expected another folder to write to")
    if files.exists(folder) and not files.is_folder(folder):
        raise InputError(f"{folder}: is a file, expected a folder")
    found = kind_of(folder)
    if found is not None and found not in (kinds.WITH_CLIPS if kind is kinds.CURATION else (kind,)):
        expected = "clips" if kind is kinds.CURATION else f"{kind.title} or a new folder"
        raise InputError(f"{folder}: holds {found.title}, expected {expected}; choose another folder")
    if name in _OWN_SUBFOLDERS and parent.strip("/") and (outer := kind_of(parent)) and found is not kind:
        raise InputError(f"{folder}: is a part of {parent}, which holds {outer.title}; choose another folder")


def read(folder: files.Uri) -> FolderRecord | None:
    """The record of a folder, if it has one."""
    kind = kinds.recorded_kind(os.fspath(folder))
    return found if kind is not None and (found := FolderRecord(os.fspath(folder), kind)).load() else None


def is_busy(folder: files.Uri, kind: Kind) -> bool:
    """Whether a command is writing the folder."""
    return is_locked(record.place(os.fspath(folder), kind))


def is_settled(folder: files.Uri) -> bool:
    """False while the files of a change are written or moved: a library that knows no record would read half of them."""
    state = read(folder)
    if state is None:
        return True
    return all(state.uses.values()) and all(state.uri(name) == files.join(folder, name) for name in state.moves)


def check_file(uri: str, beginning: bytes) -> None:
    """For an option that names one file: raises InputError if a file is there that this command did not write.

    A single file has no record, so the command's own are known by their first bytes, which match the pattern `beginning`.
    """
    files.resolve(uri)  # refuses an address that cannot be written
    if files.is_folder(uri):
        raise InputError(f"{uri}: is a folder, expected the name of a file")
    is_pipe = not files.is_remote(uri) and not os.path.isfile(files.split(uri)[1])
    if (
        not is_pipe
        and files.exists(uri)
        and (first := files.read_up_to(uri, 0, 4096))
        and not re.match(beginning, first)
    ):
        raise InputError(f"{uri}: exists and was not written by this command; move it away, or choose another name")

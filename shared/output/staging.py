"""The part of a commit that workers can do, so that the process with the lock sends no request for each file."""

import functools
import shutil
from pathlib import Path
from typing import NamedTuple

from .. import files
from ..errors import NotFound, StorageError
from . import checksums


class StagedFile(NamedTuple):
    """A new output file that waits in the staging folder until a commit moves it to its final path."""

    uri: str
    checksum: str
    replaced_checksum: str | None
    """The checksum of the file that it would replace. It is None if the name is free, and empty for a folder."""


def stage_file(path: Path, uri: str, *, destination: str) -> StagedFile:
    """Copies a worker's output file to the temporary location `uri`, to be moved to `destination` later.

    Returns that location with the checksums of the new file and of any existing file at `destination`. The process that
    moves the files then need not read them.
    """
    with open(path, "rb") as file:
        files.write_whole(uri, functools.partial(shutil.copyfileobj, file))

    replaced_checksum = None
    if files.exists(destination):
        try:
            replaced_checksum = checksums.of_file(destination)
        except NotFound:
            replaced_checksum = ""
    return StagedFile(uri, checksums.of_file(str(path)), replaced_checksum)


def move_into_place(staged_uri: str, destination: str) -> None:
    """Moves a staged output file to its final path, unless an earlier attempt or another process has moved it."""
    try:
        files.move(staged_uri, destination)
    except NotFound, StorageError:
        if files.exists(staged_uri):
            raise

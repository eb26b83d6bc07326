"""Opens zip files on disks and in buckets, so that only the members that are read are fetched."""

import contextlib
import io
import lzma
import struct
import zipfile
import zlib
from collections.abc import Iterator

from ..errors import InputError
from .buckets import explain_errors
from .reading import open_input

MAX_BYTES = 512 << 20
"""The size of the largest member, or part of one, that is read at once. An 8K depth map has a quarter of that."""
_BUFFER_BYTES = 32 << 10
"""The size of the first request after a seek. Requests grow as long as reads are sequential."""
_SIGNS_OF_DAMAGE = (
    *(zipfile.BadZipFile, zlib.error, lzma.LZMAError, struct.error),
    *(EOFError, OSError, OverflowError, RuntimeError, ValueError),
)


class _Stream(io.BufferedReader):
    """A buffered reader that raises StorageError if a read fails. `zipfile` would mistake an OSError for damage."""

    def __init__(self, uri: str) -> None:
        super().__init__(open_input(uri).detach(), _BUFFER_BYTES)
        self._uri = uri

    def read(self, size: int | None = -1, /) -> bytes:
        with explain_errors(self._uri, "read"):
            return super().read(size)


def is_zip(uri: str) -> bool:
    """Tells whether a file begins like a zip or an npz."""
    with _Stream(uri) as stream:
        return stream.read(4) in (b"PK\x03\x04", b"PK\x05\x06")


@contextlib.contextmanager
def open_zip(uri: str) -> Iterator[zipfile.ZipFile]:
    """Opens a zip file for reading. Raises InputError if its directory is damaged."""
    with _Stream(uri) as stream:
        with refusing_damage(uri):
            archive = zipfile.ZipFile(stream)
        with archive:
            yield archive


def verify_directory(uri: str) -> None:
    """Raises InputError if damage to a zip's central directory, which has no checksum, has renamed or hidden files."""
    with open_zip(uri) as archive, refusing_damage(uri):
        for member in archive.infolist():
            archive.open(member).close()  # compares the name with its copy in front of the data
            if member.comment.startswith(b"PK\x01\x02"):
                raise zipfile.BadZipFile("an entry of its directory overlaps the next")


def read_member(uri: str, archive: zipfile.ZipFile, name: str) -> bytes:
    """Reads one file of an open zip. Raises InputError, naming `uri`, if it is missing, too large or damaged."""
    if name not in archive.NameToInfo:
        raise InputError(f"{uri}: lacks the member {name}")
    size = archive.getinfo(name).file_size
    if size > MAX_BYTES:
        raise InputError(f"{uri}: {name} announces {size >> 20:,} MiB, expected {MAX_BYTES >> 20} MiB at most")
    with refusing_damage(uri), archive.open(name) as member:
        return member.read(size)


@contextlib.contextmanager
def refusing_damage(uri: str) -> Iterator[None]:
    """Turns the errors that `zipfile` raises for a damaged file into an InputError."""
    try:
        yield
    except InputError:
        raise
    except _SIGNS_OF_DAMAGE as error:
        cause = str(error)[:200] or "it ends too early"
        raise InputError(f"{uri}: is damaged or incomplete ({cause}). Copy or write it again.") from None

"""Marks everything private with one word, and searches shared files for it."""

import io
import tarfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pyarrow.parquet as pq

MARKER = "xyzzy"
"""A part of every folder, address and key. File names lack it, because they are published."""
HOST = "127.0.0.1"


def find(folder: Path) -> list[str]:
    """Returns the files below a folder, and the members of archives, whose name or content has a marker."""
    patterns = [text.encode(encoding) for text in (MARKER, HOST) for encoding in ("utf-8", "utf-32-le")]
    paths = (path for path in sorted(folder.rglob("*")) if path.is_file())
    contents = (pair for path in paths for pair in _unpack(str(path.relative_to(folder)), path.read_bytes()))
    return [name for name, data in contents if any(pattern in name.encode() + data for pattern in patterns)]


def _unpack(name: str, data: bytes) -> Iterator[tuple[str, bytes]]:
    """Yields a file's name and content. Archives and tables are opened, because they may be compressed."""
    if name.endswith(".tar"):
        with tarfile.open(fileobj=io.BytesIO(data)) as tar:
            for member in tar:
                yield from _unpack(f"{name}/{member.name}", tar.extractfile(member).read())
    elif name.endswith((".npz", ".zip")):
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            for member in archive.namelist():
                yield from _unpack(f"{name}/{member}", archive.read(member))
    elif name.endswith(".parquet"):
        table = pq.read_table(io.BytesIO(data))
        yield name, repr((table.schema.metadata, table.to_pylist())).encode()
    else:
        yield name, data

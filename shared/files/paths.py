"""Paths that may be in a bucket. `pathlib.Path` would turn `s3://bucket/run` into a local folder named `s3:`."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from .. import files
from ..errors import InputError, NotFound
from . import url_secrets


@dataclass(frozen=True, order=True)
class BucketPath:
    """A path in a bucket, with the reading methods of `pathlib.Path`. To write to it, use `shared.files`."""

    uri: str

    def __str__(self) -> str:
        return self.uri

    def __fspath__(self) -> str:
        return self.uri

    def __truediv__(self, name: str) -> "BucketPath":
        return BucketPath(f"{self.uri}/{name}".rstrip("/"))

    @property
    def name(self) -> str:
        return self.uri.rpartition("/")[2]

    @property
    def parent(self) -> "BucketPath":
        """The folder above. A bucket is its own parent."""
        above = self.uri.rpartition("/")[0]
        return self if above.endswith(":/") else BucketPath(above)

    def exists(self) -> bool:
        return files.exists(self)

    def is_dir(self) -> bool:
        return files.is_folder(self)

    def read_bytes(self) -> bytes:
        return files.read_bytes(self)

    def read_text(self) -> str:
        return self.read_bytes().decode()

    def glob(self, pattern: str) -> "Iterator[BucketPath]":
        """Yields the non-hidden files and folders that match a relative glob pattern. `**` is not supported."""
        first, _, rest = pattern.partition("/")
        try:
            names = files.list_folder(self)
        except NotFound:
            return
        for name in names:
            if not fnmatchcase(name.rstrip("/"), first):
                continue
            if not rest:
                yield self / name
            elif name.endswith("/"):
                yield from (self / name).glob(rest)


AnyPath = Path | BucketPath


def of(uri: files.Uri) -> AnyPath:
    """Converts a URI to a `Path` or a `BucketPath`. Raises InputError if it is neither local nor in a bucket."""
    text = os.fspath(uri)
    if not files.is_remote(text):
        return Path(expand(text))
    files.resolve(text)
    return BucketPath(files.absolute(text).rstrip("/"))


def expand(text: str) -> str:
    """Converts a `file://` URI or a path that begins with `~` to an absolute path, and leaves other strings unchanged.

    A shell does not expand the tilde in `--to=~/folder`. `./~` names a folder called `~`. It is made absolute, because
    `pathlib` would shorten it to `~`.
    """
    return files.absolute(text) if text.startswith("file://") or reads_as_home(text) else text


def reads_as_home(text: str) -> bool:
    """Tells whether a normalized path begins with `~`, or with `~USER` for an existing user."""
    shortest = os.path.normpath(text)
    return os.path.expanduser(shortest) != shortest


def canonical(uri: files.Uri) -> str:
    """Normalizes a URI for comparisons. A path becomes absolute and link-free, and a URL loses its secrets."""
    absolute = files.absolute(os.fspath(uri))
    return absolute.rstrip("/") if files.is_remote(absolute) else os.path.realpath(absolute)


def is_same(left: str, right: str) -> bool:
    """Tells whether two strings are equal, or name the same path or URL."""
    if "://" in left or "://" in right:
        return url_secrets.public(left).rstrip("/") == url_secrets.public(right).rstrip("/")
    return left == right or (bool(left and right) and canonical(left) == canonical(right))


def require_local(text: str, name: str) -> None:
    """Raises InputError if `text`, the value of the argument or option `name`, is a URL rather than a local path."""
    if "://" in text:
        raise InputError(f"{url_secrets.public(text)}: is a URL, but {name} must be on a disk; give a local path")

"""Builds, splits and classifies URIs without accessing storage."""

import os
import re
from urllib.parse import unquote, urlsplit

from . import url_secrets
from .buckets import Uri, split

MEMBER = re.compile(r"(?P<tar>.+\.tar)/[^#]*#(?P<offset>\d+)\+(?P<size>\d+)")


def is_remote(uri: Uri) -> bool:
    """True for buckets and URLs, where each read costs a round trip."""
    return split(uri)[0] != "file"


def member(tar: str, name: str, offset: int, size: int) -> str:
    """Builds the URI of a file inside a tar, which `open_input` can open: `a.tar/clip.mp4#512+20480`."""
    return f"{tar}/{name}#{offset}+{size}"


def split_member(uri: str) -> tuple[str, int] | None:
    """Returns the tar's URI and the file's size for a file inside a tar, and None for other files."""
    match = MEMBER.fullmatch(uri) if "#" in uri else None
    return None if match is None else (match["tar"], int(match["size"]))


def has_path(uri: Uri) -> bool:
    """Whether other libraries can open the file by its path: it is on a disk, and not within a tar."""
    return not is_remote(uri) and MEMBER.fullmatch(os.fspath(uri)) is None


def join(folder: Uri, *names: str) -> str:
    """Joins a folder's path or URI and further path components with slashes.

    If the first of `names` is an absolute path or a URI, the folder is ignored.
    """
    if names and (os.path.isabs(names[0]) or "://" in names[0]):
        return "/".join(names)
    return "/".join([os.fspath(folder).rstrip("/"), *names])


def absolute(uri: str) -> str:
    """Makes a local path absolute. A URL loses its secrets, but can still be read; see `url_secrets`."""
    if uri.startswith("file://"):
        uri = unquote(urlsplit(uri).path)
    return url_secrets.remember(uri) if "://" in uri else split(uri)[1]


def printable(uri: Uri) -> str:
    """Converts a URI to valid Unicode by escaping the bytes of a file name that are not UTF-8."""
    return os.fsencode(uri).decode(errors="backslashreplace")

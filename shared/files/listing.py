"""Lists folders and patterns, in the same order on disks and in buckets."""

import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from urllib.parse import urlsplit

from ..errors import InputError, NotFound
from . import memo
from .buckets import Uri, explain_errors, is_web, resolve, retry, split, stamp_of_object
from .reading import exists, has_no_target, refuse_broken_link, stat
from .uris import is_remote

Choose = Callable[[str, Collection[str]], Collection[str]]
"""A listing filter that gets a folder and its entries' names, and returns those to keep. Subfolders end in a slash."""
OnSkip = Callable[[str, str], None]
"""A callback that gets the URI of each file or folder that a listing skips, and the reason."""
NO_TARGET = "absent"
"""The stamp of a symbolic link whose target does not exist. It is listed like a file, and refused when it is opened."""
_SPECIAL = "special"
"""The stamp of a pipe, socket or device. These are never listed, because opening one may block forever."""
_HIDDEN = re.compile(r"(^|/)\.")
_WILDCARDS = re.compile(r"[*?\[]")


def list_files(uri: Uri, suffixes: Collection[str] = ()) -> Iterator[str]:
    """Yields the URIs of all files below a folder in sorted order, on a disk or in a bucket.

    `uri` may also be a single file, or a glob pattern with `*`, `?`, `[ ]` and `**`. `suffixes`, such as `.mp4`, match
    in any case. Names that begin with a dot are skipped, and local files are returned as paths.

    Folders are listed when they are reached, so memory holds the names of only one folder at each depth (0.7 kB per
    name on S3). On Google Cloud Storage, pyarrow lists the whole tree at once.
    """
    return (file_uri for file_uri, _ in list_stamped(uri, suffixes))


def list_stamped(
    uri: Uri, suffixes: Collection[str] = (), choose: Choose | None = None, on_skip: OnSkip = lambda uri, reason: None
) -> Iterator[tuple[str, str]]:
    """Lists files together with their stamps: strings of the size and modification time, for detecting changes.

    It yields (URI, stamp) for each file below a folder, each match of a glob pattern, or a single file. Only listings
    of buckets provide stamps. Other files get "", and broken links get `NO_TARGET`.

    Args:
        suffixes: If given, only files with one of these suffixes are listed.
        choose: Gets each folder and the names in it, and returns the names to visit.
        on_skip: Is called with the URI and the reason for each hidden or unusable entry.
    """
    if is_web(uri):  # a server cannot be listed, and a question mark is no wildcard
        if _has_suffix(urlsplit(os.fspath(uri)).path, suffixes):
            yield os.fspath(uri), ""
        return

    path = split(uri)[1]
    needs_expansion = os.fspath(uri).startswith(("file://", "~"))
    location = path if needs_expansion else (os.fspath(uri).rstrip("/") or "/")
    if _WILDCARDS.search(location) and not exists(location):
        yield from _glob(location, suffixes, choose, on_skip)
        return

    info = stat(location)
    if info.type.name == "NotFound":
        refuse_broken_link(location)
        raise NotFound(f"{location}: no such file or folder")
    if info.type.name == "File":
        if _has_suffix(info.base_name, suffixes):
            yield location, ""
        return
    yield from _walk(location, suffixes, choose, on_skip)


def list_folder(uri: Uri) -> list[str]:
    """Returns the sorted names in one folder, without hidden ones. Names of subfolders end in a slash."""
    return list(list_stamps(uri))


def list_stamps(uri: Uri) -> dict[str, str]:
    """Maps the non-hidden names in one folder to their stamps (size and modification time).

    The stamp is "" for subfolders, whose names end in a slash, and for regular local files.
    """
    stamps = _list_names(os.fspath(uri).rstrip("/") or "/")
    return {name: stamp for name, stamp in stamps.items() if stamp != _SPECIAL and not _HIDDEN.search(name)}


def sizes(folder: Uri) -> dict[str, int]:
    """Returns the size in bytes of each non-hidden file in one folder, by name. A missing folder has no files."""
    from pyarrow import fs

    filesystem, path = resolve(folder)
    selector = fs.FileSelector(path, allow_not_found=True)
    try:
        infos = retry(folder, "list", lambda: filesystem.get_file_info(selector))
    except NotFound:  # Arrow raises it despite `allow_not_found` if the folder appears while it looks
        infos = retry(folder, "list", lambda: filesystem.get_file_info(selector))
    return {
        info.base_name: info.size
        for info in infos
        if info.type == fs.FileType.File and not _HIDDEN.search(info.base_name)
    }


def list_tree(folder: str) -> dict[str, str]:
    """Lists a bucket's folder recursively, and maps each file's relative path to its stamp (size and time).

    On Google Cloud Storage, a flat listing would miss the folders that are not objects themselves.
    """
    entries = _list_remote(folder, recursive=True)
    return {name: stamp for name, stamp in entries if stamp and name and not name.endswith("/")}


def _walk(folder: str, suffixes: Collection[str], choose: Choose | None, on_skip: OnSkip) -> Iterator[tuple[str, str]]:
    """Walks a folder recursively, and yields each file's URI and stamp (size and time, if known), sorted by path.

    `choose` filters the names in each folder. Hidden files, special files and symlink loops are reported to `on_skip`.
    """
    list_names = _list_google_tree(folder).__getitem__ if split(folder)[0] == "gs" else _list_names

    def walk(folder: str, ancestors: tuple[str, ...]) -> Iterator[tuple[str, str]]:
        real_path = folder if is_remote(folder) else os.path.realpath(split(folder)[1])
        if real_path in ancestors:
            on_skip(folder, "a link back to a folder above it")
            return

        stamps = list_names(folder)
        for name in sorted(choose(folder, stamps) if choose else stamps):
            uri = f"{folder.rstrip('/')}/{name}"
            if _HIDDEN.search(name):
                on_skip(uri.rstrip("/"), "hidden, because the name begins with a dot")
            elif stamps[name] == _SPECIAL:
                on_skip(uri, "a pipe, socket or device, expected a file")
            elif name.endswith("/"):
                yield from walk(uri[:-1], (*ancestors, real_path))
            elif _has_suffix(name, suffixes):
                yield uri, stamps[name]

    return walk(folder, ())


def _list_names(folder: str) -> dict[str, str]:
    """Lists one folder on a disk or in a bucket, as a sorted mapping from name to stamp (size and time, or "").

    Names of subfolders end in a slash, so that a recursive walk visits files in the order of their whole paths.
    """
    if split(folder)[0] == "gs":
        stamps = _list_google_tree(folder)[folder]
    elif is_remote(folder):
        stamps = _list_s3(folder)
    else:
        with explain_errors(folder, "list"), os.scandir(split(folder)[1]) as entries:
            stamps = dict(map(_name_and_stamp, entries))
    return {name: stamps[name] for name in sorted(stamps) if name}


def _name_and_stamp(entry: "os.DirEntry[str]") -> tuple[str, str]:
    if entry.is_symlink() and has_no_target(entry.path):
        return entry.name, NO_TARGET
    if entry.is_dir():
        return f"{entry.name}/", ""
    return entry.name, "" if entry.is_file() else _SPECIAL


def _list_s3(folder: str) -> dict[str, str]:
    """Lists one S3 folder, as a mapping from name to stamp (size and time, or "" for a subfolder).

    A key with a double slash, `folder//file`, is included as "/file", so that opening it gives an error that names it.
    """
    stamps = {name if stamp else f"{name}/": stamp for name, stamp in _list_remote(folder, recursive=False)}

    # In place of such keys, a flat listing shows the folder itself. Only a recursive one has their names.
    if stamps.pop("/", None) is not None:
        stamps |= {name: stamp for name, stamp in _list_remote(folder, recursive=True) if stamp and name[:1] == "/"}
    return stamps


def _list_google_tree(root: str) -> dict[str, dict[str, str]]:
    """Lists a Google Cloud Storage folder recursively in one call, and groups the entries by their parent folder.

    Returns {folder URI: {name: stamp}}. A file's stamp is its size and time. A subfolder's name ends in a slash.
    """
    tree: dict[str, dict[str, str]] = defaultdict(dict)
    for path, stamp in list_tree(root).items():
        *parents, name = re.split(r"(?<=[^/])/", path)
        folder = root
        for parent in parents:
            tree[folder][f"{parent}/"] = ""
            folder = f"{folder}/{parent}"
        tree[folder][name] = stamp
    return tree


def _list_remote(folder: str, *, recursive: bool) -> Iterator[tuple[str, str]]:
    """Lists a folder of a bucket, and yields each entry's relative path and its stamp (size and time).

    Folders have the stamp "". If the listed folder itself appears, its path is "".
    """
    from pyarrow import fs

    filesystem, path = resolve(folder)
    selector = fs.FileSelector(path, recursive=recursive)
    cached_listing = None if recursive else memo.listing(folder)
    for info in cached_listing or retry(folder, "list", lambda: filesystem.get_file_info(selector)):
        yield info.path[len(path) + 1 :], "" if info.type == fs.FileType.Directory else stamp_of_object(info)


def _glob(pattern: str, suffixes: Collection[str], choose: Choose | None, on_skip: OnSkip) -> Iterator[tuple[str, str]]:
    """Yields the URI and the stamp (size and time, if known) of each file that matches a glob pattern."""
    # The walk starts at the deepest folder whose path has no wildcard.
    parts = pattern.split("/")
    num_fixed = next(i for i, part in enumerate(parts) if _WILDCARDS.search(part))
    base = "/".join(parts[:num_fixed]) or ("/" if num_fixed else ".")
    if not exists(base):
        raise NotFound(f"{pattern}: no such folder as {base}")

    base_length = len(base.rstrip("/")) + 1
    regex = _translate(pattern, "/".join(parts[num_fixed:]))
    enters_folders = num_fixed < len(parts) - 1

    def skip_if_matching(uri: str, reason: str) -> None:
        if regex.fullmatch(uri[base_length:]):
            on_skip(uri, reason)

    for uri, stamp in _walk(base, (), choose, skip_if_matching):
        if regex.fullmatch(uri[base_length:]) and _has_suffix(uri, suffixes):
            yield uri if num_fixed or uri.startswith("./~") else uri.removeprefix("./"), stamp
        elif stamp == NO_TARGET and enters_folders:
            on_skip(uri, "a link without a target, which may be a folder on a disk that is not mounted")


def _translate(pattern: str, relative_part: str) -> re.Pattern[str]:
    """Translates the part of a glob pattern that has wildcards to a regular expression."""
    from fsspec.utils import glob_translate  # imported late: few commands get a pattern

    try:
        return re.compile(glob_translate(relative_part))
    except ValueError:
        raise InputError(f"{pattern}: `**` must stand alone between slashes, as in videos/**/*.mp4") from None


def _has_suffix(name: str, suffixes: Collection[str]) -> bool:
    return not suffixes or name.lower().endswith(tuple(suffix.lower() for suffix in suffixes))

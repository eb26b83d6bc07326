"""Stores the result of a search of whole dataset folders, so that the next process or another rank only loads it.

Dataset folders may be read-only, so it lies in the user's cache. It holds no fingerprints, only clip IDs.
"""

import contextlib
import functools
import hashlib
import json
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from .. import files
from ..config import digest
from ..errors import InputError, StorageError
from ..files import local_copy, stamps
from ..output import kinds
from ..process import system
from ..version import version
from . import current, removal_searches, removals, selection, undecided

_TAIL_BYTES = 1 << 16
"""The end of a selection has the checksum of all its rows."""


def load_or_search(
    dataset_folders: Sequence[str],
    request: Any,
    search: Callable[[], Any],
    *,
    clip_ids: Collection[str] = (),
    code: Path,
) -> Any:
    """Returns what `search` returns, which must be JSON. It runs only if the stored result is missing or outdated.

    `request` and `clip_ids` are the search's further arguments, and `code` is the folder with its source, which may
    have been edited since its commit. Each request has one file, whatever the clips. Its lock makes other processes
    wait for a search that has begun.
    """
    name = digest([list(map(files.absolute, dataset_folders)), request])
    inputs = [name, sorted(clip_ids), _identify_code(code), list(map(_describe, dataset_folders))]
    with _open_locked(name) as file:
        if file is None:
            return search()
        with contextlib.suppress(OSError, ValueError, TypeError):
            file.seek(0)
            checksum, result = json.loads(file.read())
            if checksum == digest([inputs, result]):
                return result

        result = search()
        with contextlib.suppress(OSError):
            file.truncate(0)
            file.write(json.dumps([digest([inputs, result]), result]).encode())
        return result


@contextlib.contextmanager
def _open_locked(name: str) -> Iterator[BinaryIO | None]:
    """Opens and locks a file of the cache, or gives None if this user has no cache that can be written."""
    try:
        folder = local_copy.cache_folder() / "searches"
        folder.mkdir(exist_ok=True)
        file = (folder / f"{name}.json").open("a+b", buffering=0)
    except OSError, RuntimeError, InputError, StorageError:  # a user without a home gets a RuntimeError
        yield None
        return
    with file, system.locked(file.fileno()):
        yield file


@functools.cache
def _identify_code(folder: Path) -> str:
    source = b"".join(path.read_bytes() for path in sorted(folder.rglob("*.py")))
    return f"{version()} {hashlib.blake2b(source).hexdigest()}"


def list_shard_folders(dataset_folder: str) -> list[str]:
    """Lists the folders with a dataset's shards. A selection for `shards_elsewhere` names those of other datasets."""
    batches = selection.iter_row_groups(dataset_folder, ["shard"]) if selection.has_selection(dataset_folder) else ()
    tars = {tar for batch in batches for tar in batch["shard"].unique().drop_null().to_pylist()}
    folders = {files.join(dataset_folder, tar).rpartition("/")[0] for tar in tars}
    return sorted(folders) or [current.folder_of(dataset_folder)]


def _describe(dataset_folder: str) -> list[Any]:
    """Returns a value that changes whenever anything does that a search reads of a dataset folder."""
    shard_folders = list(map(files.absolute, list_shard_folders(dataset_folder)))
    uris = [selection.selection_uri(dataset_folder), undecided.list_uri(dataset_folder)]
    for folder in sorted({files.absolute(dataset_folder), *(current.locate(folder)[0] for folder in shard_folders)}):
        uris += [removals.removed_uri(folder), removals.inherited_uri(folder), *removal_searches.list_files(folder)]

    shards = [(stamps.read(folder), current.list_current(folder)) for folder in shard_folders]
    replaced_files = files.sizes(files.join(dataset_folder, kinds.FOLDER, "replaced"))
    return [list(map(_identify, uris)), shards, sorted(replaced_files.items())]


def _identify(uri: str) -> str:
    """Returns a file's stamp and a hash of its end, because the time in a stamp may have only whole seconds."""
    stamp = stamps.read(uri)
    if stamp == stamps.ABSENT:
        return stamp
    size = files.size(uri)
    tail = files.read_up_to(uri, max(size - _TAIL_BYTES, 0), min(size, _TAIL_BYTES)) if size else b""
    return f"{stamp} {hashlib.blake2b(tail).hexdigest()}"

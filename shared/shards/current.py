"""Which shards of a folder are current. Every reader asks this module, so all agree.

The folder's record decides (`shared.output`). A shard that no record knows is current if it has an index: it is of an earlier
release, or somebody has copied it there. The record also knows the shards that were deleted, which a mirror may still have.
"""

import hashlib
import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from .. import files, output
from ..errors import InputError
from ..output import Result, kinds

CORRECTED = "+"
"""The separator in a shard's version before the hash of its index's corrections."""
EDIT_PLAN = ".edit/plan.json"
"""The file that earlier releases kept in a folder of shards while they rewrote its tars."""
_NOT_JUDGED = {"source", "source_sha256", "unused", "reason"}
"""Columns of the index that can change without outdating a selection."""


class Current(NamedTuple):
    index: str
    """The URI of the shard's index."""
    version: str
    """The shard's version, which changes whenever anything that `curate` judges does."""


def list_current(folder: str) -> dict[str, Current]:
    """The current shards in a folder of shards, sorted by name. Raises InputError if one of them has been deleted."""
    if files.exists(files.join(folder, EDIT_PLAN)):
        advice = "wait for `worldreel annotate` or `worldreel remove` to end, or repeat it if it was interrupted"
        raise InputError(f"{folder}: its tars are being rewritten; {advice}")
    root, prefix = locate(folder)
    listed = {prefix + name for name in files.sizes(folder) if name.endswith(".parquet")}  # before the record is read
    if (record := output.read(root)) is None:
        return {_stem(name): Current(files.join(root, name), "") for name in sorted(listed)}
    unknown = (name for name in listed if record.checksum(name) is None)
    found = {name: "" for name in unknown if files.exists(files.join(root, name))}
    for result in record.results.values():
        if result.is_current and (name := name_of(result)):
            found[index := f"{prefix}{name}.parquet"] = version(result)
            if index not in listed and not files.exists(record.uri(index)):
                advice = "restore it, or repeat the command that wrote the folder"
                raise InputError(f"{files.join(root, index)}: is a current shard, but has been deleted; {advice}")
    return {_stem(index): Current(record.uri(index), found[index]) for index in sorted(found)}


def is_unchanged(tar: str, judged: str | None, shards: Mapping[str, Current]) -> bool:
    """Whether a tar is current in the version that was judged. Without that version, it is enough that it was never corrected."""
    shard = shards.get(_stem(tar))
    return shard is not None and (CORRECTED not in shard.version if judged is None else judged == shard.version)


def folder_of(shards_uri: files.Uri) -> str:
    """The folder of shards, given that folder itself, an annotated folder, or one tar. `read_clip` needs it for index rows."""
    return split_uri(shards_uri)[0]


def split_uri(shards_uri: files.Uri) -> tuple[str, str | None]:
    """The folder of shards, and the name of the shard if the uri is that of a tar."""
    uri = os.fspath(shards_uri).rstrip("/")
    uri = files.split(uri)[1] if uri.startswith("file://") else uri
    if uri.endswith(".tar"):
        folder, _, base = uri.rpartition("/")
        return folder or ".", base.removesuffix(".tar")
    inner = files.join(uri, "shards")
    if files.exists(inner) or output.kind_of(uri) not in (None, kinds.CLIPS):
        return inner, None
    if not files.exists(uri) and output.kind_of(locate(uri)[0]) is None:
        raise files.NotFound(f"{uri}: no such folder of shards")
    return uri, None


def uris_of(folder: files.Uri, name: str) -> tuple[str, str]:
    """The tar and the index of a shard."""
    return files.join(folder, f"{name}.tar"), files.join(folder, f"{name}.parquet")


def locate(folder: str) -> tuple[str, str]:
    """The output folder that a folder of shards belongs to, and what precedes the names of its files there."""
    parent, _, name = files.absolute(folder).rstrip("/").rpartition("/")
    return (parent, "shards/") if name == "shards" and parent.strip("/") else (files.absolute(folder), "")


def files_of(name: str, prefix: str = "shards/") -> list[str]:
    """The index and the tar of a shard, as a record names them."""
    return [f"{prefix}{name}.parquet", f"{prefix}{name}.tar"]


def result_of(name: str, fingerprint: str, **more: Any) -> Result:
    """The result that commits a shard."""
    return Result(fingerprint=fingerprint, files=files_of(name), **more)


def name_of(result: Result) -> str | None:
    """The name of the shard among the files of a result, if there is one."""
    return next((_stem(name) for name in result.files if name.endswith(".tar")), None)


def corrected(result: Result, changes: Mapping[str, Mapping[str, Any]]) -> Result:
    """The result of a shard after these changes of its index (clip ID -> column -> value)."""
    if all(_NOT_JUDGED.issuperset(columns) for columns in changes.values()):
        return result
    corrections = hashlib.sha256(repr((version(result), changes)).encode()).hexdigest()[:8]
    return replace(result, facts={**result.facts, "corrections": corrections})


def version(result: Result) -> str:
    corrections = result.facts.get("corrections")
    return f"{result.fingerprint}{CORRECTED}{corrections}" if corrections else result.fingerprint


def _stem(name: str) -> str:
    return name.rpartition("/")[2].rpartition(".")[0]

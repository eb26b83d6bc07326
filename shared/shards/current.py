"""Lists the shards that currently belong to a dataset folder. Every reader uses this module, so that all agree.

The folder's record decides (`shared.output`). A shard that no record knows is current if it has an index: it is of an
earlier release, or somebody has copied it there. The record also knows the shards that were deleted, which a mirror may
still have.

A folder may be a partial copy. A current shard is absent if its tar is; a tar without its index can still be read.
"""

import hashlib
import os
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from itertools import compress, pairwise
from typing import Any, NamedTuple

from .. import files, output
from ..errors import InputError
from ..output import RecordEntry, kinds
from ..output.record import FolderRecord
from . import lone_tars

CORRECTED = "+"
"""The separator in a shard's version before the hash of its index's corrections."""
SELECTION_FILE = "selection.parquet"
"""The name of the selection. It lies among the indexes if a folder has its tars at the top."""
EDIT_PLAN = ".edit/plan.json"
"""The file that earlier releases kept in a folder of shards while they rewrote its tars."""
_PUBLISHED = re.compile(r"clips(-\w+)*-\d{6}(\.[0-9a-f]{8})?")
"""The name of a shard that `publish` wrote. Its versions differ only after the dot."""
_LISTED_IN_CARD = re.compile(rb"^ *- shards/(clips-[\w.-]+)\.tar\r?$", re.MULTILINE)
_HAS_MOVED = "has_moved_videos"
"""The fact of a shard whose index has got a new path for a video."""
_NOT_JUDGED = {"source", "source_sha256", "unused", "reason"}
"""The index columns that may change without making the results of `curate` out of date."""


class CurrentShard(NamedTuple):
    """Says where to read the metadata of a shard's clips, with a version that shows if curation is out of date."""

    index: str
    """The URI of the file that gives the shard's rows: its index, or else its tar."""
    version: str
    """A string that changes whenever an input of `curate` does. It is empty if the commit log lacks the shard."""
    has_index: bool
    """Whether `index` is a Parquet index rather than a tar. The URI cannot tell, as staged files have no suffix."""


@dataclass(frozen=True, kw_only=True)
class ShardListing:
    """The shards of a dataset, in order of name: those whose tar is `present`, and those whose tar is `absent`.

    Tars may be absent if only part of the dataset was copied.
    """

    folder: str
    present: dict[str, CurrentShard]
    absent: dict[str, str]
    """The shards without a tar, each with the URI of its index, or "" if that is absent too."""
    has_record: bool

    def is_absent(self, tar: str) -> bool:
        """Tells whether a tar belongs to the dataset but is missing. Without a commit log, any missing tar counts."""
        return _stem(tar) in self.absent if self.has_record else _stem(tar) not in self.present

    def is_unchanged(self, tar: str, curated_version: str | None) -> bool:
        """Checks that a shard exists, and has had no change that affects curation since it was curated.

        `curated_version` is its version string at that time. If that is None, any shard whose metadata never had such a
        change passes. In a folder that does not track versions, every existing shard passes.
        """
        if (shard := self.present.get(_stem(tar))) is None:
            return False
        if not self.has_record:  # a copy without hidden files; the name of a tar changes with its content
            return True
        return CORRECTED not in shard.version if curated_version is None else curated_version == shard.version


def list_current(folder: str) -> dict[str, CurrentShard]:
    """Lists the shards that belong to a dataset and whose tars are present, sorted by name."""
    return list_shards(folder).present


def list_shards(folder: str) -> ShardListing:
    """Lists the shards that currently belong to a dataset, and finds out which of their tars and indexes exist.

    Raises InputError while an earlier release of worldreel is rewriting the tars, and if the folder mixes versions of a
    publication.
    """
    if files.exists(files.join(folder, EDIT_PLAN)):
        advice = "wait for `worldreel annotate` or `worldreel remove` to end, or repeat it if it was interrupted"
        raise InputError(f"{folder}: its tars are being rewritten; {advice}")

    dataset_folder, prefix = locate(folder)
    file_names = files.sizes(folder).keys() - {SELECTION_FILE}  # before the record is read
    record = output.read(dataset_folder)
    if record is None:
        versions = _versions_without_record(folder, file_names)
    else:
        versions = _versions_from_record(record, prefix, file_names)
    if any(file not in file_names for name in versions for file in files_of(name, "")):
        file_names |= files.sizes(folder).keys()  # a writer may have added them in the meantime

    def find_uri(file: str) -> str:
        uri = files.join(dataset_folder, prefix + file)
        committed = uri if record is None else record.uri(prefix + file)
        return committed if file in file_names or committed != uri else ""

    present = {}
    absent = {}
    for name in sorted(versions, key=files_of):
        index, tar = map(find_uri, files_of(name, ""))
        if tar:
            present[name] = CurrentShard(index or tar, versions[name], has_index=bool(index))
        else:
            absent[name] = index
    if any(not shard.version and _PUBLISHED.fullmatch(name) for name, shard in present.items()):
        _check_one_version(folder, sorted(filter(_PUBLISHED.fullmatch, present)))
    return ShardListing(folder=files.absolute(folder), present=present, absent=absent, has_record=record is not None)


def _check_one_version(folder: str, names: list[str]) -> None:
    """Raises InputError if these published shards, which no record vouches for, are not all of one version.

    A repeated download deletes no file, so the shards of the earlier version would bring back withdrawn clips. The
    dataset card lists the current shards, unless an earlier release wrote it.
    """
    card = files.join(locate(folder)[0], "README.md")
    listed = set(map(bytes.decode, _LISTED_IN_CARD.findall(files.read_bytes(card)))) if files.exists(card) else set()
    advice = "Download the dataset into a new folder, because an outdated shard may hold clips that were withdrawn."

    if listed and (unlisted := [name for name in names if name not in listed]):
        raise InputError(
            f"{files.join(folder, unlisted[0])}.tar: is not among the shards that {card} lists, so it belongs to "
            f"another version of the dataset. {advice}"
        )
    for name, other in pairwise(names):
        if name.partition(".")[0] == other.partition(".")[0]:
            raise InputError(
                f"{folder}: has two versions of one shard, {name}.tar and {other}.tar, expected one. {advice} "
                "If they come from different datasets, give each dataset its own folder."
            )


def _versions_without_record(folder: str, file_names: Collection[str]) -> dict[str, str]:
    """Finds a dataset's shards from its files alone, for a folder that has no log of what was written to it.

    Returns {shard name: ""}, because the shards' versions are unknown without that log.
    """
    indexed = {_stem(file) for file in file_names if file.endswith(".parquet")}
    unindexed_tars = [
        files.join(folder, file) for file in file_names if file.endswith(".tar") and _stem(file) not in indexed
    ]
    unindexed_shards = compress(unindexed_tars, files.for_each(lone_tars.is_shard, unindexed_tars))
    return dict.fromkeys([*indexed, *map(_stem, unindexed_shards)], "")


def _versions_from_record(record: FolderRecord, prefix: str, file_names: Collection[str]) -> dict[str, str]:
    """Returns {shard name: version string} for a dataset. The strings serve to detect changed shards.

    They come from `record`, the log of the files that worldreel wrote to the folder. A shard that is not in the log,
    such as one copied in by hand, gets the version "" if it has a Parquet index, and is ignored otherwise.
    """
    unknown_indexes = (
        prefix + file for file in file_names if file.endswith(".parquet") and record.checksum(prefix + file) is None
    )
    versions = {_stem(index): "" for index in unknown_indexes if files.exists(record.uri(index))}
    for entry in record.results.values():
        if entry.is_current and (name := name_of(entry)):
            versions[name] = version(entry)
    return versions


def folder_of(shards_uri: files.Uri) -> str:
    """Returns the folder that holds the tars, given that folder itself, a dataset folder, or one tar."""
    return split_uri(shards_uri)[0]


def split_uri(shards_uri: files.Uri) -> tuple[str, str | None]:
    """Resolves the path of a dataset folder, a folder of shards or a single tar into (folder of shards, shard name).

    The shard name is None unless the path is that of a tar. Raises NotFound for a folder that does not exist.
    """
    uri = os.fspath(shards_uri).rstrip("/")
    uri = files.split(uri)[1] if uri.startswith("file://") else uri
    if uri.endswith(".tar"):
        folder, _, file_name = uri.rpartition("/")
        return folder or ".", file_name.removesuffix(".tar")

    subfolder = files.join(uri, "shards")
    if files.exists(subfolder) or output.kind_of(uri) not in (None, kinds.CLIPS):
        return subfolder, None
    if not files.exists(uri) and output.kind_of(locate(uri)[0]) is None:
        raise files.NotFound(f"{uri}: no such folder of shards")
    return uri, None


def uris_of(folder: files.Uri, name: str) -> tuple[str, str]:
    """Returns the URIs of a shard's tar and of its index."""
    return files.join(folder, f"{name}.tar"), files.join(folder, f"{name}.parquet")


def locate(folder: str) -> tuple[str, str]:
    """Returns the dataset folder that holds a folder of shards, and the shards' prefix in it ("shards/" or "")."""
    parent, _, name = files.absolute(folder).rstrip("/").rpartition("/")
    return (parent, "shards/") if name == "shards" and parent.strip("/") else (files.absolute(folder), "")


def files_of(name: str, prefix: str = "shards/") -> list[str]:
    """Returns the paths of a shard's index and tar, relative to the dataset folder."""
    return [f"{prefix}{name}.parquet", f"{prefix}{name}.tar"]


def result_of(name: str, fingerprint: str, **more: Any) -> RecordEntry:
    """Creates the entry with which a shard is committed to its folder's record."""
    return RecordEntry(fingerprint=fingerprint, files=files_of(name), **more)


def name_of(result: RecordEntry) -> str | None:
    """Returns the name of the shard that an entry of the folder's record commits, or None if it has no tar."""
    return next((_stem(name) for name in result.files if name.endswith(".tar")), None)


def with_corrections(result: RecordEntry, changes: Mapping[str, Mapping[str, Any]]) -> RecordEntry:
    """Gives a shard a new version if these index changes (clip ID -> column -> value) can affect curation."""
    if any("source" in columns for columns in changes.values()):
        result = replace(result, facts={**result.facts, _HAS_MOVED: True})
    if all(_NOT_JUDGED.issuperset(columns) for columns in changes.values()):
        return result
    corrections = hashlib.sha256(repr((version(result), changes)).encode()).hexdigest()[:8]
    return replace(result, facts={**result.facts, "corrections": corrections})


def list_with_moved_videos(dataset_folder: str) -> set[str]:
    """Returns the tars of the shards for which a selection may have outdated paths of videos."""
    record = output.read(dataset_folder)
    results = record.results.values() if record else ()
    return {f"{name_of(result)}.tar" for result in results if result.facts.get(_HAS_MOVED)}


def version(result: RecordEntry) -> str:
    """Returns a shard's version: its fingerprint, followed by a hash of any later corrections to its index."""
    corrections = result.facts.get("corrections")
    return f"{result.fingerprint}{CORRECTED}{corrections}" if corrections else result.fingerprint


def _stem(name: str) -> str:
    return name.rpartition("/")[2].rpartition(".")[0]

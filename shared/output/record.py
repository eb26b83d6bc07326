"""The record of an output folder, in `FOLDER/.worldreel/KIND/`: a snapshot, and one small file for each commit since.

A commit is the atomic creation of its file, so its cost does not depend on the size of the record. A command folds the
commits into the snapshot when it ends, and `annotate` regularly. Readers need no lock.

Each file is one JSON object. Only a very large snapshot, such as that of an export with a result for each clip, is
divided into parts, one on each line, so that its text never has to fit into memory.
"""

import json
import os
import re
from collections import Counter
from collections.abc import ItemsView, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, BinaryIO

from .. import files
from ..errors import InputError, NotFound
from .checksums import of_bytes
from .kinds import EXPORT, FOLDER, SNAPSHOT, Kind

SHARD_SUFFIXES = (".tar", ".parquet")
"""Files with these suffixes get no checksum: nobody edits them by hand, and a damaged one must be replaceable."""
_FORMAT = 2
_PARTS_HEADER = re.compile(rb'\{"version": \d+, "parts": \d+\}\n')
_MAX_UNDIVIDED_FILES = 150_000
_RESULTS_PER_PART = 1000


class PackedFacts(Mapping[str, Any]):
    """A read-only mapping of metadata that is kept as JSON text to save memory. Every access parses the text."""

    __slots__ = ("_text",)

    def __init__(self, facts: Mapping[str, Any]) -> None:
        self._text = json.dumps(facts, separators=(",", ":"))

    def __getitem__(self, name: str) -> Any:
        return json.loads(self._text)[name]

    def __iter__(self) -> Iterator[str]:
        return iter(json.loads(self._text))

    def __len__(self) -> int:
        return len(json.loads(self._text))

    def items(self) -> ItemsView[str, Any]:
        return json.loads(self._text).items()


@dataclass(frozen=True, kw_only=True)
class RecordEntry:
    """Describes a group of output files that are tracked and replaced as a unit, such as a tar and its index."""

    fingerprint: str = ""
    """A hash of everything that decides the result's bytes; empty for a result of an earlier release."""
    files: list[str] = field(default_factory=list)
    """The paths of the result's files, relative to the output folder."""
    facts: Mapping[str, Any] = field(default_factory=dict)
    """Further values that the command stores with the result. They must be JSON-serializable."""
    is_current: bool = True
    """Whether readers see the result. A replacement stays hidden until a commit drops the results that it replaces."""


@dataclass(kw_only=True)
class Commit:
    """One atomic change to an output folder, as it is stored in the folder's commit log.

    A snapshot of the log has the same form: it is the commit that creates the whole state from nothing.
    """

    results: Mapping[str, RecordEntry | None] = field(default_factory=dict)
    """The results that the commit sets, by their keys; None drops a result."""
    working: Sequence[str] = ()
    """Files and folders that the command changes in place, such as a log or checkpoints."""
    reserved: Sequence[str] = ()
    """Files that are about to be written."""
    moves: Mapping[str, str] = field(default_factory=dict)
    """The staged path of each file's new content. The files are moved after the commit, and a move can be repeated."""
    checksums: Mapping[str, str] = field(default_factory=dict)
    deleted: Mapping[str, str] = field(default_factory=dict)
    """The checksum of each deleted file, by a hash of its name, to recognize the file in a backup or a mirror."""


class FolderRecord:
    """The commit log of an output folder, and the resulting state: which files are current, and their checksums."""

    def __init__(self, folder: str, kind: Kind) -> None:
        """Starts with the state of an empty output folder. Call `load` to read the folder's commit log."""
        self.folder = folder
        self.kind = kind
        self.place = place(folder, kind)
        self.results: dict[str, RecordEntry] = {}
        self.working: set[str] = set()
        self.uses: Counter[str] = Counter()
        """The reference count of each file that worldreel has written or reserved. At 0, the file is deleted."""
        self.checksums: dict[str, str] = {}
        self._deleted: dict[str, str] = {}
        self.moves: Mapping[str, str] = {}
        """The staged path of each file of the last commit. The files of all earlier commits are in place."""
        self.version = self.snapshot_version = 0

    def load(self) -> bool:
        """Reads the snapshot of the folder's commit log and replays the later commits.

        Returns False if the folder has no such log.
        """
        # List the commits first, because a writer deletes them after it has written their snapshot.
        last_version = max(self._list_commits(), default=0)
        snapshot_uri = files.join(self.place, SNAPSHOT)
        if not files.exists(snapshot_uri):
            return False
        version, snapshot_parts = _read_log_file(snapshot_uri, self.kind)

        def read_commit(commit_uri: str) -> Commit:
            commit_version, (commit,) = _read_log_file(commit_uri, self.kind)
            # The files of earlier commits are in place, so their moves matter only where they drop a checksum.
            if commit_version < last_version:
                commit.moves = {name: path for name, path in commit.moves.items() if name not in commit.checksums}
            return commit

        commit_uris = [self._commit_uri(number) for number in range(version + 1, last_version + 1)]
        try:
            commits = files.for_each(read_commit, commit_uris)
        except NotFound:
            if _read_log_file(snapshot_uri, self.kind)[0] == version:
                raise
            return self.load()  # a writer has compacted the commits into a new snapshot meanwhile

        self.snapshot_version = version
        self.version = version + len(commits)
        for commit in (*snapshot_parts, *commits):
            self.apply(commit)
        return True

    def append(self, commit: Commit) -> None:
        """Writes a commit to the log, and applies it to the state in memory. The caller must hold the folder's lock."""
        files.write_whole(self._commit_uri(self.version + 1), _encode_commit(commit, self.version + 1))
        self.version += 1
        self.apply(commit)

    def save(self) -> None:
        """Compacts an output folder's log of file changes, by replacing its entries with one snapshot of the state.

        The file moves that the log lists must be finished before this is called.
        """
        if len(self.uses) > _MAX_UNDIVIDED_FILES:
            files.write_whole(files.join(self.place, SNAPSHOT), self._write_snapshot_in_parts)
        else:
            snapshot = self._snapshot_without_results()
            snapshot.results = dict(sorted(self.results.items()))
            snapshot.checksums = dict(sorted(self.checksums.items()))
            files.write_whole(files.join(self.place, SNAPSHOT), _encode_commit(snapshot, self.version))
        self.snapshot_version = self.version
        files.for_each(files.remove, [self._commit_uri(version) for version in self._list_commits()])

    def apply(self, commit: Commit) -> None:
        """Updates the in-memory list of an output folder's files and checksums with one entry of its commit log.

        Nothing on disk is changed.
        """
        for key, result in commit.results.items():
            self.uses.subtract(self.results.pop(key, RecordEntry()).files)
            if result is not None:
                self.results[key] = result
                self.uses.update(result.files)
        self.uses.update(dict.fromkeys(commit.reserved, 0))
        self.working.update(commit.working)

        for name in commit.moves:
            self.checksums.pop(name, None)
        self.checksums |= commit.checksums
        self._deleted |= commit.deleted
        self.moves = commit.moves

    def forget(self, name: str) -> None:
        """Stops tracking an obsolete file, but keeps its checksum to recognize the file if a backup restores it.

        Only a hash of the file's name is kept, because the name may identify a clip that was removed.
        """
        del self.uses[name]
        checksum = self.checksums.pop(name, "")
        if checksum or name.endswith(SHARD_SUFFIXES):
            self._deleted[of_bytes(os.fsencode(name))] = checksum

    def checksum(self, name: str) -> str | None:
        """Looks up the checksum with which worldreel wrote a file of the output folder, even if it was deleted since.

        Returns "" for a file that is tracked without a checksum, such as a shard, and None for an unknown file.
        """
        if name in self.uses or name in self.checksums:
            return self.checksums.get(name, "")
        return self._deleted.get(of_bytes(os.fsencode(name)))

    def uri(self, name: str) -> str:
        """Returns the URI of a file's committed content, which is in the staging folder until it is moved."""
        if name in self.moves and files.exists(staged := files.join(self.place, self.moves[name])):
            return staged
        return files.join(self.folder, name)

    def _snapshot_without_results(self) -> Commit:
        return Commit(
            working=sorted(self.working),
            reserved=sorted(name for name, count in self.uses.items() if not count),
            checksums={name: checksum for name, checksum in self.checksums.items() if not self.uses[name]},
            deleted=dict(sorted(self._deleted.items())),
        )

    def _write_snapshot_in_parts(self, file: BinaryIO) -> None:
        """Writes the list of an output folder's files and checksums as JSON Lines, in chunks to limit memory use."""
        keys = sorted(self.results)
        starts = range(0, len(keys), _RESULTS_PER_PART)
        header = {"version": self.version, "parts": len(starts) + 1}
        file.write(json.dumps(header).encode() + b"\n")

        for start in starts:
            results = {key: self.results[key] for key in keys[start : start + _RESULTS_PER_PART]}
            names = (name for result in results.values() for name in result.files)
            checksums = {name: self.checksums[name] for name in names if name in self.checksums}
            file.write(_encode_commit(Commit(results=results, checksums=checksums), self.version) + b"\n")
        file.write(_encode_commit(self._snapshot_without_results(), self.version))

    def _commit_uri(self, version: int) -> str:
        return files.join(self.place, f"{version:09d}.json")

    def _list_commits(self) -> list[int]:
        stems = (name.removesuffix(".json") for name in files.sizes(self.place))
        return [int(stem) for stem in stems if stem.isdecimal()]


def place(folder: str, kind: Kind) -> str:
    """Returns the hidden subfolder that holds an output folder's record, its lock and its staged files."""
    return files.join(folder, FOLDER, kind.name)


def _encode_commit(commit: Commit, version: int) -> bytes:
    content = {"format": _FORMAT, "version": version, **{name: value for name, value in vars(commit).items() if value}}
    return json.dumps(content, default=_to_dict).encode()


def _to_dict(value: Any) -> dict[str, Any]:
    return dict(value.items()) if isinstance(value, PackedFacts) else vars(value)


def _read_log_file(uri: str, kind: Kind) -> tuple[int, list[Commit]]:
    """Reads one file of the log that tracks changes to an output folder. Returns its sequence number and commits.

    A file holds one commit, unless it is a large snapshot that was written in chunks. The read is retried if the file
    was replaced meanwhile. Raises InputError if the file is damaged.
    """
    first_line = b""
    try:
        with files.explain_errors(uri, "read"), files.open_input(uri) as file:
            first_line = file.readline()
            if not _PARTS_HEADER.fullmatch(first_line):
                version, commit = _decode_commit(first_line + file.read(), uri, kind)
                return version, [commit]
            parts = [_decode_commit(line, uri, kind) for line in file]

        header = json.loads(first_line)
        if len(parts) == header["parts"] and all(version == header["version"] for version, _ in parts):
            return header["version"], [commit for _, commit in parts]
    except InputError:
        raise
    except ValueError, TypeError, KeyError, AttributeError:
        pass

    with files.open_input(uri) as file:
        was_rewritten_meanwhile = file.readline() != first_line
    if was_rewritten_meanwhile:
        return _read_log_file(uri, kind)
    advice = f"restore it, or delete {FOLDER} to use the files of its folder as they are"
    raise InputError(f"{uri}: is damaged, expected worldreel's record of the files in this folder; {advice}")


def _decode_commit(data: bytes, uri: str, kind: Kind) -> tuple[int, Commit]:
    """Parses one JSON entry of an output folder's commit log, and returns its sequence number and the commit.

    Raises InputError if the format is too new, or if a path in it leads out of the output folder.
    """
    content = json.loads(data)
    file_format = content.pop("format")
    if file_format > _FORMAT:
        raise InputError(f"{uri}: has format version {file_format}, expected at most {_FORMAT}; update worldreel")
    version = content.pop("version")

    fields_by_key = content.pop("results", {})
    if kind is EXPORT:  # it has a result for each clip, where other folders have one for each shard
        for fields in filter(None, fields_by_key.values()):
            fields["facts"] = PackedFacts(fields.get("facts", {}))
    results = {key: fields and RecordEntry(**fields) for key, fields in fields_by_key.items()}
    commit = Commit(results=results, **content)

    names = {name: name for result in results.values() if result for name in result.files}
    for name in (*names, *commit.working, *commit.reserved, *commit.moves, *commit.moves.values()):
        if name.startswith("/") or "://" in name or ".." in name.split("/"):  # a folder may come from anybody
            raise InputError(f"{uri}: names {name!r}, which leads out of its folder. The file is damaged or forged.")

    # Keep only one copy of each name in memory.
    commit.checksums = {names.get(name, name): checksum for name, checksum in commit.checksums.items()}
    return version, commit

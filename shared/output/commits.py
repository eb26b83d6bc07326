"""Changes a locked folder: writes new files, commits them, and deletes what they supersede."""

import os
import uuid
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import compress
from types import MappingProxyType
from typing import Any, BinaryIO

from .. import files
from ..errors import InputError, NotFound
from ..files import paths
from ..files.lock import Lock
from . import aside, checksums, kinds, record
from .listings import Listings
from .record import Commit, FolderRecord, RecordEntry
from .staging import StagedFile, move_into_place

Content = bytes | Callable[[BinaryIO], None] | str | StagedFile
"""Bytes, a function that writes them, or a file below `Output.staging`, which may be given by its URI."""
_NOTHING: Mapping[str, Any] = MappingProxyType({})
_STAGED = "staged"
_MIN_COMMITS = 4
_RESULTS_PER_COMMIT = 400
"""A snapshot is due after one commit for this many results. So its cost for each commit stays the same as it grows."""


class Output:
    """A locked folder. One process writes through it; workers write only reserved, staged and committed files."""

    def __init__(self, state: FolderRecord, lock: Lock, working: Collection[str]) -> None:
        self.folder = state.folder
        self.lock = lock
        self._record = state
        self._listings = Listings(self.folder)
        self._superseded: list[str] = []
        self._is_claimed_now = not state.load()
        self._is_inherited = not state.working and kinds.has_mark(self.folder, state.kind)
        new = sorted(set(working) - state.working)
        self.check_names(() if self._is_inherited else filter(self._has_content, new))
        if self._is_claimed_now:
            state.apply(Commit(results=self._inherit() if self._is_inherited else {}, working=new))
            state.save()
        self._tidy()
        if new and not self._is_claimed_now:
            state.append(Commit(working=new))

    @property
    def results(self) -> Mapping[str, RecordEntry]:
        """All results by their keys, also those that are not current."""
        return self._record.results

    def uri(self, *names: str) -> str:
        return files.join(self.folder, *names)

    def is_up_to_date(self, key: str, fingerprint: str) -> bool:
        """Whether the result has this fingerprint, and nobody has deleted one of its files."""
        result = self.results.get(key)
        return result is not None and result.fingerprint == fingerprint and self.is_whole(result)

    def is_whole(self, result: RecordEntry) -> bool:
        """Whether all files of a result exist. Each folder is listed once, so this is cheap for many results."""
        unlisted = (name for name in result.files if not self._listings.has(name))
        return all(files.exists(self.uri(name)) for name in unlisted)

    def set_aside_superseded(self, parent: str) -> list[str]:
        """Renames the files in a subfolder that were deleted here and have come back, and returns their new URIs."""
        moved = []
        for name in self._listings.read(parent):
            if name not in self._record.uses and self._record.checksum(name) is not None:
                moved.append(str(aside.free_name(paths.of(self.uri(name)))))
                files.move(self.uri(name), moved[-1])
                self._listings.mark_removed(name)
        return moved

    def check_names(self, names: Iterable[str]) -> None:
        """Raises InputError if one of these files exists, and worldreel did not write it or somebody has changed it since."""
        foreign = [name for name in names if not self._is_ours(name)]
        for name, exists in zip(foreign, files.for_each(files.exists, list(map(self.uri, foreign)))):
            if exists:
                how = (
                    "was changed after worldreel wrote it"
                    if name in self._record.uses
                    else "was not written by worldreel"
                )
                raise InputError(
                    f"{self.uri(name)}: {how}, and would be replaced; move it away, or choose another folder"
                )

    def has_written(self, name: str, content: bytes) -> bool:
        """Returns whether the record shows that a file was last written with this content. The file is not read."""
        return self._record.checksum(name) == checksums.of_bytes(content)

    def reserve(self, names: Collection[str]) -> None:
        """Announces large files that are written directly under their names. Those that no commit takes are deleted in the end."""
        self.check_names(names)
        self._append(Commit(reserved=[*names]))

    def staging(self) -> str:
        """The URI of a new folder for files that a commit moves into place. What is left there is deleted in the end."""
        return files.join(self._record.place, _STAGED, uuid.uuid4().hex)

    def stage(self, content: Content) -> str:
        """Writes the content for a later commit, so that it need not be kept in memory."""
        if isinstance(content, StagedFile):
            return content.uri
        if isinstance(content, str):
            files.sync(content)
            return content
        files.write_whole(uri := self.staging(), content)
        return uri

    def put(
        self, key: str, fingerprint: str, contents: Mapping[str, Content], facts: Mapping[str, Any] = _NOTHING
    ) -> None:
        """Commits one result with the contents of its files. They replace all files that it had."""
        self.commit({key: RecordEntry(fingerprint=fingerprint, files=sorted(contents), facts=dict(facts))}, contents)

    def keep_only(self, keys: Collection[str]) -> None:
        """Drops all other results."""
        self.commit(dict.fromkeys(self.results.keys() - set(keys)))

    def commit(self, results: Mapping[str, RecordEntry | None], contents: Mapping[str, Content] = _NOTHING) -> None:
        """Sets or drops (None) results, and gives files new contents, all in one atomic step. Then deletes superseded files.

        Each file of a result is in `contents`, is reserved and written, or belongs to the folder already. A working file may be in
        `contents` too. Raises InputError, and changes nothing, if a file of the user's would be replaced.
        """
        if self.begin_commit(results, contents):
            self.finish_commit()

    def begin_commit(self, results: Mapping[str, RecordEntry | None], contents: Mapping[str, Content]) -> bool:
        """Makes the atomic step of `commit`, and returns whether anything has changed.

        Workers may then call `move_into_place` for the staged files. Call `finish_commit` afterwards.
        """
        results = {key: result for key, result in results.items() if self.results.get(key) != result}
        if not results and not contents:
            return False

        self.check_names(name for name, content in contents.items() if not self._was_checked(name, content))
        written = self._write_in_place(results, contents)
        staged = {name: self.stage(each) for name, each in contents.items() if name not in written}
        moves = {name: uri.removeprefix(f"{self._record.place}/") for name, uri in staged.items()}
        sums = self._checksums(contents, written | staged)
        superseded = [name for key in results for name in self.results.get(key, RecordEntry()).files]
        self._append(Commit(results=results, moves=moves, checksums=sums))
        self._superseded += superseded
        return True

    def finish_commit(self, *, are_files_moved: bool = False) -> None:
        """Moves the files of the last commit into place, unless workers have, and deletes the superseded files."""
        if are_files_moved:
            self._record.moves = {}
        self._move()
        superseded, self._superseded = self._superseded, []
        self._delete(superseded)

    def snapshot_if_due(self) -> None:
        """Lets a long command fold its commits into the snapshot, so that readers need few requests."""
        num_commits = self._record.version - self._record.snapshot_version
        if num_commits >= max(_MIN_COMMITS, len(self.results) / _RESULTS_PER_COMMIT):
            self.lock.check()
            self._move()
            self._record.save()

    def close(self, *, is_refused: bool = False) -> None:
        """Deletes what no result has, and writes the snapshot. A refused command that has written nothing gives the folder back."""
        self.lock.check()
        is_untouched = self._is_inherited or not any(map(self._has_content, self._record.working))
        self._tidy()
        if is_refused and self._is_claimed_now and self._record.version == 0 and is_untouched:
            files.remove(files.join(self._record.place, record.SNAPSHOT))

    def _was_checked(self, name: str, content: Content) -> bool:
        """Returns whether the worker that staged a file has seen that it replaces no file of the user's."""
        return isinstance(content, StagedFile) and content.replaced_checksum in (None, self._record.checksum(name))

    def _write_in_place(
        self, results: Mapping[str, RecordEntry | None], contents: Mapping[str, Content]
    ) -> dict[str, str]:
        """Writes the streamed files that replace nothing under their own names, because a move in a bucket is a copy.

        Returns their URIs by name.
        """
        if not files.is_remote(self.folder):
            return {}
        of_results = {name for result in results.values() if result for name in result.files}
        streamed = {name: each for name, each in contents.items() if callable(each) and name in of_results}
        new = [name for name in streamed if not self._record.uses[name] and not files.exists(self.uri(name))]
        if new:
            self._append(Commit(reserved=new))
        for name in new:
            files.write_whole(self.uri(name), streamed[name])
        return {name: self.uri(name) for name in new}

    def _checksums(self, contents: Mapping[str, Content], uris: Mapping[str, str]) -> dict[str, str]:
        """The checksums of the files that people may edit. `uris` says where each content was written."""
        found = {}
        to_read = {}
        for name, content in contents.items():
            if self._is_working(name) or name.endswith(record.SHARD_SUFFIXES):
                continue
            if isinstance(content, bytes):
                found[name] = checksums.of_bytes(content)
            elif isinstance(content, StagedFile):
                found[name] = content.checksum
            else:
                to_read[name] = uris[name]
        return found | dict(zip(to_read, files.for_each(checksums.of_file, to_read.values())))

    def _has_content(self, name: str) -> bool:
        """False also for an empty folder, such as a link to a larger disk that the user has prepared."""
        uri = self.uri(name)
        if not files.is_remote(uri) and os.path.isdir(uri):
            return any(entry != "lost+found" for entry in os.listdir(uri))
        return files.exists(uri)

    def _inherit(self) -> dict[str, RecordEntry]:
        """The results that an earlier release left in the folder: each file under its name, and a shard without suffix."""
        kind = self._record.kind
        names = (name for pattern in kind.inherits.split() for name in kinds.find(self.folder, pattern))
        results = {name: RecordEntry(files=[name]) for name in names}
        for index in [name for name in results if name.startswith("shards/")]:
            stem = index.removesuffix(".parquet")
            results[stem] = RecordEntry(files=[*results.pop(index).files, f"{stem}.tar"])
        return results

    def _append(self, commit: Commit) -> None:
        self.lock.check()
        self._move()  # left over if storage failed during the last commit
        self._record.append(commit)

    def _move(self) -> None:
        def move(uri: str) -> None:
            if (staged := self._record.uri(uri.removeprefix(f"{self.folder}/"))) != uri:
                move_into_place(staged, uri)

        files.for_each(move, [self.uri(name) for name in self._record.moves])
        self._record.moves = {}

    def _delete(self, names: Iterable[str]) -> None:
        """Deletes those of these files that no result has. Indexes go first, so that none is left without its tar."""
        unused = {name for name in names if not self._record.uses[name]}
        names_by_uri = {self.uri(name): name for name in unused}
        are_ours = files.for_each(lambda uri: self._is_ours(names_by_uri[uri]), names_by_uri)
        ours = set(compress(names_by_uri.values(), are_ours))
        indexes = {name for name in ours if name.endswith(".parquet")}
        for group in (indexes, ours - indexes):
            files.for_each(files.remove, [self.uri(name) for name in sorted(group)])
        for parent in {os.path.dirname(name) for name in unused}:
            files.remove_empty(self.uri(parent), up_to=self.folder)
        for name in unused:
            self._listings.mark_removed(name)
            self._record.forget(name)

    def _tidy(self) -> None:
        """Finishes the last commit, which may have been killed, and deletes what was written for commits that never came."""
        self._move()
        unused = [name for name, count in self._record.uses.items() if not count]
        for parent in {os.path.dirname(name) for name in unused}:
            files.sweep(self.uri(parent))
        self._delete(unused)
        if self._record.version != self._record.snapshot_version:
            self._record.save()
        files.remove_folder(files.join(self._record.place, _STAGED))
        files.sweep(self._record.place)

    def _is_working(self, name: str) -> bool:
        return any(f"{name}/".startswith(f"{working}/") for working in self._record.working)

    def _is_ours(self, name: str) -> bool:
        checksum = self._record.checksum(name)
        if not checksum:
            return checksum is not None or self._is_working(name)
        try:
            return checksums.of_file(self.uri(name)) == checksum
        except NotFound:
            return True


def staged_files(staging: str) -> dict[str, str]:
    """The contents for a commit of everything that was written below a folder of `Output.staging`."""
    return {uri.removeprefix(f"{staging}/"): uri for uri in files.list_files(staging)}

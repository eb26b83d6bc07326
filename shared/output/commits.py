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
"""The log is compacted every (number of results / this) commits, which keeps the amortized cost constant."""


class Output:
    """Writes to a locked output folder in atomic commits, and never replaces or deletes a user's file.

    The folder's record is a commit log that lists its results. A result is a group of files that are replaced together,
    such as a shard and its index. Only the process that holds the lock uses this class. Its workers may write files
    that it has reserved, stage new files, and move committed ones into place.
    """

    def __init__(self, state: FolderRecord, lock: Lock, working: Collection[str]) -> None:
        """Loads or creates the output folder's commit log (`state`), and cleans up after a command that was killed.

        `working` names the files and folders that the command changes in place, such as a log. Raises InputError if a
        user's file has one of these names when it is first registered, except in a folder of an earlier release.
        """
        self.folder = state.folder
        self.lock = lock
        self.spared_files: set[str] = set()
        """The files that this command did not delete, although they are obsolete, because the user has edited them."""
        self._record = state
        self._listings = Listings(self.folder)
        self._superseded: list[str] = []
        self._is_claimed_now = not state.load()

        # A folder of an earlier release has no record, but its files are worldreel's all the same.
        self._is_inherited = not state.working and kinds.has_mark(self.folder, state.kind)
        new_working = sorted(set(working) - state.working)
        if not self._is_inherited:
            self.check_names(filter(self._has_content, new_working))

        if self._is_claimed_now:
            state.apply(Commit(results=self._find_legacy_results() if self._is_inherited else {}, working=new_working))
            state.save()
        self._clean_up()
        if new_working and not self._is_claimed_now:
            state.append(Commit(working=new_working))

    @property
    def results(self) -> Mapping[str, RecordEntry]:
        """All results by their keys, also those that are not current."""
        return self._record.results

    def uri(self, *names: str) -> str:
        return files.join(self.folder, *names)

    def is_up_to_date(self, key: str, fingerprint: str) -> bool:
        """Tells whether the result `key` was made from inputs with this fingerprint, and still has all its files."""
        result = self.results.get(key)
        return result is not None and result.fingerprint == fingerprint and self.is_whole(result)

    def is_whole(self, result: RecordEntry) -> bool:
        """Tells whether all files of a result exist.

        It uses cached folder listings, so it is cheap for many results.
        """
        unlisted = (name for name in result.files if not self._listings.has(name))
        return all(files.exists(self.uri(name)) for name in unlisted)

    def set_aside_superseded(self, parent: str) -> list[str]:
        """Adds the suffix `.aside` to outdated files in the subfolder `parent`, so that no reader uses them.

        These are files that worldreel once deleted and that came back, for example from a backup. Returns their new
        URIs.
        """
        moved = []
        for name in self._listings.read(parent):
            if name not in self._record.uses and self._record.checksum(name) is not None:
                moved.append(str(aside.free_name(paths.of(self.uri(name)))))
                files.move(self.uri(name), moved[-1])
                self._listings.mark_removed(name)
        return moved

    def check_names(self, names: Iterable[str]) -> None:
        """Raises InputError if writing to one of these paths would overwrite a file that the user created or edited."""
        foreign_names = [name for name in names if not self._is_ours(name)]
        uris = [self.uri(name) for name in foreign_names]
        for name, exists in zip(foreign_names, files.for_each(files.exists, uris)):
            if exists:
                was_ours = name in self._record.uses
                reason = "was changed after worldreel wrote it" if was_ours else "was not written by worldreel"
                raise InputError(
                    f"{self.uri(name)}: {reason}, and would be replaced; move it away, or choose another folder"
                )

    def check_contents(self, contents: Mapping[str, Content]) -> None:
        """Raises InputError if committing these files would overwrite one that the user created or edited."""
        self.check_names(name for name, content in contents.items() if not self._was_checked(name, content))

    def has_written(self, name: str, content: bytes) -> bool:
        """Returns whether the record shows that a file was last written with this content. The file is not read."""
        return self._record.checksum(name) == checksums.of_bytes(content)

    def reserve(self, names: Collection[str]) -> None:
        """Announces large files that will be written directly under their final names. Uncommitted ones get deleted."""
        self.check_names(names)
        self._append(Commit(reserved=[*names]))

    def staging(self) -> str:
        """Returns a new staging URI for files that a commit will move into place. Leftovers are deleted in the end."""
        return files.join(self._record.place, _STAGED, uuid.uuid4().hex)

    def stage(self, content: Content) -> str:
        """Writes a file's content to the staging folder, so that it need not stay in memory until it is committed.

        Returns the staged file's URI. Content that is already a staged file is not copied.
        """
        if isinstance(content, StagedFile):
            return content.uri
        if isinstance(content, str):
            files.sync(content)
            return content
        uri = self.staging()
        files.write_whole(uri, content)
        return uri

    def put(
        self, key: str, fingerprint: str, contents: Mapping[str, Content], facts: Mapping[str, Any] = _NOTHING
    ) -> None:
        """Atomically writes a group of files as the result `key`, in place of that result's previous files."""
        self.commit({key: RecordEntry(fingerprint=fingerprint, files=sorted(contents), facts=dict(facts))}, contents)

    def keep_only(self, keys: Collection[str]) -> None:
        """Removes every result whose key is not in `keys`, and deletes the files that are no longer needed."""
        self.commit(dict.fromkeys(self.results.keys() - set(keys)))

    def discard_hidden(self) -> None:
        """Deletes the results that are not current, such as the new shards of an update that is refused."""
        self.keep_only([key for key, result in self.results.items() if result.is_current])

    def commit(self, results: Mapping[str, RecordEntry | None], contents: Mapping[str, Content] = _NOTHING) -> None:
        """Updates the output folder in one atomic step, and then deletes the files that are no longer needed.

        Args:
            results: The groups of files to add or replace, such as shards, by key. None removes a group. Each file
                must be in `contents`, be reserved and written, or belong to the folder already.
            contents: The new content of files, by relative path. Files that are changed in place may be among them.

        Raises:
            InputError: If a user's file would be replaced. Nothing is changed then.
        """
        if self.begin_commit(results, contents):
            self.finish_commit()

    def begin_commit(self, results: Mapping[str, RecordEntry | None], contents: Mapping[str, Content]) -> bool:
        """Starts an atomic update of the output folder: writes the new files and logs the change.

        Once logged, the update survives a crash. Workers may then give temporary files their final names with
        `move_into_place`, and the caller must end with `finish_commit`. Returns False, and starts no update, if nothing
        would change.
        """
        results = {key: result for key, result in results.items() if self.results.get(key) != result}
        if not results and not contents:
            return False

        self.check_contents(contents)
        written = self._upload_to_final_names(results, contents)
        staged = {name: self.stage(content) for name, content in contents.items() if name not in written}
        moves = {name: uri.removeprefix(f"{self._record.place}/") for name, uri in staged.items()}
        new_checksums = self._compute_checksums(contents, written | staged)

        superseded = [name for key in results for name in self.results.get(key, RecordEntry()).files]
        self._append(Commit(results=results, moves=moves, checksums=new_checksums))
        self._superseded += superseded
        return True

    def finish_commit(self, *, are_files_moved: bool = False) -> None:
        """Moves the files of the last commit into place, unless workers have, and deletes the superseded files."""
        if are_files_moved:
            self._record.moves = {}
        self._move_staged_files()
        superseded, self._superseded = self._superseded, []
        self._delete_unreferenced(superseded)

    def snapshot_if_due(self) -> None:
        """Compacts the commit log into a snapshot once it has grown long, so that readers need few requests."""
        num_commits = self._record.version - self._record.snapshot_version
        if num_commits >= max(_MIN_COMMITS, len(self.results) / _RESULTS_PER_COMMIT):
            self.lock.check()
            self._move_staged_files()
            self._record.save()

    def close(self, *, is_refused: bool = False) -> None:
        """Tidies the output folder when a command ends: deletes uncommitted and replaced files, and compacts its log.

        Pass `is_refused` if the command failed on bad input. If it has created nothing but the folder's log of updates,
        that log is removed too, so that the folder is left as it was.
        """
        self.lock.check()
        is_untouched = self._is_inherited or not any(map(self._has_content, self._record.working))
        self._clean_up()
        if is_refused and self._is_claimed_now and self._record.version == 0 and is_untouched:
            files.remove(files.join(self._record.place, record.SNAPSHOT))

    def _was_checked(self, name: str, content: Content) -> bool:
        """Returns whether the worker that staged a file has seen that it replaces no file of the user's."""
        return isinstance(content, StagedFile) and content.replaced_checksum in (None, self._record.checksum(name))

    def _upload_to_final_names(
        self, results: Mapping[str, RecordEntry | None], contents: Mapping[str, Content]
    ) -> dict[str, str]:
        """Uploads new files to a bucket without a temporary name, because renaming a file there means copying it.

        Returns {name: URI} for the files that could be uploaded this way. On a local disk, it does nothing.
        """
        if not files.is_remote(self.folder):
            return {}

        # Only files of `results` qualify, and only if a function writes them and they replace no existing file.
        result_files = {name for result in results.values() if result for name in result.files}
        streamed = {name: content for name, content in contents.items() if callable(content) and name in result_files}
        new_names = [name for name in streamed if not self._record.uses[name] and not files.exists(self.uri(name))]

        # Reserved files are cleaned up if the process dies before the commit.
        if new_names:
            self._append(Commit(reserved=new_names))
        for name in new_names:
            files.write_whole(self.uri(name), streamed[name])
        return {name: self.uri(name) for name in new_names}

    def _compute_checksums(self, contents: Mapping[str, Content], uris: Mapping[str, str]) -> dict[str, str]:
        """Computes the checksums of newly written files, by which a user's later edits are detected.

        Tars, Parquet files and files that are changed in place get none. `uris` says where each content was written.
        """
        by_name = {}
        to_read = {}
        for name, content in contents.items():
            if self._is_working(name) or name.endswith(record.SHARD_SUFFIXES):
                continue
            if isinstance(content, bytes):
                by_name[name] = checksums.of_bytes(content)
            elif isinstance(content, StagedFile):
                by_name[name] = content.checksum
            else:
                to_read[name] = uris[name]
        return by_name | dict(zip(to_read, files.for_each(checksums.of_file, to_read.values())))

    def _has_content(self, name: str) -> bool:
        """Tells whether a file or a non-empty folder exists. An empty one may be the user's link to a larger disk."""
        uri = self.uri(name)
        if not files.is_remote(uri) and os.path.isdir(uri):
            return any(entry != "lost+found" for entry in os.listdir(uri))
        return files.exists(uri)

    def _find_legacy_results(self) -> dict[str, RecordEntry]:
        """Finds the output files of an old release, which kept no list of what it wrote, so that they can be tracked.

        Returns one entry per file, keyed by its path. A shard's tar and index share one, keyed without the suffix.
        """
        kind = self._record.kind
        names = (name for pattern in kind.inherits.split() for name in kinds.find(self.folder, pattern))
        results = {name: RecordEntry(files=[name]) for name in names}
        for index in [name for name in results if name.startswith("shards/")]:
            stem = index.removesuffix(".parquet")
            results[stem] = RecordEntry(files=[*results.pop(index).files, f"{stem}.tar"])
        return results

    def _append(self, commit: Commit) -> None:
        self.lock.check()
        self._move_staged_files()  # left over if storage failed during the last commit
        self._record.append(commit)

    def _move_staged_files(self) -> None:
        """Moves the staged files of the last commit to their final paths, unless they are there already."""

        def move(uri: str) -> None:
            current_uri = self._record.uri(uri.removeprefix(f"{self.folder}/"))
            if current_uri != uri:
                move_into_place(current_uri, uri)

        files.for_each(move, [self.uri(name) for name in self._record.moves])
        self._record.moves = {}

    def _delete_unreferenced(self, names: Iterable[str]) -> None:
        """Deletes the files among `names` that are no longer part of the output, and any folders that become empty.

        A file that the user has edited stays, but worldreel stops tracking it.
        """
        unused = {name for name in names if not self._record.uses[name]}
        names_by_uri = {self.uri(name): name for name in unused}
        are_ours = files.for_each(lambda uri: self._is_ours(names_by_uri[uri]), names_by_uri)
        deletable = set(compress(names_by_uri.values(), are_ours))
        self.spared_files |= unused - deletable

        # Indexes go first, so that none is left without its tar.
        indexes = {name for name in deletable if name.endswith(".parquet")}
        for group in (indexes, deletable - indexes):
            files.for_each(files.remove, [self.uri(name) for name in sorted(group)])
        for parent in {os.path.dirname(name) for name in unused}:
            files.remove_empty(self.uri(parent), up_to=self.folder)

        for name in unused:
            self._listings.mark_removed(name)
            self._record.forget(name)

    def _clean_up(self) -> None:
        """Brings the output folder into a clean state, for example after a crash.

        It finishes an interrupted update, deletes uncommitted and replaced files, and compacts the folder's log of
        updates.
        """
        self._move_staged_files()

        unused = [name for name, count in self._record.uses.items() if not count]
        for parent in {os.path.dirname(name) for name in unused}:
            files.sweep(self.uri(parent))
        self._delete_unreferenced(unused)

        if self._record.version != self._record.snapshot_version:
            self._record.save()
        files.remove_folder(files.join(self._record.place, _STAGED))
        files.sweep(self._record.place)
        files.sweep(os.path.dirname(self._record.place))
        if self._record.working:  # files that are changed in place are written beside their final names
            files.sweep(self.folder)

    def _is_working(self, name: str) -> bool:
        return any(f"{name}/".startswith(f"{working}/") for working in self._record.working)

    def _is_ours(self, name: str) -> bool:
        """Tells whether worldreel may replace or delete a file, because it wrote the file and sees no later edit.

        Edits are detected by checksums, so those of files without one, such as shards and logs, go unnoticed.
        """
        checksum = self._record.checksum(name)
        if not checksum:
            return checksum is not None or self._is_working(name)
        try:
            return checksums.of_file(self.uri(name)) == checksum
        except NotFound:
            return True


class ReadOnlyOutput(Output):
    """An output folder for a dry run, which looks up its results, but neither locks it nor commits anything."""

    def __init__(self, state: FolderRecord) -> None:
        self.folder = state.folder
        self._record = state
        self._listings = Listings(self.folder)


def staged_files(staging: str) -> dict[str, str]:
    """Maps the relative path of each file in a staging folder to its URI, as `Output.commit` takes them."""
    return {uri.removeprefix(f"{staging}/"): uri for uri in files.list_files(staging)}

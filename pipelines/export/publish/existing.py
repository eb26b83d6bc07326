"""Reads what a folder has already published, and refuses updates that would lose some of it by mistake."""

from collections.abc import Collection, Iterable, Iterator
from contextlib import nullcontext, suppress

from ....shared import files, shards
from ....shared.errors import InputError
from ....shared.output import Output, RecordEntry
from ....shared.process.terminal import number
from ....shared.shards import current, lone_tars
from ....shared.shards.index_file import read_table
from ....shared.shards.read_ahead import map_ahead
from ....shared.shards.row_types import IndexRow
from ...common import hub
from ...dataset import journal
from .. import deletion
from ..decision import Action, Decision, Offered, Request, decide
from ..deletion import Evidence, VideoHashes
from ..origin import SourceDataset, has_index
from ..report import REDO_ADVICE
from .data_card import PublicationSummary
from .layout import StoredClip


class PublishedClips:
    """The clips that a folder or a repository on the Hugging Face Hub offers before `publish` updates it."""

    def __init__(self, target: Output, origin: SourceDataset, dest: str, *, redo: bool) -> None:
        """Reads the published indexes. With `redo`, every clip may be deleted, and an index may be damaged."""
        self._origin = origin
        self._redo = redo
        self._unreadable_tars: list[str] = []
        """The published tars whose clips are unknown, because they are damaged and lack an intact index."""

        if repository := hub.parse_repository(dest, "dataset"):
            row_lists = map(self._read_hub_index, hub.fetch_indexes(repository, target.folder))
        else:
            row_lists = map_ahead(self._read_shard, _list_tars(target, only_current=True), target.folder)
        self._videos = {row["clip_id"]: VideoHashes.of(row) for rows in row_lists for row in rows}

        # Neither the Hub nor the publications of earlier releases say which dataset they came from.
        if publisher := _read_publisher(target):
            self._has_same_history = origin.has_history(publisher)
        else:
            destinations = (event["to"] for event in journal.read(origin.folder, "published"))
            self._has_same_history = files.absolute(dest) in destinations

    def find_deleted(self, update: PublicationSummary) -> set[str]:
        """Returns the IDs of the published clips that the update lacks. Raises InputError if one of them must stay."""
        deleted_ids = self._videos.keys() - update.clip_ids
        can_replace_any_clip = self._has_same_history and not update.failures and not self._origin.is_partial
        if self._unreadable_tars and not can_replace_any_clip and not self._redo:
            raise InputError(
                f"{min(self._unreadable_tars)}: is damaged and has no index, so it may hold clips that the update "
                f"lacks. Restore it, {REDO_ADVICE}."
            )

        for clip_id, (action, reason) in self._decide_left_out(update, Request(redo=self._redo)):
            if action is Action.REFUSE:
                raise InputError(
                    f"{update.dest}: was not updated, because {reason}, {REDO_ADVICE}. "
                    f"The update lacks {number(len(deleted_ids), 'published clip')}, such as {clip_id}."
                )
        return deleted_ids

    def find_dropped(self, update: PublicationSummary) -> set[str]:
        """Returns the IDs of the deleted clips, except for those that only `redo` has given up."""
        decisions = self._decide_left_out(update, Request())
        return {clip_id for clip_id, decision in decisions if decision.action is Action.DELETE}

    def _decide_left_out(self, update: PublicationSummary, request: Request) -> Iterator[tuple[str, Decision]]:
        """Yields the ID of each published clip that the update lacks, with what becomes of it."""
        evidence = Evidence(self._origin, failed_ids=update.failures)
        for clip_id in sorted(self._videos.keys() - update.clip_ids):
            clip = evidence.describe(clip_id, self._videos[clip_id], has_same_history=self._has_same_history)
            yield clip_id, decide(clip, request)

    def _read_hub_index(self, uri: str) -> list[IndexRow]:
        with suppress(InputError) if self._redo else nullcontext():
            return read_table(uri, deletion.COLUMNS).to_pylist()
        return []

    def _read_shard(self, tar: str) -> list[IndexRow]:
        """Lists the clips of a published shard, from the tar itself if its index is missing or may be ignored."""
        try:
            return shards.read_stored_index(tar, deletion.COLUMNS).to_pylist()
        except InputError:
            if not self._redo and _has_index_file(tar):
                raise

        try:
            return lone_tars.rebuild_index(tar).to_pylist()
        except InputError:
            self._unreadable_tars.append(tar)
            return []


def check_same_labels(target: Output, origin: SourceDataset) -> None:
    """Raises InputError if publishing would change or delete labels that another dataset has published in `target`.

    Clips that the user has removed from `origin`, the dataset being published, are not compared.
    """
    publisher = _read_publisher(target)
    if publisher is None or origin.has_identity(publisher):
        return

    def identify_labels(rows: Iterable[IndexRow]) -> Iterator[tuple[str, str]]:
        for row in rows:
            if row["clip_id"] not in origin.removed_ids:
                yield row["clip_id"], (row["work_key"] or "").partition(":")[0]  # the filter appends its exclusions

    columns = ["clip_id", "work_key"]
    published_keys = set(identify_labels(_read_published_rows(target, columns)))
    stored_rows = (row for table in shards.iter_index(origin.out, columns) for row in table.to_pylist())
    has_same_labels = published_keys.issubset(identify_labels(stored_rows))
    _raise_if_refused(target, Offered(has_other_origin=not has_same_labels))


def check_inputs(target: Output, stored_clips: Iterable[StoredClip]) -> None:
    """Raises InputError if the dataset has lost a published clip's index, with its corrected caption and licence."""
    columns = ["clip_id", "annotator_licences"]
    published_ids = {row["clip_id"] for row in _read_published_rows(target, columns) if has_index(row)}
    lacks_index = any(clip.id in published_ids for clip in stored_clips if not clip.has_index)
    _raise_if_refused(target, Offered(lacks_shard=lacks_index))


def _raise_if_refused(target: Output, clip: Offered) -> None:
    action, reason = decide(clip, Request())
    if action is Action.REFUSE:
        raise InputError(f"{target.folder}: was not updated, because {reason}, {REDO_ADVICE}.")


def find_tars_of_clips(target: Output) -> dict[str, str]:
    """Returns the URI of the current tar of each published clip, by the clip's ID."""
    rows = _read_published_rows(target, ["clip_id", "shard"], only_current=True)
    return {row["clip_id"]: target.uri("shards", row["shard"]) for row in rows}


def read_shard_names(target: Output, repository: str | None) -> dict[str, str]:
    """Returns the name of the shard that each published clip belongs in, by the clip's ID.

    The Hub is asked only if the folder from which it was uploaded is empty, as it is after a removal.
    """
    current_results = (result for result in target.results.values() if result.is_current)
    results = {name: result for result in current_results if (name := current.name_of(result))}
    indexes = [target.uri("shards", f"{name}.parquet") for name in results]
    if repository and not indexes:
        indexes = list(hub.fetch_indexes(repository, target.folder))

    def read_rows(index: str) -> list[IndexRow]:
        with suppress(InputError):  # the clips of a lost index are placed like new ones
            return read_table(index, ["clip_id", "shard"]).to_pylist()
        return []

    names = {clip_id: name for name, result in results.items() for clip_id in result.facts.get("failed", ())}
    names |= {row["clip_id"]: row["shard"] for rows in map_ahead(read_rows, indexes, target.folder) for row in rows}
    return {clip_id: name.removesuffix(".tar") for clip_id, name in names.items()}


def _read_publisher(target: Output) -> list[str] | None:
    """Returns the identity of the dataset that was last published here. Earlier releases did not record it."""
    return target.results.get("card", RecordEntry()).facts.get("dataset")


def _read_published_rows(target: Output, columns: Collection[str], *, only_current: bool = False) -> Iterator[IndexRow]:
    """Yields the index rows of the published shards whose tar exists, unless it is corrupt and has no index.

    This includes the shards that an interrupted `publish` has written, unless `only_current` is set.
    """

    def read_rows(tar: str) -> list[IndexRow]:
        try:
            return shards.read_stored_index(tar, columns).to_pylist()
        except InputError:
            if _has_index_file(tar):
                raise
            return []

    for rows in map_ahead(read_rows, _list_tars(target, only_current=only_current), target.folder):
        yield from rows


def _list_tars(target: Output, *, only_current: bool) -> list[str]:
    """Returns the URIs of the recorded tars that exist."""
    file_names = files.sizes(target.uri("shards"))
    names = (current.name_of(result) for result in target.results.values() if result.is_current or not only_current)
    return [target.uri("shards", f"{name}.tar") for name in names if f"{name}.tar" in file_names]


def _has_index_file(tar: str) -> bool:
    return files.exists(f"{tar.removesuffix('.tar')}.parquet")

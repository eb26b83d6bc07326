"""Remembers each `--split` in the dataset folder, for the videos of its source that are labeled later."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace

from ...shared import files, tables
from ...shared.dataset.folder import HELD_OUT
from ...shared.process import messages
from ...shared.shards.index import SPLIT_NAMES
from ..dataset import manifest
from ..sources import Entry, Listing, origins, splits
from ..sources.listing import folder_of, parse_dataset, place
from ..sources.unstated import FindStored

_FILE = "manifest/splits.json"
"""Maps each source that was annotated with `--split` to that split. The latest statement comes last."""


class RememberedSplits:
    """Gives the videos of a source the splits that earlier commands have stated for the source or their places.

    A held-out split holds however the videos are named. `train` holds only for the same place, because another name,
    such as that of a subfolder `dev` or a list `test.csv`, may mean something else.
    """

    def __init__(self, dataset_folder: str, source: str, video_folder: str | None) -> None:
        self._source = source
        self._place = place(source)
        self._folder = folder_of(video_folder or source)
        self._split_by_source = _read(dataset_folder)
        self._order = {earlier: number for number, earlier in enumerate(self._split_by_source)}
        self._places = {earlier: place(earlier) for earlier in self._split_by_source}
        paths = {earlier: _path_of(earlier) for earlier in self._split_by_source if self._places[earlier]}
        self._by_path = {path: earlier for earlier, path in paths.items()}
        self._by_pattern = {
            path: earlier for earlier, path in paths.items() if path != self._places[earlier].rstrip("/")
        }

    def apply(self, entries: Iterator[Entry], find_stored: FindStored) -> Iterator[Entry]:
        """Yields the entries. A remembered split ranks below metadata and subfolders, and above other folder names."""
        for entry in entries:
            earlier = max(self._find_sources(entry.uri), key=self._order.__getitem__, default=None)
            split = self._find_split(entry, earlier) if earlier else ""
            if earlier and split not in ("", entry.split):
                split = ((stored := find_stored(entry)) and stored.split) or split  # so that it counts as unchanged
                with_origin = {**entry.origins, "split": origins.REMEMBERED}
                entry = replace(entry, split=split, split_source=_path_of(earlier), origins=with_origin)
            yield entry

    def _find_split(self, entry: Entry, earlier: str) -> str:
        """Returns the split that the remembered source `earlier` gives to one of its videos, or ""."""
        if entry.split and entry.origins.get("split") != origins.FOLDER:
            return ""
        folder = self._folder if earlier == self._source else self._places[earlier]
        if entry.split and entry.split == splits.read_subfolders(folder, entry.uri, SPLIT_NAMES):
            return ""
        split = self._split_by_source[earlier]
        return split if split in HELD_OUT or self._places[earlier] == self._place else ""

    def _find_sources(self, uri: str) -> Iterator[str]:
        """Yields the remembered sources that include this video."""
        if self._source in self._split_by_source:
            yield self._source
        yield from (earlier for path, earlier in self._by_pattern.items() if splits.lies_in(uri, path))
        while uri and self._by_path:
            if uri in self._by_path:
                yield self._by_path[uri]
            uri = uri.rpartition("/")[0]


def record(dataset_folder: str, listing: Listing, moves: Mapping[tuple[str, str], int]) -> bool:
    """Saves the `--split` of a listing, and lets held-out ones follow their folders. The dataset must be locked.

    `moves` counts the moved videos by their old and new location. Returns whether a split has followed them.
    """
    saved = _read(dataset_folder)
    split_by_source = {
        (_follow(dataset_folder, source, moves) if split in HELD_OUT else source): split
        for source, split in saved.items()
    }
    has_followed = split_by_source.keys() != saved.keys()
    if listing.split:
        split_by_source.pop(listing.source, None)
        split_by_source[listing.source] = listing.split
    if listing.split or has_followed:
        files.write_whole(files.join(dataset_folder, _FILE), json.dumps(split_by_source).encode())
    return has_followed


def _follow(dataset_folder: str, source: str, moves: Mapping[tuple[str, str], int]) -> str:
    """Returns the new name of a source whose folder was moved, and otherwise its old one.

    The folder counts as moved unless it is still there, has joined other videos, or now states a split itself.
    """
    path = _path_of(source)
    for (old, new), num_moved in sorted(moves.items(), reverse=True):  # subfolders come before their parents
        if not old or not f"{path}/".startswith(f"{old}/") or files.is_web(path) or files.exists(place(source)):
            continue
        entries = (entry for uri in manifest.list_files(dataset_folder) for _, entry in manifest.read(uri))
        moved_source = source.replace(old, new, 1)
        new_place = place(moved_source).rstrip("/")
        num_there = sum(f"{entry.uri}/".startswith(f"{new_place}/") for entry in entries)
        _, entered_splits = splits.read_move(f"{old}/", f"{new}/", splits.FOLDER_NAMES)
        if num_there <= num_moved and not entered_splits and files.exists(new_place):
            messages.note(f"{moved_source}: takes over the `--split` of {source}, also for its new videos.")
            return moved_source
    return source


def _path_of(source: str) -> str:
    """Returns the file, folder or pattern of a source, without the name of a dataset."""
    return (parse_dataset(source) or ("", source))[1].rstrip("/")


def _read(dataset_folder: str) -> dict[str, str]:
    uri = files.join(dataset_folder, _FILE)
    return tables.read_json(uri) if files.exists(uri) else {}

"""Refuses to label a new video without the row that it has in a `metadata.csv` which the source does not read.

Only the table at the top of a source folder is read. Others lie in its subfolders, as in the layout of Hugging Face, or
beside a source that is a file or a pattern. The latter still give the videos their captions and licences, and
hold out recorded ones.
"""

import functools
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace

from ...shared import files
from ...shared.dataset.folder import HELD_OUT
from ...shared.errors import InputError
from . import lists, origins, splits
from .entry import Entry, IsRecorded
from .left_out import LeftOut

_IN_SUBFOLDERS = tuple(name for name in origins.METADATA_TABLES if name != "metadata.json")
"""A `metadata.json` in a subfolder usually describes a single scene, for another tool."""
_READ_BESIDE = ("caption", "licence")


class UnreadTables:
    """Checks the files and videos of a source as they are found."""

    def __init__(self, source: str, folder: str, listed_uris: Collection[str], is_recorded: IsRecorded) -> None:
        """`folder` is the source or the folder that holds it. `listed_uris` are the videos whose rows were read."""
        self._has_unread_top = source.rstrip("/") != folder and not files.is_web(source)
        self._folder = folder
        self._listed_uris = listed_uris
        self._is_recorded = is_recorded
        self._checked: set[str] = set()

    def check_files(self, listing: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
        """Yields the URI and stamp of each file, and checks the subfolders that have a table."""
        for uri, stamp in listing:
            subfolder, _, name = uri.rpartition("/")
            if name in _IN_SUBFOLDERS:
                self.check_subfolder(subfolder)
            yield uri, stamp

    def check_subfolder(self, subfolder: str) -> None:
        """Raises InputError if a subfolder of the source has a table that lists new videos or captures."""
        if subfolder in self._checked or not subfolder.startswith(f"{self._folder}/"):
            return
        self._checked.add(subfolder)
        tables = (files.join(subfolder, name) for name in _IN_SUBFOLDERS)
        if table := next(filter(self._lists_new_video, tables), None):
            raise InputError(
                f"{table}: lists videos, but only the table at the top of the source folder is read. Annotate "
                f"{subfolder} on its own{self._advise_split(table)}, into the same dataset folder. Then repeat this "
                "command, which names the next such subfolder."
            )

    def _advise_split(self, table: str) -> str:
        """Returns the words that advise `--split` if the folders above a table's own one would no longer count."""
        if split := splits.infer_from_path(self._folder, table):
            own_split = splits.infer_from_path(table.rpartition("/")[0], table)
            return "" if split == own_split else f" with `--split {split}`"
        name = splits.find_suggestive_subfolder(self._folder, table) or splits.find_suggestive_parent(self._folder)
        return name and f" with the `--split` that {name} stands for"

    def complete_video(self, entry: Entry, split: str) -> Entry:
        """Gives a video the caption, licence and held-out split that it has in the table beside the source.

        `split` is the value of `--split`, which overrides that table. Raises InputError if the table would hold out a
        new video, or has a time range that is not recorded.
        """
        if not self._has_unread_top:
            return entry
        for table, row in self._rows_beside.get(entry.uri, ()):
            if (row.tag or row.split in HELD_OUT) and not all(map(self._is_recorded, (entry.key, row.key))):
                raise InputError(
                    f"{table}: gives {entry.file_name} a split or a time range, which is not read if the source is a "
                    "file or a pattern. Pass the table or its folder as the source."
                )
            row = replace(row, origins=dict.fromkeys((*_READ_BESIDE, "split"), table.rpartition("/")[2]))
            if row.split in HELD_OUT and not split:
                entry = origins.copy_value(row, entry, "split")
            for name in _READ_BESIDE:
                if getattr(row, name) and not row.tag and origins.overrides(row, entry, name):
                    entry = origins.copy_value(row, entry, name)
        return entry

    @functools.cached_property
    def _rows_beside(self) -> dict[str, list[tuple[str, Entry]]]:
        """Maps each video to its rows in the tables of the folder, each with its table."""
        rows = defaultdict[str, list[tuple[str, Entry]]](list)
        for table in (files.join(self._folder, name) for name in origins.METADATA_TABLES):
            for row in _read_rows(table):
                rows[row.uri].append((table, row))
        return rows

    def _lists_new_video(self, table: str) -> bool:
        uris = (row.uri for row in _read_rows(table) if not files.is_web(row.uri))
        return any(uri not in self._listed_uris and not self._is_recorded(uri) for uri in uris)


def _read_rows(table: str) -> Iterator[Entry]:
    """Yields the rows of a table whose videos exist. A file that is absent, or is no list of videos, has none."""
    if files.exists(table):
        video_list = lists.VideoList(table, None, lambda key: False)
        if not video_list.find_mismatch():
            yield from video_list.read(LeftOut(is_reported=False))

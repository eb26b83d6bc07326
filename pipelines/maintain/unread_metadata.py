"""Keeps the captions and other values that a metadata file gave before it became unreadable.

The manifest names the origin of each value, so a file that never gave a value protects none.
"""

import functools
import re

from ...shared import tables
from ...shared.errors import InputError
from ..sources import Entry, Listing, origins, place, sidecars, splits


class UnreadMetadata:
    """Finds the values of recorded videos that came from a file which a new listing could not read."""

    def __init__(self, listing: Listing) -> None:
        self._files_by_video = listing.left_out.unread_metadata
        self._source_root = place(listing.source)
        self._read_words = functools.cache(_read_words)

    def restore(self, old_entry: Entry, new_entry: Entry) -> tuple[Entry, str | None]:
        """Returns `new_entry` with the old values of unreadable files, and one such file if that changes a value."""
        blocking_file = None
        for name in sidecars.FIELDS:
            unread_file = self.find_origin(old_entry, name, new_entry.uri)
            if unread_file is None:
                continue
            if self._has_value(new_entry, name) and not origins.overrides(old_entry, new_entry, name):
                continue

            if getattr(new_entry, name) != getattr(old_entry, name):
                blocking_file = unread_file
            new_entry = origins.copy_value(old_entry, new_entry, name)
        return new_entry, blocking_file

    def find_origin(self, old_entry: Entry, name: str, video_uri: str) -> str | None:
        """Returns the unreadable file that gave an entry its value `name`, if any. The video is now at `video_uri`."""
        unread_files = self._files_by_video.get(video_uri)
        if not unread_files or not self._has_value(old_entry, name):
            return None
        if name in old_entry.origins:
            return unread_files.get(old_entry.origins[name])

        # Earlier releases stored no origins, so a file counts unless it cannot have given the value.
        for origin, uri in unread_files.items():
            may_be_origin = self._may_hold(uri, old_entry, name) if origin in origins.TABLES else name != origins.RANGE
            if may_be_origin:
                return uri
        return None

    def _has_value(self, entry: Entry, name: str) -> bool:
        """Tells whether a file gave the entry this value. A split may merely follow from the name of a folder."""
        if name == "split" and entry.split == splits.infer_from_path(self._source_root, entry.uri):
            return name in entry.origins
        return bool(getattr(entry, name))

    def _may_hold(self, table_uri: str, entry: Entry, name: str) -> bool:
        """Tells whether a table is damaged, or mentions the video and most words of its caption or licence."""
        words = self._read_words(table_uri)
        if words is None:
            return True
        value_words = _split_words(getattr(entry, name)) if name in ("caption", "licence") else set()
        stem_words = _split_words(entry.file_name.rsplit(".", 1)[0])
        return stem_words <= words and len(value_words & words) >= len(value_words) / 2


def _read_words(table_uri: str) -> set[str] | None:
    """Returns the words of a well-formed table or JSON file with any content, or None if it is damaged or empty."""
    try:
        if table_uri.endswith(".json"):
            return _split_words(tables.read_json(table_uri) or "") or None

        table = tables.Table(table_uri, is_known=bool, expected="a header")
        words = {word for row in table for word in _split_words(row.cells)}
        if not table.is_plain_text():
            return words or None
        if not words or len(table.columns) < 2:  # any text is a table with one column
            return None
        return _split_words(tables.read_text(table_uri))  # a row may have been taken for the header
    except InputError:
        return None


def _split_words(value: object) -> set[str]:
    return set(re.findall(r"\w+", str(value).replace("\\n", " ")))

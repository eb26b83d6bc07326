"""What SOURCE can be: videos, folders, lists, tars and datasets."""

from .entry import Entry
from .listing import VIDEO_SUFFIXES, Listing, canonical, check, entries, parse_dataset, place

__all__ = ["VIDEO_SUFFIXES", "Entry", "Listing", "canonical", "check", "entries", "parse_dataset", "place"]

"""What SOURCE can be: videos, folders, lists, tars and datasets."""

from .listing import VIDEO_SUFFIXES, Listing, canonical, check, entries, parse_dataset, place
from .lists import Entry

__all__ = ["VIDEO_SUFFIXES", "Entry", "Listing", "canonical", "check", "entries", "parse_dataset", "place"]

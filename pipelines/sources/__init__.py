"""Finds the videos in the source of `worldreel annotate`, which may be a file, a folder, a list, tars or a dataset."""

from .entry import Entry
from .listing import VIDEO_SUFFIXES, Listing, canonical, check, entries, parse_dataset, place

__all__ = ["VIDEO_SUFFIXES", "Entry", "Listing", "canonical", "check", "entries", "parse_dataset", "place"]

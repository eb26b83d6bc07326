"""What a person said of clips in the report's gallery. `curate` obeys it."""

from curate.check import DEPTH, GEOMETRY, MASKS
from shared import tables
from shared.errors import InputError
from shared.shards.selection import LABELS

DOUBTS = {"drop": LABELS, "wrong depth": DEPTH, "wrong camera": GEOMETRY, "wrong mask": MASKS}
"""The labels that each mark rejects."""
MARKS = ("keep", *DOUBTS)
"""What a person can say of a clip; all but the first drop it."""


def read(uri: str) -> dict[str, str]:
    """Clip id to mark. Raises InputError if the file does not hold reviews."""
    reviews = tables.read_json(uri)
    if not isinstance(reviews, dict) or not all(isinstance(mark, str) for mark in reviews.values()):
        raise InputError(f"{uri}: expected an object of clip ids and what was said of them")
    reviews = {clip: " ".join(mark.lower().split()) for clip, mark in reviews.items()}
    if unknown := sorted(set(reviews.values()) - set(MARKS)):
        raise InputError(f"{uri}: says {unknown[0]!r}, expected one of: {', '.join(MARKS)}")
    return reviews

"""The marks that a reviewer gave to clips in the report. The dataset folder keeps each mark until it is revoked."""

import json
import logging
from collections.abc import Mapping

from ...shared import files, shards, tables
from ...shared.errors import InputError
from ...shared.process import terminal
from ...shared.shards import absent, removals
from ..check import DEPTH, GEOMETRY, MASKS, WHOLE_CLIP

log = logging.getLogger(__name__)

EXCLUDED_BY_MARK = {"drop": WHOLE_CLIP, "wrong depth": DEPTH, "wrong camera": GEOMETRY, "wrong mask": MASKS}
"""The labels that each mark rejects."""
MARKS = ("keep", *EXCLUDED_BY_MARK)
"""The marks that a reviewer can give. All but the first reject the clip or some of its labels."""
REVOKED = "none"
"""The mark that revokes an earlier one in a file of reviews. An empty text or null does too."""
STORED = "selection.reviews.json"
"""The name of the file in the dataset folder that holds the current marks. It has the format of any file of reviews."""


def read(uri: str) -> dict[str, str]:
    """Clip id to mark. Raises InputError if the file does not hold reviews."""
    return update({}, uri)


def update(marks: Mapping[str, str], uri: str | None) -> dict[str, str]:
    """The marks with those that the file adds, changes or revokes. Raises InputError if it does not hold reviews."""
    if not uri:
        return dict(marks)
    if uri.lower().endswith((".csv", ".tsv", ".parquet", ".jsonl")):
        raise InputError(
            f"{uri}: is a table, expected the reviews.json that the report saves. "
            "To filter clips with a table, use --set keep_list=FILE or drop_list=FILE"
        )
    reviews = tables.read_json(uri)
    if not isinstance(reviews, dict) or not all(isinstance(mark, str | None) for mark in reviews.values()):
        raise InputError(f"{uri}: expected a JSON object that maps clip IDs to marks, such as `keep` or `drop`.")
    reviews = {clip.strip(): " ".join((mark or "").lower().split()) or REVOKED for clip, mark in reviews.items()}
    if unknown := sorted(set(reviews.values()) - {*MARKS, REVOKED}):
        raise InputError(f"{uri}: says {unknown[0]!r}, expected one of: {', '.join(MARKS)}, {REVOKED}")
    return {clip: mark for clip, mark in {**marks, **reviews}.items() if mark != REVOKED}


def read_stored(out_uri: str) -> dict[str, str] | None:
    """The marks that the dataset folder keeps; None if it has no file of them."""
    uri = files.join(out_uri, STORED)
    return read(uri) if files.exists(uri) else None


def check_new(out_uri: str, marks: Mapping[str, str], uri: str | None) -> None:
    """Warns about new marks in the file `uri` that match no clip. Raises InputError if no mark at all matches a
    clip."""
    stored = read_stored(out_uri) or {}
    if not uri or marks.keys() <= stored.keys():
        return
    unknown = set(marks) - stored.keys() - removals.clip_ids(out_uri)
    for table in shards.iter_index(out_uri, ["clip_id"]):
        unknown.difference_update(table["clip_id"].to_pylist())
    if not unknown:
        return
    found = f"{uri}: reviews {terminal.number(len(unknown), 'clip')} that {out_uri} does not have, such as {min(unknown)[:80]}"
    if unknown == marks.keys() and not absent.is_partial(out_uri):
        raise InputError(f"{found}, and no other clips. Pass the reviews file that you saved in this dataset's report.")
    log.warning(terminal.plain(found))


def store(out_uri: str, marks: Mapping[str, str]) -> None:
    """Replaces the marks that the dataset folder keeps. A folder that never had any gets no file."""
    uri = files.join(out_uri, STORED)
    if marks or files.exists(uri):
        files.write_whole(uri, json.dumps(dict(marks), indent=1, sort_keys=True).encode())

"""The marks that a reviewer gave to clips in the report. The dataset folder keeps each mark until it is revoked."""

import json
import logging
from collections.abc import Mapping

from ...shared import files, shards, tables
from ...shared.errors import InputError
from ...shared.process import terminal
from ...shared.shards import absent, removals, replaced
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
    """Reads a file of manual reviews as marks by clip ID. Raises InputError if it does not hold reviews."""
    return update({}, uri)


def update(marks: Mapping[str, str], uri: str | None) -> dict[str, str]:
    """Merges a JSON file of manual reviews into `marks`, which maps clip IDs to verdicts such as `keep` or `drop`.

    The file may add, change or revoke marks. Returns a new dictionary, and raises InputError if the file is invalid.
    """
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


def read_stored(dataset_folder: str) -> dict[str, str] | None:
    """Reads the reviews that are stored with the dataset, or returns None if it has no such file."""
    uri = files.join(dataset_folder, STORED)
    return read(uri) if files.exists(uri) else None


def check_new(dataset_folder: str, marks: Mapping[str, str], uri: str | None) -> None:
    """Checks that the manual reviews imported from the file `uri` refer to clips of this dataset.

    `marks` holds both the stored and the imported reviews. Unknown clip IDs cause a warning. If all IDs in `marks` are
    unknown although the dataset is complete, the file must belong to another dataset, and InputError is raised.
    """
    stored = read_stored(dataset_folder) or {}
    if not uri or marks.keys() <= stored.keys():
        return

    unknown = set(marks) - stored.keys() - removals.clip_ids(dataset_folder)
    for table in shards.iter_index(dataset_folder, ["clip_id"]):
        unknown.difference_update(table["clip_id"].to_pylist())
    unknown -= replaced.find_ids(dataset_folder, [clip_id for clip_id in unknown if marks[clip_id] == "drop"])
    if not unknown:
        return

    problem = (
        f"{uri}: reviews {terminal.number(len(unknown), 'clip')} that {dataset_folder} does not have, "
        f"such as {min(unknown)[:80]}"
    )
    if unknown == marks.keys() and not absent.is_partial(dataset_folder):
        raise InputError(
            f"{problem}, and no other clips. Pass the reviews file that you saved in this dataset's report."
        )
    log.warning(terminal.plain(problem))


def store(dataset_folder: str, marks: Mapping[str, str]) -> None:
    """Replaces the marks that the dataset folder keeps. A folder that never had any gets no file."""
    uri = files.join(dataset_folder, STORED)
    if marks or files.exists(uri):
        files.write_whole(uri, json.dumps(dict(marks), indent=1, sort_keys=True).encode())

"""What is published of one clip: its members and its index row.

Most clips are copied. A clip must be converted if `curate` excludes a part of it, or if it has another codec.
"""

import json
from typing import Literal, NamedTuple, cast

from ....shared import files, privacy, scale, shards
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.labels.weights import NO_EXCLUSIONS
from ....shared.shards.index import INDEX, SCORE
from ....shared.shards.kept import apply_kept, kept_exclusions, longest_kept_range
from ....shared.shards.members import PUBLISHED_FACTS, find_unchanged, seal, unseal, verify_members
from ....shared.shards.row_types import ColumnValues, IndexRow
from ....shared.shards.scores import with_index_scores

CORRECTABLE = ("source", "caption", "caption_source", "licence")
"""The facts of a clip that may have been corrected in the index since its tar was written."""

Codec = Literal["compact", "plain"]
ShardItem = tuple[str, dict[str, bytes], ColumnValues]
"""The ID, the members and the index row of a clip, as `shards.write_shard` takes them."""


class Conversion(NamedTuple):
    """The tar members and index columns that change when a stored clip is re-encoded for publishing."""

    members: dict[str, bytes]
    """The members that were encoded again, and `json`, which lists all members of the converted clip."""
    columns: ColumnValues
    """The new scores and motion columns of the index. It is empty if only the codec has changed."""


def needs_conversion(row: IndexRow, codec: Codec) -> bool:
    """Returns whether a clip's labels must be decoded to publish it, which takes much longer than copying them."""
    return _has_exclusions(row) or _has_other_codec(row, codec)


def convert(folder: str, row: IndexRow, codec: Codec) -> Conversion:
    """Re-encodes a stored clip for publishing, in `codec` and without the frames and labels that `curate` excludes.

    Returns only the tar members and index columns that this changes.
    """
    stored_members = _read_verified(folder, row)
    stored = shards.decode(row["clip_id"], stored_members)

    clip = stored
    columns = {}
    if _has_exclusions(row):
        clip = _score_again(apply_kept(stored, row), with_index_scores(stored, row))
        columns = shards.motion_columns(clip) | {SCORE + name: float(score) for name, score in clip.scores.items()}

    unchanged = {} if _has_other_codec(row, codec) else find_unchanged(clip, stored, stored_members)
    members = shards.encode(clip, shards.Store(codec=codec), truth=row["dataset"], reuse=unchanged)
    return Conversion({suffix: data for suffix, data in members.items() if suffix not in unchanged}, columns)


def assemble(folder: str, row: IndexRow, conversion: Conversion | None) -> ShardItem:
    """Builds a clip's entry in a published shard, and returns its ID, its tar members and its index row.

    The stored members are copied, except for those that `conversion` has re-encoded. The JSON metadata gets the current
    source, caption and licence from `row`, which must be anonymized already.
    """
    members = _read_verified(folder, row) if conversion is None else _complete_members(folder, row, conversion)
    if conversion is not None and conversion.columns:
        stored_columns = {name: row.get(name) for name in INDEX.names}
        row = cast(IndexRow, {**stored_columns, **conversion.columns})

    corrected = {name: row[name] or "" for name in CORRECTABLE}
    members["json"] = seal(privacy.anonymize(unseal(members["json"])) | corrected)

    facts = {name: row[name] for name in ("clip_id", "dataset", "fps", "num_frames", "height", "width")}
    facts |= {"annotator_licences": list(row["annotator_licences"] or ()), "split": row["split"] or "train"}
    facts["scale_source"] = scale.source_of_row(row)
    members[PUBLISHED_FACTS] = json.dumps(facts | corrected).encode()

    index_names = set(INDEX.names)
    columns = {name: value for name, value in row.items() if name in index_names or name.startswith(SCORE)}
    return row["clip_id"], members, columns


def _has_exclusions(row: IndexRow) -> bool:
    return longest_kept_range(row) is not None or kept_exclusions(row) != NO_EXCLUSIONS


def _has_other_codec(row: IndexRow, codec: Codec) -> bool:
    other_suffix = ".wrz" if codec == "plain" else ".npy"
    return any(part["name"].endswith(other_suffix) for part in row["parts"])


def _read_verified(folder: str, row: IndexRow, parts: set[str] | None = None) -> dict[str, bytes]:
    """Reads the tar members of a clip, and verifies their checksums. Raises InputError if one is damaged."""
    members = shards.read_members(folder, row, parts)
    try:
        verify_members(row["clip_id"], members)
    except InputError as error:
        raise InputError(f"{files.join(folder, row['shard'])}: {error}") from None
    return members


def _complete_members(folder: str, row: IndexRow, conversion: Conversion) -> dict[str, bytes]:
    """Returns all tar members of a re-encoded clip, reading the unchanged ones from the original dataset."""
    facts = unseal(conversion.members["json"])
    unchanged_suffixes = {*facts["crc32"], *facts.get("crc32_added", ())} - conversion.members.keys()
    return _read_verified(folder, row, unchanged_suffixes) | conversion.members


def _score_again(kept: AnnotatedClip, stored: AnnotatedClip) -> AnnotatedClip:
    """Recomputes the scores of a clip whose unreliable frames and pixels were removed for publishing.

    `kept` is the reduced clip, and `stored` the original. Whole-clip scores that cannot be measured again keep their
    original values.
    """
    from ....curate import measure  # imported late: copying a clip needs no torch
    from ....curate.frame_ranges import SEPARATOR

    whole_clip_scores = {name: score for name, score in stored.scores.items() if SEPARATOR not in name}
    kept = kept.with_(scores=whole_clip_scores)
    return kept.with_(scores=measure.scores(kept))

"""Declares the rows of the index and of the selection, as the dictionaries that `pyarrow.Table.to_pylist` returns.

The schemas `index.INDEX` and `selection.CURATED` explain each column. A reader that asks for only some columns gets
rows with only those keys. In the row of a clip that failed or was skipped, most values are None.
"""

from collections.abc import Mapping
from typing import Any, NotRequired, TypedDict, cast

ColumnValues = Mapping[str, Any]
"""Values for some columns of a row, such as a corrected caption or new scores."""


class MemberLocation(TypedDict):
    """The byte range of one of a clip's files, such as `depth.wrz`, in its tar."""

    name: str
    offset: int
    size: int


class _CommonColumns(TypedDict):
    """The basic metadata of a clip, which is enough to read it from its shard.

    Both the Parquet index of a shard and the table of curation results have these columns.
    """

    clip_id: str
    source: str
    dataset: str
    num_frames: int
    height: int
    width: int
    fps: float
    caption: str
    camera_motion: list[str] | None
    object_motion: list[dict[str, Any]] | None
    seconds: list[float] | None
    jumps: list[int] | None
    work_key: str
    shard: str
    parts: list[MemberLocation]


class IndexRow(_CommonColumns):
    """One clip in the Parquet index beside a shard. The row also has a key `score.NAME` for each of its scores."""

    status: str
    reason: str
    source_sha256: str | None
    unused: str | None
    recording: str | None
    first_frame: int
    last_frame: int
    caption_source: str | None
    licence: str
    annotators: list[tuple[str, str]]
    annotator_licences: list[str] | None
    degenerate: str | None
    metric: bool | None
    instances: list[dict[str, Any]] | None
    embedding: list[float] | None
    phash: int | None
    sketch: str | None
    source_pixels: int | None
    split: str | None
    format: int

    # These keys are not stored. `--kept` adds them from the selection, together with its excluded regions.
    keep: NotRequired[bool]
    kept_frames: NotRequired[list[dict[str, int]]]
    pixels: NotRequired[dict[str, Any]]


class SelectionRow(_CommonColumns):
    """One clip in `selection.parquet`: whether `curate` kept it, and which of its frames and labels may be used."""

    keep: bool
    weight: float
    outcome: str
    reasons: list[str]
    split: str

    # Selections of audits, of synthetic rooms and of earlier releases may lack these columns.
    allowed: NotRequired[bool]
    unwanted: NotRequired[bool]
    partial_weight: NotRequired[float]
    kept_frames: NotRequired[list[dict[str, int]]]
    quality: NotRequired[float]
    untested: NotRequired[list[str]]
    trusted: NotRequired[list[str]]
    trusted_frames: NotRequired[dict[str, list[dict[str, int]] | None]]
    across_frames: NotRequired[list[dict[str, int]]]
    doubted_instances: NotRequired[list[int]]
    doubted_depth: NotRequired[bool]
    behind_scene: NotRequired[bool]
    untested_weight: NotRequired[float | None]
    split_key: NotRequired[int]
    shard_version: NotRequired[str]


ClipRow = IndexRow | SelectionRow
"""A row of either table."""


def with_columns[Row: _CommonColumns](row: Row, values: ColumnValues) -> Row:
    """Returns a copy of the row in which these columns are added or replaced."""
    return cast(Row, {**row, **values})

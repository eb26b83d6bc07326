"""Chooses the clips of a publication, and finds the shards that must be written."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import cast

from ....shared import privacy
from ....shared.output import Output
from ....shared.shards import current
from ....shared.shards.row_types import IndexRow
from ...common.clip_filter import ClipFilter
from ..origin import SourceDataset
from ..request import NoClipPasses
from .content import Codec
from .data_card import PublicationSummary
from .layout import RowGroup
from .staged_rows import PlannedClip, encode_rows

_VERSION = 3
"""A part of each shard's fingerprint. Raise it if the same clips give other files, so that all are written again."""
_PLAIN_BYTES_PER_PIXEL = 45
"""The approximate size of all labels of one pixel of one frame, as plain arrays."""


@dataclass(frozen=True, kw_only=True)
class PlannedShard:
    """A shard that `publish` will write, with its clips and size. `clips` is empty if it is already up to date."""

    stem: str
    """The shard's table, split and number, such as `clips-validation-000003`."""
    fingerprint: str
    rows_uri: str = ""
    clips: tuple[PlannedClip, ...] = ()
    estimated_bytes: int = 0
    pixels_to_convert: int = 0


def choose_rows(origin: SourceDataset, which: ClipFilter, published: PublicationSummary) -> Iterator[IndexRow]:
    """Yields the index rows of the clips to publish, without private paths, and counts the others in `published`.

    Raises:
        NoClipPasses: If the filters leave no clip.
    """
    which.check_complete(origin.out)
    has_clips = False
    for stored_row in which.rows(origin.out, published.left_out):
        has_clips = True
        yield cast(IndexRow, privacy.anonymize(origin.with_split(stored_row)))

    if not has_clips:
        raise NoClipPasses.of(origin.out, "published", published.left_out)


def plan_shard(
    target: Output, origin: SourceDataset, codec: Codec, published_names: Collection[str], group: RowGroup
) -> PlannedShard:
    """Prepares the job of writing one shard of a published dataset: lists its clips and estimates its size.

    The clips' metadata is saved in a temporary file for the workers. If an earlier run has already written the same
    shard, the returned job has no clips. `published_names` are the names of the shards that are published now.
    """
    stem, rows = group
    fingerprint = origin.fingerprint_clips(rows, codec, _VERSION)
    if published_names and shard_name(stem, fingerprint) not in published_names:
        # A shard that 0.4.0 or an earlier release has published keeps its name for as long as it is up to date.
        earlier = origin.fingerprint(rows, codec, _VERSION)
        fingerprint = earlier if shard_name(stem, earlier) in published_names else fingerprint
    if is_written(target, stem, fingerprint):
        return PlannedShard(stem=stem, fingerprint=fingerprint)

    lines, clips = encode_rows(rows, codec)
    return PlannedShard(
        stem=stem,
        fingerprint=fingerprint,
        rows_uri=target.stage(lines),
        clips=tuple(clips),
        estimated_bytes=sum(_estimate_bytes(row, codec) for row in rows),
        pixels_to_convert=sum(_count_pixels(row) for row, clip in zip(rows, clips) if clip.needs_conversion),
    )


def shard_name(stem: str, fingerprint: str) -> str:
    """Returns the name of a shard's files. It changes with their content, so that no current tar is rewritten."""
    return f"{stem}.{fingerprint[:8]}"


def is_written(target: Output, stem: str, fingerprint: str) -> bool:
    """Returns whether an earlier command has written this shard, even if it was interrupted afterwards."""
    result = target.results.get(f"shards/{shard_name(stem, fingerprint)}")
    return result is not None and current.version(result) == fingerprint and target.is_whole(result)


def _count_pixels(row: IndexRow) -> int:
    return row["num_frames"] * row["height"] * row["width"]


def _estimate_bytes(row: IndexRow, codec: Codec) -> int:
    if codec == "plain":
        return _PLAIN_BYTES_PER_PIXEL * _count_pixels(row)
    return sum(part["size"] for part in row["parts"])

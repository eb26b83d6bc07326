"""Packs the artifacts of a batch into its tars. The bytes of a tar depend only on the manifest and the artifacts."""

from collections.abc import Iterator, Mapping
from typing import Any

from ...shared import files, shards
from ...shared.errors import InputError
from ...shared.process import heartbeat
from ...shared.shards import lone_tars
from ...shared.shards.members import update_metadata
from ...shared.shards.row_types import ColumnValues
from ..sources import Entry
from . import shard_statistics
from .batch import clip_uri, read_source_hash
from .task_arguments import DraftRow, VideoToPack

Item = tuple[str, Mapping[str, bytes], ColumnValues]
"""A clip's ID, its encoded files by name, and its index row, as `write_shard` takes them."""


def pack(*, name: str, folder: str, shards_uri: str, videos: list[VideoToPack], spent: list[str]) -> dict[str, Any]:
    """Packs labeled clips from their temporary files into one tar shard, unless an earlier attempt has written it.

    Args:
        spent: The IDs of the clips in the previous shard, whose temporary files are deleted now.

    Returns:
        The shard's checksum and statistics. If a clip's temporary file is missing or damaged, that file is deleted,
        no shard is written, and the result is `{"missing": [clip_id]}`.
    """
    files.for_each(files.remove, [clip_uri(folder, clip_id) for clip_id in spent])
    if not files.exists(files.join(shards_uri, f"{name}.parquet")):
        try:
            shards.write_shard(shards_uri, name, (clip for video in videos for clip in _read_video(folder, video)))
        except _DamagedClipError as damaged:
            return {"missing": list(damaged.args)}
    statistics = shard_statistics.read(files.join(shards_uri, f"{name}.tar"))
    return {"missing": [], "sha256": shards.tar_sha256(shards_uri, name), "sums": statistics}


class _DamagedClipError(Exception):
    """Raised with the ID of a clip that has no readable artifact."""


def _read_video(folder: str, video: VideoToPack) -> Iterator[Item]:
    """Yields a video's clips with its current caption, licence and scores, which may have changed since labeling."""
    entry = Entry(**video["entry"])
    sha256 = read_source_hash(folder, entry)
    for row in video["rows"]:
        heartbeat.report_progress()
        yield _update_metadata(_read_labeled_clip(folder, row | {"source_sha256": sha256}), entry.user_metadata)


def _read_labeled_clip(folder: str, row: DraftRow) -> Item:
    """Reads a labeled clip from its temporary file, for packing into a shard. Returns (ID, files, metadata row).

    There are no files if the clip was skipped, failed, or is already stored in another shard.
    """
    clip_id = row["clip_id"]
    if row.pop("is_stored", False) or row["status"] != "annotated":
        return clip_id, {}, row
    try:
        _, members, complete_row = shards.read_artifact(clip_uri(folder, clip_id))
    except InputError:
        files.remove(clip_uri(folder, clip_id))
        raise _DamagedClipError(clip_id) from None
    from_cutting = ("source", "source_sha256", "recording", "phash", "unused")
    return clip_id, members, complete_row | {name: row[name] for name in from_cutting}


def _update_metadata(clip: Item, metadata: DraftRow) -> Item:
    """Writes a video's current metadata, such as its caption and licence, into a clip's index row and JSON file."""
    clip_id, members, row = clip

    # The user's caption replaces one that a model wrote, unless the user's is empty.
    if "caption" in metadata and row.get("caption_source"):
        metadata = metadata | ({"caption_source": ""} if metadata["caption"] else {"caption": row["caption"]})
    if not members:
        return clip_id, members, {**row, **metadata}

    corrected = {name: metadata[name] for name in ("caption", "licence") if metadata.get(name, row[name]) != row[name]}
    row = {**row, **metadata}
    facts = {name: row.get(name) for name in ("source", *lone_tars.PACKED)}  # the video may have been moved since
    return clip_id, {**members, "json": update_metadata(members["json"], **corrected, **facts)}, row

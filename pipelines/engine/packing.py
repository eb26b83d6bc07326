"""Packs the artifacts of a shard into its tars, and unpacks them when some of its clips are tried again.

The tars of a shard depend only on the manifest and the artifacts. The file `SHARD.open` stands beside them while some are missing.
"""

import contextlib
import itertools
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from pipelines.engine.progress import Progress
from pipelines.engine.shard import Row, clip_uri, read_source_hash
from pipelines.sources import Entry
from shared import files, shards
from shared.errors import InputError
from shared.process import heartbeat
from shared.shards.members import restate

Item = tuple[str, Mapping[str, bytes], Row]
"""ID, members and row of a clip, as `write_shard` takes them."""

_OPEN = ".open"


def list_shards(shards_uri: str) -> tuple[dict[str, list[str]], set[str]]:
    """The URIs of the indexes of every shard by its name, and the names of the shards that have all their tars."""
    uris = sorted(files.list_files(shards_uri, (".parquet", _OPEN))) if files.exists(shards_uri) else []
    indexes = [uri for uri in uris if not uri.endswith(_OPEN)]
    # earlier releases marked no shard as open, but wrote its first tar last
    begun = {_shard_of(uri) for uri in indexes if uri.endswith(("-00.parquet", "_0000.parquet"))}
    unfinished = {uri.rpartition("/")[2].removesuffix(_OPEN) for uri in uris if uri.endswith(_OPEN)}
    return {name: list(group) for name, group in itertools.groupby(indexes, _shard_of)}, begun - unfinished


def pack(*, name: str, folder: str, shards_uri: str, videos: list[dict[str, Any]], is_last: bool) -> dict[str, Any]:
    """Writes one tar of a shard from the `rows` of these videos, unless an earlier attempt has written it.

    If an artifact has vanished or is damaged, it is removed, its clip is returned as `missing`, and the tar is not committed.
    """
    marker = open_marker(shards_uri, _shard_of(name))
    if not files.exists(files.join(shards_uri, f"{name}.parquet")):
        if not is_last:
            files.write_whole(marker, b"")
        try:
            shards.write_shard(
                shards_uri, name, (clip for each in videos for clip in _read_video(folder, shards_uri, each))
            )
        except _Damaged as damaged:
            return {"missing": list(damaged.args)}
    rows = [row for video in videos for row in video["rows"]]
    for uri in [marker] if is_last else (clip_uri(folder, row["clip_id"]) for row in rows):
        files.remove(uri)
    return {"missing": [], "outdated": sum(len(row["earlier"]) for row in rows)}


class _Damaged(Exception):
    """Raised with the id of a clip that has no readable artifact."""


def unpack(indexes: list[str], folder: str) -> None:
    """Turns the tars of a shard, given by their indexes, back into artifacts. It may be killed at any point.

    A clip that has kept its earlier labels is not finished, so its artifact gets another name.
    """
    shards_uri = indexes[0].rpartition("/")[0]
    for index in indexes:
        for row in shards.read_index(tar(index)).to_pylist():
            if row["status"] == "annotated":
                uri = clip_uri(folder, row["clip_id"] + (".old" if row["reason"] else ""))
                shards.write_artifact(uri, row["clip_id"], shards.read_members(shards_uri, row), unpacked_row(row))
    _remove_tars(indexes)


def remove_run(shards_uri: str, run: str) -> None:
    """Removes every shard of a run."""
    for name, indexes in list_shards(shards_uri)[0].items():
        if name.startswith(f"{run}-"):
            _remove_tars(indexes)
    for name in files.sizes(shards_uri):
        if name.startswith(f"{run}-"):
            files.remove(files.join(shards_uri, name))


def _remove_tars(indexes: list[str]) -> None:
    """The shard is open from the start, so that what a kill leaves of it is not taken for all of it."""
    files.write_whole(open_marker(indexes[0].rpartition("/")[0], _shard_of(indexes[0])), b"")
    for index in indexes:
        files.remove(index)
        files.remove(tar(index))


def open_marker(shards_uri: str, shard: str) -> str:
    return files.join(shards_uri, shard + _OPEN)


def read_rows(indexes: list[str]) -> list[Row]:
    """Status and reason of every clip of a shard, with what progress counts."""
    columns = ["clip_id", "status", "reason", "source", "unused", "num_frames", "fps"]
    return [row for uri in indexes for table in shards.iter_index(tar(uri), columns) for row in table.to_pylist()]


def count(committed: Iterable[list[str]]) -> Progress:
    """The progress that these shards stand for, each given by its indexes."""
    progress = Progress()
    with ThreadPoolExecutor(16) as readers:
        for rows in readers.map(read_rows, committed):
            progress.add_rows(rows)
            progress.shards_committed += 1
    return progress


def _shard_of(tar_name: str) -> str:
    return tar_name.rpartition("/")[2].rpartition("-")[0]


def _read_video(folder: str, shards_uri: str, video: dict[str, Any]) -> Iterator[Item]:
    """The clips of one video with its current caption, licence and scores, which may have been corrected since annotation."""
    entry = Entry(**video["entry"])
    sha256 = read_source_hash(folder, entry)
    for row in video["rows"]:
        heartbeat.move_on()
        for clip in _read_row(folder, shards_uri, row | {"source_sha256": sha256}):
            yield _restate(clip, entry.stated)


def _read_row(folder: str, shards_uri: str, row: Row) -> Iterator[Item]:
    """The clip of a row. For a failed one, the earlier clips that it was to replace come first, with its reason."""
    clip_id, is_kept = row["clip_id"], False
    for old in row.pop("earlier"):
        with contextlib.suppress(InputError):  # a damaged clip is not worth keeping
            members, old_row = read_clip(shards_uri, old)
            is_kept |= old["clip_id"] == clip_id
            yield old["clip_id"], members, old_row | {"reason": row["reason"], "source": row["source"]}
    if row["status"] != "annotated":
        yield from () if is_kept else [(clip_id, {}, row)]
        return
    try:
        _, members, complete_row = shards.read_artifact(clip_uri(folder, clip_id))
    except InputError:
        files.remove(clip_uri(folder, clip_id))
        raise _Damaged(clip_id) from None
    members["json"] = restate(members["json"], source=row["source"])  # the video may have been moved since
    yield clip_id, members, complete_row | {name: row[name] for name in ("source", "source_sha256", "phash", "unused")}


def read_clip(shards_uri: str, old: Row) -> tuple[Mapping[str, bytes], Row]:
    """The members and the complete row of a clip in an artifact or a tar, given where it is."""
    if "artifact" in old:
        return shards.read_artifact(old["artifact"])[1:]
    rows = shards.read_index(files.join(shards_uri, old["shard"])).to_pylist()
    row = next(row for row in rows if row["clip_id"] == old["clip_id"])
    return shards.read_members(shards_uri, row), unpacked_row(row)


def _restate(clip: Item, new: Row) -> Item:
    clip_id, members, row = clip
    if new and row.get("caption_source"):  # a caption of the user wins over a model's; an empty one does not
        new = new | ({"caption_source": ""} if new["caption"] else {"caption": row["caption"]})
    if members and any(row[name] != new.get(name, row[name]) for name in ("caption", "licence")):
        members = {**members, "json": restate(members["json"], caption=new["caption"], licence=new["licence"])}
    return clip_id, members, row | new


def tar(index: str) -> str:
    """The URI of the tar beside an index."""
    return index.removesuffix("parquet") + "tar"


def unpacked_row(row: Row) -> Row:
    """An index row without the columns that `write_shard` adds."""
    added = ("shard", "parts", "format")
    kept = {name: value for name, value in row.items() if name not in added and value is not None}
    return {**kept, "annotators": dict(row["annotators"] or ())}

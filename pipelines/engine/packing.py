"""Packs the artifacts of a shard into its committed files, and unpacks them when some of its clips are tried again.

The files of a shard depend only on the manifest and the artifacts. The last file is written first, so that a shard is committed if
and only if the index of its file `00` exists.
"""

import itertools
from collections.abc import Iterator, Mapping
from typing import Any

from annotate.ingest import cut_list
from annotate.ingest.given import tag_of
from pipelines.engine.shard import clip_uri, cut_uri, read_source_hash, video_key
from pipelines.sources import Entry
from shared import files, shards
from shared.errors import InputError
from shared.process import heartbeat
from shared.shards.index import SCORE
from shared.shards.members import restate


def committed_shards(shards_uri: str) -> dict[str, list[str]]:
    """The uris of the indexes of every committed shard, by its name."""
    if not files.exists(shards_uri):
        return {}
    indexes = sorted(uri for uri in files.list_files(shards_uri, (".parquet",)))
    groups = itertools.groupby(indexes, key=lambda uri: uri.rpartition("/")[2].rpartition("-")[0])
    by_shard = {shard: list(uris) for shard, uris in groups}
    return {shard: uris for shard, uris in by_shard.items() if uris[0].endswith("-00.parquet")}


def pack(
    *,
    name: str,
    folder: str,
    shards_uri: str,
    videos: list[dict[str, Any]],
    failed: dict[str, str],
    clips_per_shard: int,
) -> dict[str, Any]:
    """Writes a shard whose clips are all annotated, screened out or in `failed` (key -> reason).

    If an artifact has vanished or is damaged, it is removed, its clip is returned as `missing`, and the shard is not committed.
    """
    entries = [Entry(**video) for video in videos]
    rows = [row for entry in entries for row in _rows(folder, entry, failed)]
    stated = {(entry.uri, entry.tag): entry.stated for entry in entries}
    groups = list(_group_rows(rows, clips_per_shard))
    further = (files.join(shards_uri, f"{name}-{number:02d}.parquet") for number in itertools.count(len(groups)))
    for uri in itertools.takewhile(files.exists, further):
        files.remove(uri)  # left by an interrupted call, when the shard had more clips
    try:
        for number in reversed(range(len(groups))):
            clips = _restate_clips(_read_clips(folder, groups[number]), stated)
            shards.write_shard(shards_uri, f"{name}-{number:02d}", clips)
    except _Damaged as damaged:
        return {"missing": list(damaged.args)}
    return {"missing": []}


class _Damaged(Exception):
    """Raised with the id of a clip that has no readable artifact."""


def unpack(indexes: list[str], folder: str, again: set[str]) -> None:
    """Turns a committed shard, given by its indexes, back into artifacts; the clips in `again` get none, so they are made again.

    It may be killed at any point: the shard stays committed until its first index is removed, and by then all artifacts are
    written.
    """
    shards_uri = indexes[0].rpartition("/")[0]
    for index in indexes:
        for row in shards.read_index(tar(index)).to_pylist():
            if row["status"] == "annotated" and row["clip_id"] not in again:
                members = shards.read_members(shards_uri, row)
                uri = clip_uri(folder, row["clip_id"])
                shards.write_artifact(uri, row["clip_id"], members, _artifact_row(row))
    for uri in (*indexes, *map(tar, indexes)):
        files.remove(uri)


def remove_run(shards_uri: str, run: str) -> None:
    """Removes every shard of a run, indexes first."""
    uris = [uri for uri in files.list_files(shards_uri) if uri.rpartition("/")[2].startswith(f"{run}-")]
    for uri in sorted(uris, key=lambda uri: not uri.endswith(".parquet")):
        files.remove(uri)


def read_rows(indexes: list[str]) -> list[dict[str, Any]]:
    """Status and reason of every clip of a committed shard, with what progress counts."""
    columns = ["clip_id", "status", "reason", "source", "unused", "num_frames", "fps"]
    return [row for uri in indexes for row in shards.read_index(tar(uri)).select(columns).to_pylist()]


def _rows(folder: str, entry: Entry, failed: dict[str, str]) -> Iterator[dict[str, Any]]:
    """Index rows of the clips of one video, with status and reason. Rows of annotated clips are completed by their artifacts."""
    key = video_key(entry)
    uri, sha256 = cut_uri(folder, key), read_source_hash(folder, entry)
    # a long video may have given clips before it failed
    clips = cut_list.read(uri) if key not in failed else cut_list.read_begun(uri)
    for clip in clips:
        reason = clip.reason or failed.get(clip.clip_id, "")
        status = "screened" if clip.reason else "failed" if reason else "annotated"
        yield {"unused": failed.get(key), **clip.row, "source_sha256": sha256, "status": status, "reason": reason}
    if key in failed:
        yield {
            "clip_id": key,
            "source": files.printable(entry.uri),
            "source_sha256": sha256,
            "dataset": entry.dataset,
            "caption": entry.caption,
            "licence": entry.licence,
            **{SCORE + name: score for name, score in entry.scores.items()},
            "status": "failed",
            "reason": failed[key],
        }


def _group_rows(rows: list[dict[str, Any]], clips_per_shard: int) -> Iterator[list[dict[str, Any]]]:
    """Splits rows into groups with at most `clips_per_shard` annotated clips each."""
    group: list[dict[str, Any]] = []
    annotated = 0
    for row in rows:
        if row["status"] == "annotated" and annotated == clips_per_shard:
            yield group
            group, annotated = [], 0
        group.append(row)
        annotated += row["status"] == "annotated"
    yield group


def _read_clips(folder: str, rows: list[dict[str, Any]]) -> Iterator[tuple[str, Mapping[str, bytes], dict[str, Any]]]:
    """Id, members and complete row of each clip, as `write_shard` takes them."""
    for row in rows:
        heartbeat.move_on()
        if row["status"] != "annotated":
            yield row["clip_id"], {}, row
            continue
        uri = clip_uri(folder, row["clip_id"])
        try:
            clip_id, members, complete_row = shards.read_artifact(uri)
        except InputError:
            files.remove(uri)
            raise _Damaged(row["clip_id"]) from None
        members["json"] = restate(members["json"], source=row["source"])  # the video may have been moved since
        of_video = {name: row[name] for name in ("source", "source_sha256", "phash", "unused")}
        yield clip_id, members, complete_row | of_video


def _restate_clips(
    clips: Iterator[tuple[str, Mapping[str, bytes], dict[str, Any]]], stated: Mapping[tuple[str, str], dict[str, Any]]
) -> Iterator[tuple[str, Mapping[str, bytes], dict[str, Any]]]:
    """The clips with the source's current captions, licences and scores, which may have been corrected since annotation."""
    for clip_id, members, row in clips:
        new = stated.get((row["source"], tag_of(clip_id)), {})
        if new and row.get("caption_source"):  # a caption of the user wins over a model's; an empty one does not
            new = new | ({"caption_source": ""} if new["caption"] else {"caption": row["caption"]})
        if members and any(row[name] != new.get(name, row[name]) for name in ("caption", "licence")):
            members = {**members, "json": restate(members["json"], caption=new["caption"], licence=new["licence"])}
        yield clip_id, members, {**row, **new}


def tar(index: str) -> str:
    """The URI of the tar beside an index."""
    return index.removesuffix("parquet") + "tar"


def _artifact_row(row: dict[str, Any]) -> dict[str, Any]:
    """An index row without the columns that `write_shard` adds."""
    added = ("shard", "parts", "format")
    kept = {name: value for name, value in row.items() if name not in added and value is not None}
    return {**kept, "annotators": dict(row["annotators"] or ())}

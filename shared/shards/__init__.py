"""Shards: plain WebDataset tars, each with a Parquet index beside it. Only this module knows the tar format.

`x.tar` holds the members of one clip after the other, `{clip_id}.json` first. `x.parquet` has the sha256 of the tar and one row for
each clip (`shared.shards.index`), also for clips that were screened out or failed. `shared.shards.current` says which
shards of a folder are read. The same clips give the same bytes.
"""

import hashlib
import io
import os
import tarfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, BinaryIO

import numpy as np
import pyarrow as pa

from .. import files, output
from ..clip import AnnotatedClip
from ..config.store import Store as Store
from ..errors import InputError
from ..labels.instances import dynamic_instances
from ..labels.motion_words import camera_motion, object_motion
from ..old_names import former_names, with_both_names
from ..output import Output, Result, kinds
from . import current
from .index import FORMAT, INDEX, SCORE, VERSION, check_paths, without_secrets
from .members import checksums, decode, is_part, ordered, seal, unseal
from .members import encode as encode  # for callers of this module

if TYPE_CHECKING:
    from pyarrow.parquet import ParquetFile

Members = Mapping[str, bytes]
Row = Mapping[str, Any]

LOCAL_GAP_BYTES = 0
REMOTE_GAP_BYTES = 4 << 20
"""The largest gap between members that are read in one request. In a bucket, reading the gap costs less than another request; on a
disk it does not pay, because the bytes would have to be copied."""

MANY_ROWS = 5_000
"""The number of rows from which an index is read by several threads. For fewer, starting them takes longer than reading."""

_FORMAT = b"worldreel.format"
_SHA256 = b"worldreel.tar_sha256"
_BYTES = b"worldreel.tar_bytes"
_ROW = "row.json"
_STATED = ("source", "caption", "caption_source", "licence")


def index_row(
    clip: AnnotatedClip, *, dataset: str = "video", work_key: str = "", annotator_licences: Collection[str] = ()
) -> dict[str, Any]:
    """The index row of an annotated clip, with its scores. `write_shard` adds the shard and the parts."""
    num_frames, height, width = clip.shape
    slots = ("depth", "points", "cameras", "flow", "key_flow", "motion", "tracks")
    filled = {slot: part for slot in slots if (part := getattr(clip, slot)) is not None}
    return {
        "clip_id": clip.id,
        "status": "annotated",
        "reason": "",
        "source": clip.source,
        "dataset": dataset,
        "first_frame": int(clip.frames[0]),
        "last_frame": int(clip.frames[-1]),
        "num_frames": num_frames,
        "height": height,
        "width": width,
        "fps": float(clip.fps),
        "caption": clip.caption,
        "caption_source": clip.caption_source,
        "licence": clip.licence,
        "annotators": {slot: part.source for slot, part in filled.items()},
        "annotator_licences": sorted(set(annotator_licences)),
        "degenerate": clip.cameras.degenerate if clip.cameras else None,
        "metric": part.metric if (part := clip.depth or clip.cameras) else None,
        **motion_columns(clip),
        "embedding": clip.embedding.tolist() if clip.embedding is not None and len(clip.embedding) else None,
        "work_key": work_key,
        **{SCORE + name: float(score) for name, score in clip.scores.items()},
    }


def motion_columns(clip: AnnotatedClip) -> dict[str, Any]:
    """The columns of the index that describe how the camera and the instances move."""
    has_instances = clip.motion is not None and clip.motion.instances is not None
    instances = dynamic_instances(clip)
    return {
        "camera_motion": camera_motion(clip),
        "object_motion": list(object_motion(clip, instances)) if has_instances else None,
        "instances": [instance.row() for instance in instances] if has_instances else None,
    }


def write_shard(
    folder: files.Uri,
    name: str,
    items: Iterable[tuple[str, Members, Row]],
    *,
    names: Mapping[str, str] = MappingProxyType({}),
) -> None:
    """Writes `name`.tar, then `name`.parquet, which commits it.

    Items are (clip id, members, index row); a clip that was screened out or failed has no members. `names` gives members another
    suffix in the tar, but not in the index. Raises InputError for a repeated clip and for an unknown column.
    """
    tar_uri, index_uri = _uris(folder, name)
    files.remove(index_uri)  # otherwise the old index would commit the new tar
    rows: list[Row] = []
    facts: dict[bytes, str] = {}

    def fill(file: BinaryIO) -> None:
        hashing = _HashingFile(file)
        with _open_tar(hashing) as tar:
            rows.extend(_add_clips(tar, name, items, names))
        facts.update({_FORMAT: str(FORMAT), _SHA256: hashing.digest.hexdigest(), _BYTES: str(hashing.tell())})

    files.write_whole(tar_uri, fill)
    files.write_whole(index_uri, _to_parquet(_make_table(name, rows), facts))


def add_shard(target: Output, name: str, items: Iterable[tuple[str, Members, Row]], fingerprint: str) -> Result:
    """Writes a shard into an output folder, and returns the result that commits it.

    A current tar is never rewritten, so the name must change with the content: put the start of the fingerprint into it.
    """
    target.reserve(current.files_of(name))
    write_shard(target.uri("shards"), name, items)
    return current.result_of(name, fingerprint)


def amend(uri: files.Uri) -> AbstractContextManager[Output]:
    """Opens a folder of clips for `update_index`. Raises InputError if it holds something else, or no shard."""
    root = current.locate(folder := folder_of(uri))[0]
    output.check(root, kinds.CURATION)
    if not current.list_current(folder):
        raise InputError(f"{root}: has no shards, expected a folder with clips")
    return output.write(root, output.kind_of(root) or kinds.CLIPS)


def update_index(target: Output, name: str, changes: Mapping[str, Mapping[str, Any]]) -> None:
    """Commits new values in the index of a shard; see `edit_index`. The tar is not changed."""
    folder = folder_of(target.folder)
    key = f"shards/{name.partition('.')[0]}"
    names = current.files_of(name, current.locate(folder)[1])
    if target.results.get(key, Result()).files != names:
        key = next((key for key, result in target.results.items() if current.name_of(result) == name), f"shards/{name}")
        target.commit({key: target.results.get(key, Result(files=names))})
    target.commit({key: current.corrected(target.results[key], changes)}, {names[0]: edit_index(folder, name, changes)})


def edit_index(
    folder: files.Uri, name: str, changes: Mapping[str, Mapping[str, Any]], dropped: Collection[str] = ()
) -> bytes:
    """The index of a shard without the rows `dropped`, and with other values (clip ID -> column -> value) or further scores.

    A `caption` without a `caption_source` is the user's: it wins over that of a model, unless it is empty.
    """
    index_uri = _uris(folder, name)[1]
    table = _read_table(index_uri)
    facts = _read_facts(index_uri)
    table = table.filter(pa.array([clip_id not in dropped for clip_id in table["clip_id"].to_pylist()], pa.bool_()))
    ids = table["clip_id"].to_pylist()
    by_model = {clip_id for clip_id, model in zip(ids, table["caption_source"].to_pylist()) if model}
    changes = {clip: _over_model_caption(new) if clip in by_model else new for clip, new in changes.items()}
    for column in sorted({column for of_clip in changes.values() for column in of_clip}):
        before = table[column].to_pylist() if column in table.column_names else [None] * len(ids)
        values = [changes.get(clip_id, {}).get(column, old) for clip_id, old in zip(ids, before)]
        table = table.drop_columns([column]) if column in table.column_names else table
        kind = pa.float32() if column.startswith(SCORE) else INDEX.field(column).type
        table = table.append_column(column, pa.array(values, kind))
    table = with_both_names(table, INDEX)
    table = table.select([*INDEX.names, *sorted(set(table.column_names) - set(INDEX.names))])
    return _to_parquet(table, {key: facts[key].decode() for key in (_FORMAT, _SHA256, _BYTES)})


def _over_model_caption(changes: Row) -> Row:
    if changes.get("caption"):
        return {"caption_source": "", **changes}
    return {column: value for column, value in changes.items() if column != "caption"}


def verify(folder: files.Uri, name: str) -> None:
    """Reads all of a shard's tar. Raises InputError if it is not the one that its index was written for."""
    with files.open_input(tar_uri := _uris(folder, name)[0]) as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    if digest != tar_sha256(folder, name):
        raise InputError(f"{tar_uri}: its sha256 is not the one in its index")


def tar_sha256(folder: files.Uri, name: str) -> str:
    """The hash that a shard's index states of its tar."""
    return _read_facts(_uris(folder, name)[1])[_SHA256].decode()


def read_index(shards_uri: files.Uri) -> pa.Table:
    """The rows of all shards, sorted by the names of the shards. Scores that a shard does not have are null."""
    tables = list(iter_index(shards_uri))
    return pa.concat_tables(tables, promote_options="default") if tables else INDEX.empty_table()


def iter_index(shards_uri: files.Uri, columns: Collection[str] | None = None) -> Iterator[pa.Table]:
    """Yields the index of one shard after the other, so that the whole index need not fit into memory.

    `columns`: read only these, which is much faster; scores that a shard does not have are left out. None: all.

    `shards_uri` is a folder of shards, an annotated folder, or one tar. Raises InputError for an index of a newer format, and for a
    single tar without an index. In a folder, tars without an index are skipped.
    """
    folder, name = _split_uri(shards_uri)
    if name is None:
        for shard in current.list_current(folder).values():
            table = _read_table(shard.index, columns)
            yield (
                table.append_column(VERSION, pa.repeat(shard.version, len(table)))
                if VERSION in (columns or ())
                else table
            )
    elif files.exists(index_uri := _uris(folder, name)[1]):
        yield _read_table(index_uri, columns)
    else:
        raise InputError(f"{os.fspath(shards_uri)}: not committed: it has no index {name}.parquet")


def read_clips(shards_uri: files.Uri, parts: Collection[str] | None = None) -> Iterator[AnnotatedClip]:
    """Every annotated clip of a folder of shards, of an annotated folder or of one tar; see `iter_index` and `read_clip`."""
    folder = folder_of(shards_uri)
    for table in iter_index(shards_uri):
        for row in table.select(["clip_id", "status", "shard", "parts", "embedding", *_STATED]).to_pylist():
            if row["status"] == "annotated":
                yield read_clip(folder, row, parts)


def read_clip(root_uri: files.Uri, row: Row, parts: Collection[str] | None = None) -> AnnotatedClip:
    """Reads the clip of an index row (root: the folder of shards) or of a selection row (root: the annotated folder).

    `parts` names slots (`rgb`, `motion`) or single members (`flow.forward`, `motion.dynamic`); None: all. Other members are not
    read; `decode` says what the clip holds in their place. Source, caption, licence and embedding are those of the row, where
    they may have been added or corrected. Raises InputError that names shard, clip and member.
    """
    stated = {name: row[name] for name in _STATED if row.get(name) is not None}
    if row.get("embedding"):
        stated["embedding"] = np.array(row["embedding"], np.float32)
    try:
        return decode(row["clip_id"], read_members(root_uri, row, parts)).with_(**stated)
    except InputError as error:
        shard = files.join(root_uri, row["shard"])
        raise error if str(error).startswith(shard) else InputError(f"{shard}: {error}") from None


def read_members(root_uri: files.Uri, row: Row, parts: Collection[str] | None = None) -> dict[str, bytes]:
    """The bytes of the members that `parts` names, and of `json`, by suffix. Neighbors are read at once."""
    uri = files.join(root_uri, row["shard"])
    wanted = sorted((p for p in row["parts"] or () if is_part(p["name"], parts)), key=lambda part: part["offset"])
    if not wanted:
        raise InputError(f"{uri}: clip {row['clip_id']}: has no members, its status is {row.get('status')}")
    members: dict[str, bytes] = {}
    for group in _group_neighbors(wanted, REMOTE_GAP_BYTES if files.is_remote(uri) else LOCAL_GAP_BYTES):
        first = group[0]["offset"]
        data = files.read_up_to(uri, first, group[-1]["offset"] + group[-1]["size"] - first)
        for part in group:
            begin = part["offset"] - first
            member = data[begin : begin + part["size"]]  # for a single member this is `data` itself, not a copy
            if len(member) < part["size"]:
                raise InputError(
                    f"{uri}: clip {row['clip_id']}: {part['name']} is torn: {len(member)} of {part['size']} bytes"
                )
            members[part["name"]] = member
    return members


def index_plain_tar(tar_uri: files.Uri) -> list[dict[str, Any]]:
    """Index rows of any WebDataset tar, from its headers: with id, status, shard and parts only.

    Raises InputError if it is no tar, or torn.
    """
    uri = os.fspath(tar_uri)
    rows: list[dict[str, Any]] = []
    with files.open_input(uri) as file:
        for info in _iter_tar(uri, file):
            folder, _, base = info.name.rpartition("/")
            key, _, suffix = base.partition(".")
            clip_id = f"{folder}/{key}" if folder else key
            if not rows or rows[-1]["clip_id"] != clip_id:
                shard = uri.rpartition("/")[2]
                rows.append({"clip_id": clip_id, "status": "annotated", "reason": "", "shard": shard, "parts": []})
            rows[-1]["parts"].append({"name": suffix, "offset": info.offset_data, "size": info.size})
    return rows


def write_artifact(uri: files.Uri, clip_id: str, members: Members, row: Row) -> None:
    """Writes a finished clip as one file: a tar of `row.json` and the members."""
    row_json = seal({"clip_id": clip_id, "row": dict(row), "crc32": checksums(members)})
    file = io.BytesIO()
    with _open_tar(file) as tar:
        _add(tar, _ROW, row_json)
        for suffix in ordered(members):
            _add(tar, f"{clip_id}.{suffix}", members[suffix])
    files.write_whole(uri, file.getvalue())


def read_artifact(uri: files.Uri) -> tuple[str, dict[str, bytes], dict[str, Any]]:
    """Clip id, members and row. Raises InputError if a byte of them has changed."""
    data = files.read_bytes(uri)
    contents = {
        info.name: data[info.offset_data :][: info.size] for info in _iter_tar(os.fspath(uri), io.BytesIO(data))
    }
    try:
        facts = unseal(contents.pop(_ROW, b""))
    except InputError as error:
        raise InputError(f"{os.fspath(uri)}: {error}") from None
    clip_id = facts["clip_id"]
    members = {name.removeprefix(f"{clip_id}."): member for name, member in contents.items()}
    found = checksums(members)
    if bad := [suffix for suffix, expected in facts["crc32"].items() if found.get(suffix) != expected]:
        raise InputError(f"{os.fspath(uri)}: clip {clip_id}: {', '.join(bad)} torn or corrupt")
    return clip_id, members, facts["row"]


def read_artifact_row(uri: str) -> dict[str, Any]:
    """The row alone, without reading the labels. Raises InputError if it is damaged."""
    with files.open_input(uri) as file:
        first = next(_iter_tar(uri, file), tarfile.TarInfo())
        file.seek(first.offset_data)
        return unseal(file.read(first.size))["row"]


class _HashingFile:
    """Computes the sha256 of everything that is written to a file."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._position = 0
        self.digest = hashlib.sha256()

    def write(self, data: bytes) -> int:
        self.digest.update(data)
        self._position += len(data)
        return self._file.write(data)

    def tell(self) -> int:
        return self._position


def _open_tar(file: Any) -> tarfile.TarFile:
    return tarfile.open(fileobj=file, mode="w", format=tarfile.USTAR_FORMAT)


def _add_clips(
    tar: tarfile.TarFile, shard: str, items: Iterable[tuple[str, Members, Row]], names: Mapping[str, str]
) -> Iterator[Row]:
    """Adds the items to the tar and yields their complete rows."""
    clip_ids: set[str] = set()
    for clip_id, members, row in items:
        if clip_id in clip_ids or "." in clip_id:
            raise InputError(f"{shard}: clip id {clip_id!r} is there twice or holds a dot")
        clip_ids.add(clip_id)
        parts = []
        for suffix in ordered(members):
            offset = _add(tar, f"{clip_id}.{names.get(suffix, suffix)}", members[suffix])
            parts.append({"name": suffix, "offset": offset, "size": len(members[suffix])})
        yield {**row, "clip_id": clip_id, "format": FORMAT, "shard": f"{shard}.tar", "parts": parts}


def _add(tar: tarfile.TarFile, name: str, data: bytes) -> int:
    """Adds a member without date and owner, and returns the offset of its first byte."""
    info = tarfile.TarInfo(name)  # by default mtime, uid and gid are 0 and the mode is 0644; a test checks it
    info.size = len(data)
    offset = tar.offset + tarfile.BLOCKSIZE
    tar.addfile(info, io.BytesIO(data))
    return offset


def _iter_tar(uri: str, file: Any) -> Iterator[tarfile.TarInfo]:
    """Every regular file of a tar. Raises InputError where tarfile ends silently: at a damaged header and at a torn last member."""
    length = file.seek(0, os.SEEK_END)
    file.seek(0)
    try:
        with tarfile.open(fileobj=file, mode="r:") as tar:
            for info in tar:
                if info.offset_data + info.size > length:
                    raise InputError(f"{uri}: {info.name} is torn: the tar ends within it")
                if info.isfile():
                    yield info
            file.seek(tar.offset)
            if any(file.read(tarfile.BLOCKSIZE)):
                raise InputError(f"{uri}: corrupt: no tar header at byte {tar.offset}")
    except tarfile.TarError as error:
        raise InputError(f"{uri}: no whole tar: {error}") from None


def _group_neighbors(parts: list[Row], gap: int) -> list[list[Row]]:
    """Splits sorted parts where more than `gap` bytes lie between two."""
    groups: list[list[Row]] = []
    for part in parts:
        if groups and part["offset"] - (groups[-1][-1]["offset"] + groups[-1][-1]["size"]) <= gap:
            groups[-1].append(part)
        else:
            groups.append([part])
    return groups


def _uris(folder: files.Uri, name: str) -> tuple[str, str]:
    return files.join(folder, f"{name}.tar"), files.join(folder, f"{name}.parquet")


def folder_of(shards_uri: files.Uri) -> str:
    """The folder of shards, given that folder itself, an annotated folder, or one tar. `read_clip` needs it for index rows."""
    return _split_uri(shards_uri)[0]


def _split_uri(shards_uri: files.Uri) -> tuple[str, str | None]:
    """The folder of shards, and the name of the shard if the uri is that of a tar."""
    uri = os.fspath(shards_uri).rstrip("/")
    uri = files.split(uri)[1] if uri.startswith("file://") else uri
    if uri.endswith(".tar"):
        folder, _, base = uri.rpartition("/")
        return folder or ".", base.removesuffix(".tar")
    inner = files.join(uri, "shards")
    if files.exists(inner) or output.kind_of(uri) not in (None, kinds.CLIPS):
        return inner, None
    if not files.exists(uri) and output.kind_of(current.locate(uri)[0]) is None:
        raise files.NotFound(f"{uri}: no such folder of shards")
    return uri, None


def _make_table(shard: str, rows: list[Row]) -> pa.Table:
    names = {name for row in rows for name, value in row.items() if value is not None}
    scores = sorted(name for name in names if name.startswith(SCORE))
    if unknown := names - set(INDEX.names) - set(scores):
        raise InputError(f"{shard}: unknown index columns {', '.join(sorted(unknown))}")
    schema = pa.schema([*INDEX, *(pa.field(name, pa.float32()) for name in scores)])
    columns = {}
    for field in schema:
        try:
            columns[field.name] = pa.array([row.get(field.name) for row in rows], field.type)
        except (pa.ArrowInvalid, pa.ArrowTypeError, OverflowError) as error:
            raise InputError(f"{shard}: index column {field.name}: {error}") from None
    return with_both_names(pa.table(columns, schema=schema), INDEX)


def _to_parquet(table: pa.Table, facts: Mapping[bytes, str]) -> bytes:
    from pyarrow import parquet  # imported late: it takes 0.2 s, which encoding does not need

    sink = io.BytesIO()
    table = table.replace_schema_metadata(facts)
    parquet.write_table(table, sink, compression="zstd", write_page_checksum=True)
    return sink.getvalue()


def _read_table(uri: str, columns: Collection[str] | None = None) -> pa.Table:
    file, facts = _open_index(uri)
    try:
        names = None if columns is None else [*dict.fromkeys([*columns, *former_names(columns), "source"])]
        table = file.read(names, use_threads=file.metadata.num_rows > MANY_ROWS).replace_schema_metadata()
    except (pa.ArrowException, OSError) as error:
        raise _torn(uri, error) from None
    there = set(table.column_names)
    for place, name in enumerate(name for name in INDEX.names if columns is None or name in columns):
        if name not in there:  # the index is older than this column
            table = table.add_column(place, INDEX.field(name), pa.nulls(len(table), INDEX.field(name).type))
    table = without_secrets(with_both_names(table, INDEX))
    if columns is not None:
        table = table.select([name for name in table.column_names if name in columns])
    return check_paths(table, uri, int(facts[_BYTES]))


def _read_facts(uri: str) -> dict[bytes, bytes]:
    """Format of an index, and sha256 and size of its tar."""
    return _open_index(uri)[1]


def _open_index(uri: str) -> "tuple[ParquetFile, dict[bytes, bytes]]":
    """The index and its facts. Raises InputError for a newer format, and if the file is no index."""
    from pyarrow.parquet import ParquetFile

    try:
        file = ParquetFile(pa.BufferReader(files.read_bytes(uri)), page_checksum_verification=True)
    except (pa.ArrowException, OSError) as error:
        raise _torn(uri, error) from None
    facts = file.metadata.metadata or {}
    if not {_FORMAT, _SHA256, _BYTES} <= set(facts):
        raise InputError(f"{uri}: no index of a shard")
    if int(facts[_FORMAT]) > FORMAT:
        raise InputError(
            f"{uri}: written in format {int(facts[_FORMAT])}, this worldreel reads up to {FORMAT}: update it"
        )
    return file, facts


def _torn(uri: str, error: Exception) -> InputError:
    return InputError(f"{uri}: a torn or corrupt index: {' '.join(str(error).split())}")

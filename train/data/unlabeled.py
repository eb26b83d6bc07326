"""Reads plain WebDataset tars of unlabeled videos and optional captions, which train only the RGB diffusion loss."""

import io
import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import av
import numpy as np
import pyarrow as pa

from ...shared import files, shards, tables
from ...shared.clip import AnnotatedClip
from ...shared.errors import InputError
from ...shared.shards import codecs
from ...shared.shards.selection import SELECTION
from ...shared.video.decoding import ANY_METADATA

WORK_KEY = "unlabeled"
"""Marks the rows of such tars in a selection."""
_READERS = 16
"""The number of tars that are indexed at once, to hide the latency of a bucket."""
_TARS = b"worldreel.captioned_tars"
"""The key in the table's metadata that holds uri, size and number of rows of each tar."""
VIDEOS = ("mp4", "mov", "mkv", "webm")
CAPTIONS = ("txt", "caption", "json")


def selection(folder: str, before: pa.Table | None = None) -> pa.Table:
    """Indexes the videos in a folder of plain WebDataset tars, and returns a clip table that training can sample from.

    It reads the tars' headers and opens each video once. `before` is the result of an earlier call, whose rows are
    reused for tars that still have the same size. Raises InputError if there is no video.
    """
    previous_rows = {} if before is None else _split_by_tar(before)
    uris = list(files.list_files(folder, (".tar",)))
    sizes = {
        files.join(parent, name): size
        for parent in {uri.rpartition("/")[0] for uri in uris}
        for name, size in files.sizes(parent).items()
    }

    def index_tar(uri: str) -> pa.Table:
        return previous_rows[uri, sizes[uri]] if (uri, sizes[uri]) in previous_rows else _read_tar(folder, uri)

    with ThreadPoolExecutor(_READERS) as readers:
        tables = list(readers.map(index_tar, uris))
    if not any(map(len, tables)):
        raise InputError(f"{folder}: no tar there holds a video ({', '.join(VIDEOS)})")

    tars = [(uri, sizes[uri], len(table)) for uri, table in zip(uris, tables)]
    return pa.concat_tables(tables).replace_schema_metadata({_TARS: json.dumps(tars)})


def _split_by_tar(table: pa.Table) -> dict[tuple[str, int], pa.Table]:
    """Splits a clip table into the rows of each tar file, keyed by the tar's URI and its size in bytes."""
    rows = {}
    first_row = 0
    for uri, size, count in json.loads((table.schema.metadata or {}).get(_TARS, "[]")):
        rows[uri, size] = table.slice(first_row, count)
        first_row += count
    return rows


def _read_tar(folder: str, uri: str) -> pa.Table:
    rows = (_build_selection_row(folder, uri, row) for row in shards.index_plain_tar(uri))
    return pa.Table.from_pylist([row for row in rows if row is not None], schema=SELECTION)


def decode(clip_id: str, members: dict[str, bytes], *, pixels: bool = True) -> AnnotatedClip:
    """Decodes a WebDataset sample that has only a video, and perhaps a caption, into a clip without labels.

    `pixels=False` skips decoding the frames, and leaves them black. Raises InputError if the video does not decode.
    """
    data = next((members[suffix] for suffix in VIDEOS if suffix in members), None)
    if data is None:
        raise InputError(f"clip {clip_id}: has no video among its files in the tar")

    video_info = _probe(io.BytesIO(data))
    black = np.broadcast_to(np.uint8(0), (video_info["num_frames"], video_info["height"], video_info["width"], 3))
    rgb = codecs.decode_rgb(data) if pixels else black
    return AnnotatedClip(
        id=clip_id,
        rgb=rgb,
        fps=video_info["fps"],
        source=clip_id,
        frames=np.arange(len(rgb)),
        caption=_parse_caption(clip_id, members),
    )


def _parse_caption(clip_id: str, members: dict[str, bytes]) -> str:
    """Returns a WebDataset sample's caption from its text file, or else from its JSON file, or "" if it has none."""
    suffix = next((suffix for suffix in CAPTIONS if suffix in members), None)
    if suffix is None:
        return ""
    text = tables.decode(members[suffix], f"clip {clip_id}: {suffix}")
    if suffix == "json":
        metadata = tables.parse_json(text, f"clip {clip_id}: {suffix}")
        if not isinstance(metadata, dict):
            return ""
        text = next((metadata[name] for name in tables.CAPTIONS if metadata.get(name)), "")
    return str(text).strip()


def _read_caption(uri: str, clip_id: str, parts: list[dict[str, Any]]) -> str | None:
    """Reads a video's caption from the tar `uri`. `parts` lists the sample's files with their byte ranges.

    Returns "" if there is no caption, and None for a damaged one, which training reports when it samples the video.
    """
    texts = (part for part in parts if part["name"] in CAPTIONS)
    members = {
        part["name"]: files.read_up_to(uri, part["offset"], part["size"]) if part["size"] else b"" for part in texts
    }
    try:
        return _parse_caption(clip_id, members).encode(errors="replace").decode()  # JSON may hold lone surrogates
    except InputError:
        return None


def _build_selection_row(folder: str, uri: str, row: dict[str, Any]) -> dict[str, Any] | None:
    """Builds the metadata that the trainer needs to sample an unlabeled video from a WebDataset tar.

    `row` lists one sample's files with their byte ranges in the tar `uri`. Returns None if none of them is a video.
    """
    parts = [part for part in row["parts"] if part["name"] in (*VIDEOS, *CAPTIONS)]
    video = next((part for part in parts if part["name"] in VIDEOS), None)
    if video is None:
        return None

    with files.open_input(files.member(uri, video["name"], video["offset"], video["size"])) as file:
        video_info = _probe(file)
    return dict.fromkeys(SELECTION.names) | video_info | {
        "clip_id": row["clip_id"],
        "source": uri,
        "dataset": WORK_KEY,
        "keep": video_info["num_frames"] > 0,
        "weight": 1.0,
        "outcome": "pass",
        "reasons": [],
        "split": "train",
        "caption": _read_caption(uri, row["clip_id"], parts),
        "work_key": WORK_KEY,
        "shard": uri.removeprefix(f"{folder.rstrip('/')}/"),
        "parts": parts,
    }  # fmt: skip


def _probe(file: io.BufferedIOBase) -> dict[str, Any]:
    """Reads a video's number of frames, size and frame rate. All are 0 if the file is not a readable video."""
    try:
        with av.open(file, "r", **ANY_METADATA) as container:
            stream = container.streams.video[0]
            frames = stream.frames or sum(packet.size > 0 for packet in container.demux(stream))
            return {
                "num_frames": frames,
                "height": stream.codec_context.height,
                "width": stream.codec_context.width,
                "fps": float(stream.average_rate or 8),
            }
    except av.FFmpegError, IndexError:
        return {"num_frames": 0, "height": 0, "width": 0, "fps": 0.0}

"""Reads the videos in WebDataset tars, with their captions and metadata, in whatever order the members are stored."""

import os
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from ...shared import files, shards, tables
from ...shared.errors import InputError
from ...shared.video import SUFFIXES as VIDEO_SUFFIXES
from ...shared.video.frame_folder import is_label_name
from . import rows, sidecars
from .entry import Entry, IsRecorded
from .left_out import LeftOut

Member = dict[str, Any]
"""A file in a tar: its `name` after the first dot, its `offset` and its `size`."""

_NO_VIDEO = "the tar has no video of this name; a caption or metadata must be in the same tar as its video"
_SECOND_VIDEO = "only one video of each sample in a tar is read"


def read(uri: str, left_out: LeftOut, is_recorded: IsRecorded) -> Iterator[Entry]:
    """Yields one video for each sample of a WebDataset tar, with the caption and metadata from its `.txt` and `.json`.

    Samples without a video, further videos of a sample, and invalid metadata are reported to `left_out`.
    """
    samples = shards.index_plain_tar(uri)
    by_key: dict[str, list[list[Member]]] = defaultdict(list)
    for sample in samples:
        by_key[os.path.normpath(sample["clip_id"])].append(sample["parts"])

    for sample in samples:
        key = sample["clip_id"]
        groups = by_key[os.path.normpath(key)]
        videos = {
            files.member(uri, f"{key}.{member['name']}", member["offset"], member["size"]): member
            for member in _filter_videos(sample["parts"])
        }
        if not videos:
            if not any(map(_filter_videos, groups)):
                left_out.add(f"{uri}#{key}", _NO_VIDEO)
            continue

        video_uri = _choose_video(videos, is_recorded)
        name = videos.pop(video_uri)["name"]
        for other in videos.values():
            left_out.add(f"{uri}#{key}.{other['name']}", _SECOND_VIDEO)

        # Joined tars may use a name twice. The members beside another video of the same name belong to that video.
        scattered = []
        for group in groups:
            if all(member["name"] != name for member in group):
                scattered += group
        try:
            yield _read_entry(uri, key, video_uri, name, [*scattered, *sample["parts"]])
        except InputError as error:
            left_out.add_bad_row(video_uri, str(error), [video_uri])


def _filter_videos(members: list[Member]) -> list[Member]:
    return [member for member in members if f".{member['name'].lower()}".endswith(VIDEO_SUFFIXES)]


def _choose_video(videos: dict[str, Member], is_recorded: IsRecorded) -> str:
    """Picks a sample's main video: `0.mp4` rather than `0.side.mp4`, and `0.rgb.mp4` rather than `0.depth.mp4`."""
    uris = sorted(videos, key=lambda uri: videos[uri]["name"].count("."))
    return next((uri for uri in uris if not is_label_name(videos[uri]["name"]) or is_recorded(uri)), uris[0])


def _read_entry(uri: str, key: str, video_uri: str, video_name: str, members: list[Member]) -> Entry:
    """Reads the caption and metadata of a video from the other files (`members`) of its sample in a WebDataset tar.

    A `.txt` file with RealEstate10K poses becomes the video's label file instead of its caption.
    """
    by_suffix = {f".{member['name'].lower()}": member for member in members}
    stem = f".{video_name.lower()}".rpartition(".")[0]

    def read_text(suffix: str) -> str:
        member = by_suffix.get(suffix) or by_suffix.get(stem + suffix)
        return tables.decode(files.read_range(uri, member["offset"], member["size"]), video_uri) if member else ""

    metadata = tables.parse_json(read_text(".json") or "{}", video_uri)
    metadata = metadata if isinstance(metadata, dict) else {}
    caption = label_file = ""
    if text_member := by_suffix.get(".txt") or by_suffix.get(f"{stem}.txt"):
        text_uri = files.member(uri, f"{key}.{text_member['name']}", text_member["offset"], text_member["size"])
        caption, label_file = sidecars.classify_text(read_text(".txt"), text_uri)
    if caption := caption or read_text(".caption"):
        metadata["caption"] = caption

    entry = rows.read_entry(uri, rows.metadata_to_row(video_uri, metadata), video_uri)
    return replace(entry, label_file=label_file)

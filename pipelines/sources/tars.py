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
    """Yields the videos of one tar. A `.txt` member holds the caption, and a `.json` member the columns of a list."""
    samples = shards.index_plain_tar(uri)
    by_key: dict[str, list[list[Member]]] = defaultdict(list)
    for sample in samples:
        by_key[os.path.normpath(sample["clip_id"])].append(sample["parts"])
    for sample in samples:
        key = sample["clip_id"]
        groups = by_key[os.path.normpath(key)]
        videos = {
            files.member(uri, f"{key}.{one['name']}", one["offset"], one["size"]): one
            for one in _videos(sample["parts"])
        }
        if not videos:
            if not any(map(_videos, groups)):
                left_out.add(f"{uri}#{key}", _NO_VIDEO)
            continue
        place = _choose_video(videos, is_recorded)
        name = videos.pop(place)["name"]
        for other in videos.values():
            left_out.add(f"{uri}#{key}.{other['name']}", _SECOND_VIDEO)
        # Joined tars may use a name twice. The members beside another video of the same name belong to that video.
        scattered = [one for group in groups if all(one["name"] != name for one in group) for one in group]
        try:
            yield _read_entry(uri, key, place, name, [*scattered, *sample["parts"]])
        except InputError as error:
            left_out.add_bad_row(place, str(error), [place])


def _videos(members: list[Member]) -> list[Member]:
    return [member for member in members if f".{member['name'].lower()}".endswith(VIDEO_SUFFIXES)]


def _choose_video(videos: dict[str, Member], is_recorded: IsRecorded) -> str:
    """The URI of a sample's footage: `0.mp4` rather than `0.side.mp4`, and `0.rgb.mp4` rather than `0.depth.mp4`."""
    places = sorted(videos, key=lambda place: videos[place]["name"].count("."))
    return next(
        (place for place in places if not is_label_name(videos[place]["name"]) or is_recorded(place)), places[0]
    )


def _read_entry(uri: str, key: str, place: str, video_name: str, members: list[Member]) -> Entry:
    """Returns the entry of the video at `place`, with what the other members of its sample say about it."""
    by_suffix = {f".{member['name'].lower()}": member for member in members}
    stem = f".{video_name.lower()}".rpartition(".")[0]

    def read_text(suffix: str) -> str:
        member = by_suffix.get(suffix) or by_suffix.get(stem + suffix)
        return tables.decode_file(files.read_range(uri, member["offset"], member["size"]), place) if member else ""

    metadata = tables.parse_json(read_text(".json") or "{}", place)
    metadata = metadata if isinstance(metadata, dict) else {}
    caption = label_file = ""
    if text_member := by_suffix.get(".txt") or by_suffix.get(f"{stem}.txt"):
        text_uri = files.member(uri, f"{key}.{text_member['name']}", text_member["offset"], text_member["size"])
        caption, label_file = sidecars.sort_text(read_text(".txt"), text_uri)
    if caption := caption or read_text(".caption"):
        metadata["caption"] = caption

    entry = rows.read_entry(uri, rows.of_metadata(place, metadata), place)
    return replace(entry, label_file=label_file)

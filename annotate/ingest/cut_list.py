"""The list of a video's clips: written while the video is cut, read when its clips are annotated and packed.

Every few clips have a JSON file of their own, so that the first clips of a long film can be annotated while the rest is
still being cut, and a clip is found without reading all others. The file with the name of the list is written last: it
holds the last clips, and marks the list as complete.
"""

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, fields, replace
from fractions import Fraction
from typing import Any

import numpy as np

from ...shared import files
from ...shared.shards import recordings
from ...shared.shards.index import SCORE
from ...shared.source_map import SourceMap
from ...shared.video import Video
from .. import upgrade
from .cut import Span
from .wide_lens import Fisheye

_CLIPS_PER_FILE = 4
"""The number of clips in each file but the first and the last. The first has one, so that annotators need not wait."""


@dataclass(frozen=True, kw_only=True)
class ListedClip:
    """The metadata of a clip that has been cut from a video, but has no labels yet."""

    clip_id: str
    reason: str
    """Why the clip is screened out; empty if it is to be annotated."""
    row: dict[str, Any]
    """The clip's index row before it has labels."""
    uri: str
    """The JSON file that describes the clip."""
    number: int
    """The clip's position among all clips of its video."""
    shown_size: tuple[int, float]
    """The height and width of the video's scene, without bars, and before it is cropped to the shape of the clip."""


class ClipListWriter:
    """Saves the metadata of the clips that a video is being split into, a few clips per JSON file.

    The first clips of a long video can thus be labeled while the rest is still being split.
    """

    def __init__(self, uri: str, dataset: str, margin_frames: int = 0, *, recording: str = "") -> None:
        """`margin_frames` is how far beyond its ends the worker that labels a clip may have to decode.

        `recording` is the name that a dataset reader gave to the recording which the video belongs to.
        """
        self._margin_frames = margin_frames
        self._uri = uri
        self._dataset = dataset
        self._recording = recordings.identify(dataset, recording)
        self._spans: list[Span] = []
        """The clips that are not written yet."""
        self._written = 0

    def add(self, spans: list[Span]) -> None:
        """Appends clips, including skipped ones, and writes each full file. The last clips wait for `close`."""
        self._spans += spans
        while len(self._spans) > (count := _next_file_start(self._written) - self._written):
            self._write(_part_uri(self._uri, self._written), self._spans[:count], self._spans[count - 1].video)
            self._written = self._written + count
            self._spans = self._spans[count:]

    def close(self, video: Video) -> None:
        """Completes the list. `video` is the fully scanned video, whose `unused` applies to all its clips."""
        self._write(self._uri, self._spans, video)

    def _write(self, uri: str, spans: list[Span], video: Video) -> None:
        """Writes one JSON file that describes these clips and their source video."""
        # Timestamps are stored only for the frame range of the clips that will be labeled.
        kept_spans = [span for span in spans if not span.reason]
        first = min((max(int(span.frames[0]) - self._margin_frames, 0) for span in kept_spans), default=0)
        end = max((int(span.frames[-1]) + 1 + self._margin_frames for span in kept_spans), default=0)
        video_fields = {f.name: getattr(video, f.name) for f in fields(video)}
        video_fields |= {"time_base": str(video.time_base), "pts": video.pts[first:end].tolist()}

        content = {
            "dataset": self._dataset,
            "recording": self._recording,
            "video": video_fields,
            "first_pts": video.pts[:1].tolist(),
            "first_frame": first,  # the frame at which the stored timestamps begin
            "first_clip": self._written,
            "spans": [_span_to_json(span) for span in spans],
        }
        files.write_whole(uri, json.dumps(content).encode())


def write(uri: str, dataset: str, video: Video, spans: list[Span], *, recording: str = "") -> None:
    """Writes the complete list of a video's clips at once."""
    writer = ClipListWriter(uri, dataset, recording=recording)
    writer.add(spans)
    writer.close(video)


def read(uri: str) -> list[ListedClip]:
    """Reads the complete list of a video's clips from its JSON files."""
    last_file = _load(uri)
    num_earlier_clips = last_file["first_clip"]
    unused = last_file["video"].get("unused", "")

    clips: list[ListedClip] = []
    for first_clip in (0, *range(1, num_earlier_clips, _CLIPS_PER_FILE)):
        if _next_file_start(first_clip) <= num_earlier_clips:
            part_uri = _part_uri(uri, first_clip)
            clips += _parse_clips(part_uri, _load(part_uri))
    clips += _parse_clips(uri, last_file)
    return [replace(clip, row={**clip.row, "unused": unused}) for clip in clips]


def read_unfinished(uri: str, since: int = 0) -> Iterator[ListedClip]:
    """Yields the clips from number `since` on of an incomplete list, whose video is still being cut or was given up."""
    while files.exists(part := _part_uri(uri, since)):
        yield from _parse_clips(part, _load(part))
        since = _next_file_start(since)


def has_started(uri: str, since: int, names: set[str]) -> bool:
    """Checks whether `read_unfinished` would find a clip, given the names of all files in the list's folder."""
    return _part_uri(uri, since).rpartition("/")[2] in names


def read_span(uri: str, number: int) -> Span:
    """Reads which frames of a video form its clip number `number`, and the other metadata needed to decode them.

    This was saved as JSON when the video was split into clips. `uri` is the video's main JSON file, or the one that
    describes this clip.
    """
    content = _load(uri)
    first = content["first_clip"]
    if number < first:
        # The clip is in an earlier file. Clip 0 has a file of its own.
        first_in_file = (number - 1) // _CLIPS_PER_FILE * _CLIPS_PER_FILE + 1 if number else 0
        return read_span(_part_uri(uri, first_in_file), number)

    span = content["spans"][number - first]
    return Span(
        id=span["id"],
        video=_video_from_json(content, span),
        frames=np.array(span["frames"], np.int64),
        fps=span["fps"],
        scores=span["scores"],
        source_map=SourceMap.from_json(span["source_map"]) if span.get("source_map") else None,
        lens=Fisheye(**span["lens"]) if span.get("lens") else None,
        phash=span["phash"],
        reason=span["reason"],
    )


def _part_uri(uri: str, first_clip: int) -> str:
    return f"{uri}.{first_clip:06d}"


def _next_file_start(first_clip: int) -> int:
    """Returns the number of the first clip in the next JSON file, given that of the current file."""
    return first_clip + _CLIPS_PER_FILE if first_clip else 1


def _load(uri: str) -> dict[str, Any]:
    return upgrade.upgrade_cut_list(json.loads(files.read_bytes(uri)))


def _video_from_json(content: dict[str, Any], span: dict[str, Any]) -> Video:
    """Rebuilds the metadata of a clip's source video from the JSON file that describes the clip.

    The file stores timestamps only for its own clips. All other frames get the timestamp of the first frame.
    """
    video_fields = content["video"]
    video_fields["height"], video_fields["width"] = span["size"]

    first = content["first_frame"]
    pts = np.repeat(np.array(content["first_pts"], np.int64), video_fields["num_frames"])
    pts[first : first + len(video_fields["pts"])] = video_fields["pts"]
    return Video(**video_fields | {"time_base": Fraction(video_fields["time_base"]), "pts": pts})


def _parse_clips(uri: str, content: dict[str, Any]) -> list[ListedClip]:
    return [
        ListedClip(
            clip_id=span["id"],
            reason=span["reason"],
            row=_build_index_row(content, span),
            uri=uri,
            number=number,
            shown_size=SourceMap.from_json(span["source_map"]).shown_size
            if span.get("source_map")
            else tuple(span["size"]),
        )
        for number, span in enumerate(content["spans"], content["first_clip"])
    ]


def _span_to_json(span: Span) -> dict[str, Any]:
    """Converts the description of a clip to a dictionary that can be stored as JSON."""
    frames = span.frames.tolist()
    return {
        "id": span.id,
        # A skipped frame range may be long, and only its first and last frame are ever needed.
        "frames": [frames[0], frames[-1]] if span.reason else frames,
        "num_frames": len(frames),
        "size": [span.video.height, span.video.width],
        "fps": span.fps,
        "scores": dict(span.scores),
        "source_map": span.source_map and asdict(span.source_map),
        "lens": span.lens and asdict(span.lens),
        "phash": span.phash,
        "reason": span.reason,
    }


def _build_index_row(content: dict[str, Any], span: dict[str, Any]) -> dict[str, Any]:
    """Collects a clip's source, caption, frame range, size and scores into a row of the dataset's metadata table.

    `content` is a parsed JSON file that describes a video and some of its clips, and `span` is this clip's entry in it.
    """
    video = content["video"]
    height, width = span["size"]
    return {
        "clip_id": span["id"],
        "source": video["uri"],
        "dataset": content["dataset"],
        "recording": content["recording"],
        "caption": video["caption"],
        "licence": video["licence"],
        "first_frame": span["frames"][0],
        "last_frame": span["frames"][-1],
        "num_frames": span["num_frames"],
        "height": height,
        "width": width,
        "fps": span["fps"],
        "phash": span["phash"],
        **{SCORE + name: score for name, score in span["scores"].items()},
    }

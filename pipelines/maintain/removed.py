"""Reads and writes `removed.jsonl`, which lists the removed videos and clips. Deleting a line revokes it."""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from ...annotate.ingest.cut import Span
from ...shared import files
from ...shared.files import url_secrets
from ...shared.shards.removals import read, removed_uri
from ...shared.shards.row_types import ColumnValues


@dataclass(frozen=True, kw_only=True)
class Removal:
    """A blocklist entry for a video or clip that the user has removed, so that it is never labeled again.

    The video is identified by its SHA-256, or by its URI if it could not be read.
    """

    video: str
    sha256: str | None = None
    size: int | None = None
    clips: tuple[str, ...] = ()
    """The IDs that the clips of a removed video had."""
    clip: str | None = None
    first_frame: int | None = None
    last_frame: int | None = None
    spared: tuple[str, ...] = ()
    """The IDs of the clips that overlapped the removed clip, and were not removed."""
    phashes: tuple[int | None, ...] = ()
    frame_rates: tuple[float | None, ...] = ()
    sketches: tuple[str | None, ...] = ()
    """With the two fields above, the fingerprint of `clip` or of each of `clips`, by which `curate` finds copies. A
    sketch shows the footage at 8x6 pixels, so it must not be published."""

    @classmethod
    def from_json(cls, values: dict[str, Any]) -> "Removal":
        fields: dict[str, Any] = {
            name: tuple(value) if isinstance(value, list) else value for name, value in values.items()
        }
        fields["video"] = url_secrets.public(fields["video"])  # earlier releases knew fewer secrets
        return cls(**fields)

    def with_fingerprints(self, rows: Mapping[str, ColumnValues]) -> "Removal":
        """Returns the entry with the fingerprints of its clips, which are taken from index rows by clip ID."""
        own = [rows.get(clip_id, {}) for clip_id in ((self.clip,) if self.clip else self.clips)]
        phashes, frame_rates, sketches = (tuple(row.get(name) for row in own) for name in ("phash", "fps", "sketch"))
        return replace(self, phashes=phashes, frame_rates=frame_rates, sketches=sketches) if any(own) else self

    def for_publication(self) -> "Removal":
        """Returns the entry without the video's path and without the fingerprints of its clips.

        A perceptual hash without its sketch would take other takes of a fixed camera for copies.
        """
        return replace(self, video="", phashes=(), frame_rates=(), sketches=())

    def overlaps(self, first_frame: int, last_frame: int) -> bool:
        """Returns whether a frame range overlaps the removed footage by more than a shared boundary frame."""
        if self.first_frame is None or self.last_frame is None:
            return True
        return first_frame < self.last_frame and self.first_frame < last_frame

    def covers(self, span: Span) -> bool:
        """Whether a clip of the same video must be left out. Another recipe or release may have cut it differently."""
        return span.id == self.clip or (span.id not in self.spared and self.overlaps(*span.frames[[0, -1]].tolist()))


class Blocklist:
    """The videos and clips that `worldreel remove` has taken out of a dataset, which `annotate` must skip.

    It is read from `removed.jsonl`, and is empty if `dataset_folder` is None. An invalid line raises InputError.
    """

    def __init__(self, dataset_folder: str | None) -> None:
        """Reads the dataset's list of removed videos and clips, and indexes it by hash, file size and path."""
        self.all = read(dataset_folder, Removal.from_json) if dataset_folder else []
        self._by_video: dict[str, list[Removal]] = defaultdict(list)
        for removal in self.all:
            self._by_video[removal.sha256 or removal.video].append(removal)

        self.sizes = {removal.size for removal in self.all if removal.clip is None and removal.size is not None}
        """The sizes of removed videos. Only files of these sizes can be copies of them."""
        self._unhashed_clips = {removal.clip for removal in self.all if removal.sha256 is None}
        """The IDs of removed clips without a source hash, such as those of dataset scenes. IDs survive a move."""
        self.places = {removal.video for removal in self.all if removal.clip is None}

    def has_video(self, uri: str, sha256: str | None) -> bool:
        """Checks whether a video was removed. A file at the same URI counts, unless its hash is known to differ."""
        if sha256 is None:
            return uri in self.places
        return any(removal.clip is None for removal in self._of_video(uri, sha256))

    def clip_filter(self, uri: str, sha256: str | None) -> Callable[[Span], bool]:
        """A function that is True for the clips of this video that were not removed."""
        removals = self._of_video(uri, sha256)
        return lambda span: (
            span.id not in self._unhashed_clips and not any(removal.covers(span) for removal in removals)
        )

    def _of_video(self, uri: str, sha256: str | None) -> list[Removal]:
        return [*self._by_video.get(uri, ()), *self._by_video.get(sha256 or "", ())]


def add(dataset_folder: str, removals: Iterable[Removal]) -> None:
    """Adds videos or clips to the dataset's blocklist, `removed.jsonl`, without duplicating any entry."""
    write(removed_uri(dataset_folder), [*Blocklist(dataset_folder).all, *removals])


def write(uri: str, removals: Iterable[Removal]) -> None:
    lines = (
        json.dumps({name: value for name, value in vars(removal).items() if value not in (None, ())})
        for removal in dict.fromkeys(removals)
    )
    files.write_whole(uri, "".join(f"{line}\n" for line in lines).encode())

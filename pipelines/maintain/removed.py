"""The file removed.jsonl: the videos and clips that were removed for good, one on each line. Deleting a line revokes it."""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from ...annotate.ingest.cut import Span
from ...shared import files
from ...shared.files import url_secrets
from ...shared.shards.removals import read, removed_uri


@dataclass(frozen=True, kw_only=True)
class Removal:
    """A video, or one clip of it. The video is known by its content, or by its place if that could not be read."""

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

    @classmethod
    def from_json(cls, values: dict[str, Any]) -> "Removal":
        fields: dict[str, Any] = {
            name: tuple(each) if isinstance(each, list) else each for name, each in values.items()
        }
        fields["video"] = url_secrets.public(fields["video"])  # earlier releases knew fewer secrets
        return cls(**fields)

    def overlaps(self, first_frame: int, last_frame: int) -> bool:
        """Whether these frames of the same video show what was removed. Consecutive clips may share one frame."""
        if self.first_frame is None or self.last_frame is None:
            return True
        return first_frame < self.last_frame and self.first_frame < last_frame

    def covers(self, span: Span) -> bool:
        """Whether a clip of the same video must be left out. Another recipe or release may have cut it differently."""
        return span.id == self.clip or (span.id not in self.spared and self.overlaps(*span.frames[[0, -1]].tolist()))


class Removed:
    """What was removed from the dataset; nothing if `out` is None. Raises InputError for a line that is no removal."""

    def __init__(self, out: str | None) -> None:
        self.all = read(out, Removal.from_json) if out else []
        self._by_video: dict[str, list[Removal]] = defaultdict(list)
        for removal in self.all:
            self._by_video[removal.sha256 or removal.video].append(removal)
        self.sizes = {removal.size for removal in self.all if removal.clip is None and removal.size is not None}
        """The sizes of removed videos. Only files of these sizes can be copies of them."""
        self._unhashed_clips = {removal.clip for removal in self.all if removal.sha256 is None}
        """The IDs of removed clips without a source hash, as those of datasets are. These IDs survive a move of the dataset."""
        self.places = {removal.video for removal in self.all if removal.clip is None}

    def has_video(self, uri: str, sha256: str | None) -> bool:
        """Whether this video was removed. A file at its place counts as the same, unless its content is known to differ."""
        if sha256 is None:
            return uri in self.places
        return any(removal.clip is None for removal in self._of_video(uri, sha256))

    def clip_filter(self, uri: str, sha256: str | None) -> Callable[[Span], bool]:
        """A function that is True for the clips of this video that were not removed."""
        removals = self._of_video(uri, sha256)
        return lambda span: span.id not in self._unhashed_clips and not any(each.covers(span) for each in removals)

    def _of_video(self, uri: str, sha256: str | None) -> list[Removal]:
        return [*self._by_video.get(uri, ()), *self._by_video.get(sha256 or "", ())]


def add(out: str, removals: Iterable[Removal]) -> None:
    """Adds the removals that the file does not have yet."""
    every = dict.fromkeys([*Removed(out).all, *removals])
    lines = (
        json.dumps({name: value for name, value in vars(each).items() if value not in (None, ())}) for each in every
    )
    files.write_whole(removed_uri(out), "".join(f"{line}\n" for line in lines).encode())

"""OUT/removed.jsonl: the videos and clips that were removed for good, one on each line. Deleting a line revokes it."""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from annotate.ingest.cut import Cut, Span
from annotate.ingest.given import tag_of
from shared import files
from shared.config import digest
from shared.errors import InputError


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
    cut: str | None = None
    """A hash of the options with which the clip was cut."""

    @classmethod
    def from_json(cls, values: dict[str, Any]) -> "Removal":
        return cls(**values | {"clips": tuple(values.get("clips", ()))})

    def covers(self, span: Span, cut: str) -> bool:
        """Whether a clip of the same video is what was removed. If it was cut in another way, it is enough that they overlap."""
        if self.clip is None or self.first_frame is None or self.last_frame is None:
            return self.clip in (None, span.id)
        first, last = int(span.frames[0]), int(span.frames[-1])
        if (cut, tag_of(span.id)) == (self.cut, tag_of(self.clip)):
            return (first, last) == (self.first_frame, self.last_frame)
        return first < self.last_frame and self.first_frame < last


def removed_uri(out: str) -> str:
    return files.join(out, "removed.jsonl")


class Removed:
    """What was removed from the run in OUT; nothing without one. Raises InputError for a line that is no removal."""

    def __init__(self, out: str | None) -> None:
        self.all = list(_read(removed_uri(out))) if out and files.exists(removed_uri(out)) else []
        self._by_video: dict[str, list[Removal]] = defaultdict(list)
        for removal in self.all:
            self._by_video[removal.sha256 or removal.video].append(removal)
        self.sizes = {removal.size for removal in self.all if removal.clip is None and removal.size is not None}
        """The sizes of removed videos. Only files of these sizes can be copies of them."""
        self.places = {removal.video for removal in self.all if removal.clip is None}

    def has_video(self, uri: str, sha256: str | None) -> bool:
        """Whether this video was removed. A file at its place counts as the same, unless its content is known to differ."""
        if sha256 is None:
            return uri in self.places
        return any(removal.clip is None for removal in self._of_video(uri, sha256))

    def clip_filter(self, uri: str, sha256: str | None, cut: Cut) -> Callable[[Span], bool]:
        """A function that is True for the clips of this video that were not removed."""
        removals, options = self._of_video(uri, sha256), hash_cut(cut.model_dump(mode="json"))
        return lambda span: not any(removal.covers(span, options) for removal in removals)

    def _of_video(self, uri: str, sha256: str | None) -> list[Removal]:
        return [*self._by_video.get(uri, ()), *self._by_video.get(sha256 or "", ())]


def hash_cut(options: dict[str, Any]) -> str:
    """A hash of the options `cut` of a recipe."""
    return digest(options, size=4)


def add(out: str, removals: Iterable[Removal]) -> None:
    """Adds the removals that the file does not have yet."""
    every = dict.fromkeys([*Removed(out).all, *removals])
    lines = (
        json.dumps({name: value for name, value in vars(each).items() if value not in (None, ())}) for each in every
    )
    files.write_whole(removed_uri(out), "".join(f"{line}\n" for line in lines).encode())


def _read(uri: str) -> Iterable[Removal]:
    for number, line in enumerate(files.read_bytes(uri).splitlines(), 1):
        try:
            yield from [Removal.from_json(json.loads(line))] if line.strip() else []
        except (ValueError, TypeError, AttributeError):
            raise InputError(f"{uri}, line {number}: is damaged, expected what `worldreel remove` wrote") from None

"""Reads single boxes from the header of an MP4 or MOV file, for the metadata that PyAV does not show."""

import io
import itertools
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field

_MAX_BOXES = 10_000
"""The most boxes that all searches of one file may visit. A real header needs a few hundred."""
_FIELD_BYTES = {b"keys": 8, b"stsd": 8, b"hvc1": 78}
"""The size of the fields that come before the children of these boxes."""


@dataclass(frozen=True)
class Box:
    """The content of a box, or a whole file, as a range of bytes. Nothing is read before it is needed."""

    file: io.BufferedReader
    kind: bytes
    start: int
    end: int
    visits: Iterator[int] = field(default_factory=itertools.count)

    def read(self, max_bytes: int = 1 << 20) -> bytes:
        self.file.seek(self.start)
        return self.file.read(min(self.end - self.start, max_bytes))

    def find(self, kind: bytes | None = None, *below: bytes | None) -> Iterator["Box"]:
        """Yields the boxes at this path of kinds. None stands for any kind. Raises ValueError if one is cut off."""
        position = self.start + _FIELD_BYTES.get(self.kind, 0)
        if self.kind == b"meta" and self.read(4) == bytes(4):  # MP4 has a version here, and QuickTime does not
            position += 4

        while position + 8 <= self.end:
            if next(self.visits) > _MAX_BOXES:
                raise ValueError(f"the file's header has too many parts, expected at most {_MAX_BOXES:,}")
            self.file.seek(position)
            size, found = struct.unpack(">I4s", self.file.read(8))
            if size == 1:
                (size,) = struct.unpack(">Q", self.file.read(8))
            child = Box(self.file, found, self.file.tell(), position + size if size else self.end, self.visits)
            if kind in (None, found):
                if not child.start <= child.end <= self.end:
                    raise ValueError("a part of the file's header has a wrong size")
                yield from child.find(*below) if below else [child]
            position = max(child.end, child.start)

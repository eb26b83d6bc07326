"""The files and folders under SOURCE that are not read, each with its reason."""

import csv
import io
import tempfile
import weakref
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from pathlib import PurePosixPath

from ...shared import files
from ...shared.process.terminal import number

FILE_NAME = "left_out.csv"
"""The table in the dataset folder that names every path that is left out, with the columns `path` and `reason`."""
_NAMED = 3
"""A message names at most this many paths for each reason."""


class LeftOut:
    """Collects paths during a listing. They wait in a temporary file, because each of millions of videos may have some."""

    def __init__(self) -> None:
        self.used: set[str] = set()
        """Files and folders that proved to be read after all. Nothing in them counts as left out."""
        self.read_tars: set[str] = set()
        """Tars that proved to be read after all. Their members may still be left out."""
        self.captioned_frames: set[str] = set()
        """Folders that are read as a video although their images have a caption each, which is left out."""
        self._rows = tempfile.TemporaryFile("w+", encoding="utf-8", errors="surrogateescape", newline="")  # noqa: SIM115
        weakref.finalize(self, self._rows.close)

    def add(self, uri: str, reason: str) -> None:
        csv.writer(self._rows).writerow((uri, reason))

    def __iter__(self) -> Iterator[tuple[str, str]]:
        """Yields each path that is left out, as valid UTF-8, with its reason."""
        used = set(map(PurePosixPath, self.used))
        self._rows.seek(0)
        for uri, reason in csv.reader(self._rows):
            if uri in self.read_tars:
                continue
            if not used or used.isdisjoint((path := PurePosixPath(uri), *path.parents)):
                yield files.printable(uri), reason

    def table(self) -> bytes:
        """The content of `FILE_NAME`; empty if nothing is left out."""
        text = io.StringIO()
        csv.writer(text).writerows(self)
        return b"path,reason\r\n" + text.getvalue().encode() if text.tell() else b""


def describe(rows: Iterable[tuple[str, str]]) -> list[str]:
    """One sentence for each reason, with the number of its paths and the first few."""
    counts = Counter[str]()
    examples = defaultdict[str, list[str]](list)
    for uri, reason in rows:
        counts[reason] += 1
        if counts[reason] <= _NAMED:
            examples[reason].append(uri)
    more = {reason: f" and {count - _NAMED} more" if count > _NAMED else "" for reason, count in counts.items()}
    return [
        f"{number(counts[reason], 'path')} left out ({', '.join(uris)}{more[reason]}): {reason}"
        for reason, uris in examples.items()
    ]


def describe_saved(out: str) -> list[str]:
    """Sentences on the paths that the last `annotate` into this dataset folder left out."""
    if not files.exists(uri := files.join(out, FILE_NAME)):
        return []
    rows = csv.DictReader(io.StringIO(files.read_bytes(uri).decode(errors="replace"), newline=""))
    return [
        *describe((row.get("path", ""), row.get("reason", "")) for row in rows),
        f"All paths that were left out are listed in {uri}.",
    ]

"""Writes the files in report/clips, which show footage: the strips and the 3-D views.

A clip's files keep their names, so that links to them last. They are drawn again when their fingerprint changes.
"""

import hashlib
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from ...shared import shards
from ...shared.errors import InputError
from ...shared.output import Content, Output, RecordEntry
from ...shared.process import limits
from ...shared.shards import exclusion_columns
from ...shared.shards.current import CORRECTED
from ...shared.shards.index import VERSION
from ...shared.shards.row_types import SelectionRow
from ..config import CurateRecipe
from ..find import read_index_rows
from ..verdicts import explain, reviews
from . import clip_page, strips
from .panels import WeightedClip, draw_panels, hides_object_motion, weigh_depth

FORMAT = 10
"""The version of the strips and of the viewer's data. Raising it draws all of them anew."""
VIEW_THREADS = 2
"""The number of threads that make 3-D views. Each holds a whole clip in memory."""
STRIP_BYTES_PER_PIXEL = 8
"""The memory that drawing a strip may take for each pixel of the clip's frames, most of it for the stored labels."""
_FOLDER = "report/clips/"
_VIEW_PARTS = strips.PARTS | {"flow", "points", "tracks"}


class _Drawn(NamedTuple):
    """A new file of one clip, and what the page needs to know about it."""

    content: Content
    facts: dict[str, Any]


class Previews:
    """Brings the files of the report's clips up to date."""

    def __init__(self, target: Output, recipe: CurateRecipe) -> None:
        self.errors: dict[str, str] = {}
        """Why a clip could not be read, by clip ID."""
        self._target = target
        self._recipe = recipe
        self._current = set[str]()

    def write_strips(self, rows: Sequence[SelectionRow]) -> dict[str, strips.Strip]:
        """Draws the strips that are not up to date, on all cores, and returns those of all readable clips by ID."""
        pixels = max((row["num_frames"] * row["height"] * row["width"] for row in rows), default=1)
        fit_in_memory = int(limits.memory_gib() / 2 * 2**30 / (STRIP_BYTES_PER_PIXEL * pixels))
        readable = self._update(rows, "jpg", self._draw_strip, max(1, min(limits.num_cores(), fit_in_memory)))
        return {
            row["clip_id"]: strips.Strip(
                file=f"clips/{_name(row)}.jpg", **self._target.results[_path(row, "jpg")].facts
            )
            for row in readable
        }

    def write_views(self, rows: Sequence[SelectionRow]) -> dict[str, str]:
        """Writes a page in 3-D for each readable clip, and returns the files' stems by clip ID."""
        readable = self._update(rows, "js", self._draw_view, VIEW_THREADS)
        index = read_index_rows(self._target.folder, readable)

        pages = {}
        for row in readable:
            stored = reviews.for_page(self._target.folder, [row["clip_id"]])
            script = f'<script src="{_name(row)}.js"></script>'
            html = clip_page.page(
                index[row["clip_id"]], row, self._recipe, [script], back="../index.html", reviews=stored
            )
            pages[_path(row, "html")] = html.encode()
        self._target.commit({path: RecordEntry(files=[path]) for path in pages}, pages)
        self._current.update(pages)
        return {row["clip_id"]: _name(row) for row in readable}

    def delete_others(self) -> None:
        """Deletes the files of earlier reports that this one does not show."""
        self._target.keep_only([key for key in self._target.results if not key.startswith(_FOLDER)] + [*self._current])

    def _update(
        self, rows: Sequence[SelectionRow], suffix: str, draw: Callable[[SelectionRow], _Drawn], threads: int
    ) -> list[SelectionRow]:
        """Draws the clips whose file with this suffix is not up to date, and returns the rows that have one."""
        results: dict[str, RecordEntry] = {}
        contents: dict[str, Content] = {}

        def stage(row: SelectionRow) -> None:
            try:
                content, facts = draw(row)
            except InputError as error:
                self.errors[row["clip_id"]] = str(error)
                return
            path = _path(row, suffix)
            contents[path] = self._target.stage(content)
            results[path] = RecordEntry(fingerprint=self._fingerprint(row), files=[path], facts=facts)

        outdated = [row for row in rows if not self._target.is_up_to_date(_path(row, suffix), self._fingerprint(row))]
        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(stage, outdated))
        self._target.commit(dict(sorted(results.items())), contents)

        readable = [row for row in rows if row["clip_id"] not in self.errors]
        self._current.update(_path(row, suffix) for row in readable)
        return readable

    def _draw_strip(self, row: SelectionRow) -> _Drawn:
        return _Drawn(*strips.draw(self._target.folder, row, self._recipe.pixels))

    def _draw_view(self, row: SelectionRow) -> _Drawn:
        clip = shards.read_clip(self._target.folder, row, _VIEW_PARTS | self._recipe.pixels.parts)
        weighted = WeightedClip(clip, weigh_depth(clip, row, self._recipe.pixels), hides_object_motion(row))
        return _Drawn(clip_page.encode_for_viewer(weighted, draw_panels(*weighted)).encode(), {})

    def _fingerprint(self, row: SelectionRow) -> str:
        """Hashes all that a clip's pictures depend on: its labels, what training uses of them, and the format."""
        tar_version = (row.get(VERSION) or "").partition(CORRECTED)[0]  # new captions or scores change no picture
        labels = (row["work_key"], row["shard"], row["parts"], tar_version)
        usage = (
            explain.verdict_of(row) == explain.DROPPED,
            hides_object_motion(row),
            sorted(map(str, exclusion_columns.decode(row))),
            row.get("untested_weight"),
            self._recipe.pixels,
        )
        return hashlib.sha256(f"{FORMAT} {row['clip_id']} {labels} {usage}".encode()).hexdigest()[:16]


def find_files(target: Output, clip_ids: Iterable[str]) -> Collection[str]:
    """Returns the keys of all files that the report has of these clips."""
    stems = {_FOLDER + _stem(clip_id) for clip_id in clip_ids}
    return [key for key in target.results if key.rpartition("-")[0] in stems]


def _path(row: SelectionRow, suffix: str) -> str:
    return f"{_FOLDER}{_name(row)}.{suffix}"


def _name(row: SelectionRow) -> str:
    """Returns the stem of a clip's files. Its hash tells apart the IDs that `_stem` makes equal."""
    return f"{_stem(row['clip_id'])}-{hashlib.sha256(row['clip_id'].encode()).hexdigest()[:8]}"


def _stem(clip_id: str) -> str:
    return re.sub(r"[^A-Za-z0-9-]+", "-", clip_id)[:60]

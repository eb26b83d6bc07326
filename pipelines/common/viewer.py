"""Writes the web page that shows a clip in 3-D. The page opens from disk, without a server or a network."""

from collections.abc import Mapping
from typing import Any

from ...curate.config import CurateRecipe
from ...curate.report import clip_page
from ...curate.report.panels import WeightedClip, draw_panels
from ...shared import files, output, shards
from ...shared.clip import AnnotatedClip
from ...shared.config import digest
from ...shared.files import paths
from ...shared.labels.weights import LabelWeights
from ...shared.output import kinds
from ...shared.shards.row_types import SelectionRow
from . import upgrade

MAIN_PAGE = "index.html"


def show(clip: AnnotatedClip, to: str, *, truth: AnnotatedClip | None = None) -> paths.AnyPath:
    """Writes the 3-D viewer page of a clip in memory, optionally beside its ground truth, and returns its path."""
    clips = {"": clip} if truth is None else {"generated": clip, "ground truth": truth}
    weighted = {title: WeightedClip(shown, LabelWeights(shown).depth()) for title, shown in clips.items()}
    return write_pages({MAIN_PAGE: render_page(weighted, shards.index_row(clip), None, CurateRecipe())}, to)


def check_page(to: str) -> None:
    """Raises InputError if a viewer page cannot be written to this folder, so that a command can fail early."""
    output.check(to, kinds.PAGE)
    if files.exists(files.join(to, MAIN_PAGE)):
        with output.write(to, kinds.PAGE) as target:
            upgrade.adopt_page(target, MAIN_PAGE)
            target.check_names([MAIN_PAGE])


def render_page(
    clips: Mapping[str, WeightedClip],
    row: Mapping[str, Any],
    selected: SelectionRow | None,
    recipe: CurateRecipe,
    **page_options: Any,
) -> str:
    """Renders a self-contained HTML page that shows one clip in 3-D, or several versions of it side by side.

    `clips` are given by title. `row` is the clip's index row, and `selected` its curation result, if it has one.
    """
    scripts = [
        f"<script>{clip_page.encode_for_viewer(shown, draw_panels(*shown), is_alone=len(clips) == 1)}</script>"
        for shown in clips.values()
    ]
    first = next(iter(clips.values())).clip
    geometry = first.depth or first.cameras
    scale_source = geometry and geometry.scale_source
    return clip_page.page(row, selected, recipe, scripts, list(clips), scale_source=scale_source, **page_options)


def write_pages(pages: Mapping[str, str], to: str) -> paths.AnyPath:
    """Replaces the pages in a folder by these, which are given by file name. Returns the path of the main page."""
    fingerprint = digest("".join(pages.values()))
    with output.write(to, kinds.PAGE) as target:
        upgrade.adopt_page(target, MAIN_PAGE)
        target.put(MAIN_PAGE, fingerprint, {name: page.encode() for name, page in pages.items()})
    return paths.of(to) / MAIN_PAGE

"""The clips that the report shows: a sample of the selection, some of them with a preview and a page of their own."""

import hashlib
import re
from collections import defaultdict
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import chain, zip_longest
from typing import cast

from ...shared import privacy, shards
from ...shared.errors import InputError
from ...shared.output import Content, Output, RecordEntry
from ...shared.shards import codecs, exclusion_columns, undecided
from ...shared.shards.index import VERSION, WORDS
from ...shared.shards.row_types import SelectionRow
from ...shared.shards.selection import USABILITY, iter_row_groups, iter_selection
from ..config import CurateRecipe
from ..find import read_index_rows
from ..verdicts import explain
from . import clip_page, score_table
from .panels import WeightedClip, draw_panels, find_frames_with_depth, mosaic, weigh_depth
from .strips import Strip

MOST_ROWS = 20_000
"""The number of rows after which sampling stops. Rows are in hash order, so the first ones are a fair sample."""
THUMBNAIL_PX = 224
"""Pixels of the longer side of one label's panel."""
PAGE_VERSION = 7
"""The version of the data format of clip pages. Raising it writes all their files anew."""
THREADS = 2
"""The number of threads that make previews. Each holds one clip in memory."""
_FOLDER = "report/clips/"


@dataclass(frozen=True, kw_only=True)
class Card:
    """What the HTML report's gallery shows about one clip: its verdict, the reasons, its description and a preview."""

    clip_id: str
    source: str
    outcome: str
    keep: bool
    verdict: str
    """The verdict in plain words."""
    gates: tuple[str, ...]
    """The name before the colon of each reason, by which the gallery is filtered."""
    reasons: Mapping[str, str]
    """The reasons in plain words, the main one first, each with the scores that cause it."""
    quality: float | None
    usable_labels: str
    """The labels that may be trained on, if the clip is partly usable or kept with exclusions; otherwise empty."""
    untested_labels: str
    """The labels that nothing could test; empty if there are none, or if the clip is dropped."""
    caption: str
    camera_motion: list[str]
    object_motion: list[str]
    """The distinct classes and directions of the moving objects, such as `dog left`."""
    classes: list[str]
    shape: str
    """Width and height, as CSS writes a ratio."""
    preview: str | None = None
    """Name of `clips/NAME.mp4` and `clips/NAME.html`, relative to the report."""
    labels: bool = True
    """Whether the clip has labels to show. Those that were screened out or failed have none."""
    damage: str = ""
    """Why a clip that has labels lacks its strip or its preview."""
    strip: Strip | None = None
    groups: tuple[str, ...] = ()
    """The keys of the `listing.GROUPS` for which the clip is listed. A clip without labels is in none."""
    near: str = ""
    """In the group `near`, the score that is close to its threshold, such as `size_error 0.68, threshold 0.7`."""


def build_cards(target: Output, recipe: CurateRecipe) -> list[Card]:
    """Samples clips for the report's gallery, and returns their cards with the highest quality first.

    Some of them get a preview in report/clips, which is written or reused. All other previews are deleted.
    """
    rows = _sample_clips(target.folder, recipe.report.clips)
    names, damage = _write_pages(target, _choose_previews(rows, recipe.report.previews), recipe)
    shown = {_FOLDER + name for name in names.values()}
    target.keep_only([key for key in target.results if not key.startswith(_FOLDER) or key.rpartition(".")[0] in shown])
    ordered = sorted(rows, key=lambda row: -(row.get("quality") or 0))
    damage = privacy.anonymize(damage)
    return [
        _build_card(privacy.anonymize(row), names.get(row["clip_id"]), damage.get(row["clip_id"], ""))
        for row in ordered
    ]


def withdraw(target: Output, clip_ids: set[str]) -> None:
    """Deletes these clips' preview videos, pages and scores, and the report's page if the selection has one of them."""
    score_table.drop_clips(target, clip_ids)
    stems = {_FOLDER + _stem(clip_id) for clip_id in clip_ids}
    keys = [key for key in target.results if key.rpartition("-")[0] in stems]
    selected = iter_row_groups(target.folder, ["clip_id"], with_removed=True)
    if any(clip_ids.intersection(rows["clip_id"].to_pylist()) for rows in selected):
        keys.append("report/index.html")
    target.commit(dict.fromkeys(keys))


def _build_card(row: SelectionRow, preview: str | None, damage: str) -> Card:
    """Builds a clip's card for the report's gallery. `damage` is the error that prevented its preview, if any."""
    instances = row["object_motion"] or ()
    untested = row.get("untested") if row["keep"] or row.get("partial_weight") else None
    has_exclusions = row.get("partial_weight") or (row["keep"] and exclusion_columns.decode(row))
    return Card(
        clip_id=row["clip_id"],
        source=row["source"] or "",
        outcome=row["outcome"],
        keep=row["keep"],
        verdict=explain.verdict_of(row).capitalize(),
        gates=tuple(dict.fromkeys(reason.partition(":")[0] for reason in row["reasons"])),
        reasons=explain.plain_reasons(explain.list_reasons(row)),
        quality=row.get("quality"),
        usable_labels=explain.describe_usable_labels(row) if has_exclusions else "",
        untested_labels=explain.label_words(untested) if untested else "",
        caption=row["caption"] or "",
        camera_motion=row["camera_motion"] or [],
        object_motion=explain.object_words(instances),
        classes=sorted({instance["class"] for instance in instances} - {""}),
        shape=f"{row['width'] or 1} / {row['height'] or 1}",
        preview=preview,
        labels=bool(row["parts"]),
        damage=damage,
    )


def _sample_clips(dataset_folder: str, number: int) -> list[SelectionRow]:
    """Picks `number` clips for the report's gallery: half that curation kept, and half that it dropped.

    If there are too few of one kind, it takes more of the other. The `undecided` clips of changed videos are left out.
    """
    undecided_ids = undecided.clip_ids(dataset_folder)
    rows: list[SelectionRow] = []
    columns = ["clip_id", "source", "keep", "outcome", "reasons", "width", "height", "work_key", "shard", "parts"]
    columns += ["caption", "num_frames", VERSION, *WORDS.names, *USABILITY.names]
    for batch in iter_selection(dataset_folder, columns):
        decided = (row for row in batch if row["clip_id"] not in undecided_ids)
        # The selection of an audit lacks some columns.
        rows += [cast(SelectionRow, dict.fromkeys(columns) | row) for row in decided]
        num_kept = sum(row["keep"] for row in rows)
        if len(rows) >= MOST_ROWS or min(num_kept, len(rows) - num_kept) >= number // 2:
            break

    kept = [row for row in rows if row["keep"]]
    dropped = [row for row in rows if not row["keep"]]
    kept = kept[: max(number - number // 2, number - len(dropped))]
    return [*kept, *dropped[: number - len(kept)]]


def _choose_previews(rows: list[SelectionRow], number: int) -> list[SelectionRow]:
    """Chooses the clips that get a video preview in the report, alternating between kept and dropped clips.

    The dropped clips cycle through the rejection reasons, so that the previews show a variety of them.
    """
    kept = []
    dropped_by_reason = defaultdict(list)
    for row in rows:
        if not row["parts"]:
            continue  # nothing of this clip is stored
        if row["keep"]:
            kept.append(row)
        else:
            dropped_by_reason[row["reasons"][0].partition(":")[0]].append(row)
    return _interleave(kept, _interleave(*dropped_by_reason.values()))[:number]


def _interleave(*groups: list[SelectionRow]) -> list[SelectionRow]:
    """Interleaves the groups: the first row of each, then the second of each, and so on."""
    return [row for row in chain.from_iterable(zip_longest(*groups)) if row]


def _write_pages(
    target: Output, selected: list[SelectionRow], recipe: CurateRecipe
) -> tuple[dict[str, str], dict[str, str]]:
    """Writes a preview video and an HTML page for each clip, and reuses the videos that are up to date.

    Returns:
        The stems of the files, and the error messages of unreadable clips, both by clip ID.
    """
    errors: dict[str, str] = {}
    contents: dict[str, Content] = {}

    def stage_preview(row: SelectionRow) -> None:
        """Encodes a clip's preview video and 3-D viewer data into `contents`, or notes in `errors` why it cannot."""
        try:
            clip = shards.read_clip(target.folder, row)
        except InputError as error:
            errors[row["clip_id"]] = str(error)
            return
        weighted = WeightedClip(clip, weigh_depth(clip, row, recipe.pixels), explain.lacks_object_motion(row))
        panels = draw_panels(*weighted)
        video = mosaic(list(panels.values())[:4], 2, THUMBNAIL_PX)
        path = _FOLDER + _file_name(row, recipe)
        contents[f"{path}.mp4"] = target.stage(codecs.encode_rgb(video, clip.fps, crf=28))
        contents[f"{path}.js"] = target.stage(clip_page.encode_for_viewer(weighted, panels).encode())

    def has_preview(row: SelectionRow) -> bool:
        return all(target.is_up_to_date(f"{_FOLDER}{_file_name(row, recipe)}.{suffix}", "") for suffix in ("mp4", "js"))

    index = read_index_rows(target.folder, selected)
    names = {}
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(stage_preview, [row for row in selected if not has_preview(row)]))

    for row in selected:  # not in threads: a page parses the source of the checks, which Python 3.11 cannot do there
        if row["clip_id"] not in errors:
            name = names[row["clip_id"]] = _file_name(row, recipe)
            script = f'<script src="{name}.js"></script>'
            html = clip_page.page(index[row["clip_id"]], row, recipe, [script], back="../index.html")
            contents[f"{_FOLDER}{name}.html"] = html.encode()
    target.commit({name: RecordEntry(files=[name]) for name in contents}, contents)
    return names, errors


def _file_name(row: SelectionRow, recipe: CurateRecipe) -> str:
    """Returns the stem of a clip's preview files. It ends in a hash of the labels, their weights and the format."""
    regions = exclusion_columns.for_index_row(row, all_instances=explain.lacks_object_motion(row))
    key = (
        f"{PAGE_VERSION} {row['clip_id']} {row['work_key']} {row['shard']} {row['parts'][0]['offset']} "
        f"{row.get(VERSION) or ''} {find_frames_with_depth(row)} {regions} {recipe.pixels}"
    )
    return f"{_stem(row['clip_id'])}-{hashlib.sha256(key.encode()).hexdigest()[:8]}"


def _stem(clip_id: str) -> str:
    return re.sub(r"[^A-Za-z0-9-]+", "-", clip_id)[:60]

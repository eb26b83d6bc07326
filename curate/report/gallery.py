"""The cards of the clips that the report lists. Each has a strip, and some also have a page of their own."""

from collections.abc import Mapping
from dataclasses import dataclass

import pyarrow as pa

from ...shared import privacy
from ...shared.output import Output
from ...shared.shards import exclusion_columns
from ...shared.shards.selection import iter_row_groups
from ..config import CurateRecipe
from ..verdicts import explain
from . import listing, previews, score_table
from .strips import Strip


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
    """The name before the colon of each reason, which is that of a check or a filter."""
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
    """The name of the clip's page in 3-D, `clips/NAME.html`, relative to the report."""
    labels: bool = True
    """Whether the clip has labels to show. Those that were screened out or failed have none."""
    damage: str = ""
    """Why a clip that has labels lacks its strip or its preview."""
    strip: Strip | None = None
    groups: tuple[str, ...] = ()
    """The keys of the `listing.GROUPS` for which the clip is listed."""
    near: str = ""
    """In the group `near`, the score that is close to its threshold, such as `size_error 0.68, threshold 0.7`."""
    original: str = ""
    """The ID of the clip whose footage this one repeats, if that is a reason against it."""


def build_cards(target: Output, recipe: CurateRecipe, scores: pa.Table | None = None) -> list[Card]:
    """Chooses the clips that the report lists, and returns their cards with the highest quality first.

    A review does not move its clip. The clips' files in report/clips are written or reused, and all others are deleted.
    The clips near a threshold are sought in `scores`.
    """
    listed = listing.choose(target.folder, recipe, scores)
    labeled = [clip.row for clip in listed if clip.row["parts"]]
    files = previews.Previews(target, recipe)
    strips = files.write_strips(labeled)
    # The groups have taken turns, so the first clips include some of each. Those that can be shown in 3-D go first.
    readable = [row for row in labeled if row["clip_id"] in strips]
    readable.sort(key=lambda row: not strips[row["clip_id"]].has_geometry)
    views = files.write_views(readable[: recipe.report.previews])
    files.delete_others()

    damage = privacy.anonymize(files.errors)
    cards = []
    for clip in sorted(listed, key=lambda clip: -clip.quality):
        clip_id = clip.row["clip_id"]
        cards.append(_build_card(clip, strips.get(clip_id), views.get(clip_id), damage.get(clip_id, "")))
    return cards


def withdraw(target: Output, clip_ids: set[str]) -> None:
    """Deletes these clips' strips, previews and scores, and the report's page if the selection has one of them."""
    score_table.drop_clips(target, clip_ids)
    keys = [*previews.find_files(target, clip_ids)]
    selected = iter_row_groups(target.folder, ["clip_id"], with_removed=True)
    if any(clip_ids.intersection(rows["clip_id"].to_pylist()) for rows in selected):
        keys.append("report/index.html")
    target.commit(dict.fromkeys(keys))


def _build_card(listed: listing.ListedClip, strip: Strip | None, preview: str | None, damage: str) -> Card:
    """Builds a clip's card. `damage` is the error that prevented its strip or its preview, if any."""
    row = privacy.anonymize(listed.row)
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
        strip=strip,
        groups=listed.groups,
        near=listed.near,
        original=explain.find_original(row["reasons"]),
    )

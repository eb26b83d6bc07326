"""Judges each clip by its own index row. `curate.corpus` adds the verdicts that compare clips with each other.

A *filter* drops a clip for every consumer. An *exclusion* removes an unreliable part from a clip that passed the
filters. A *gate* is anything that can give a reason against a clip: a score with its thresholds, or a filter.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cache, cached_property, partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Bool, Float32, Int8, Int32, Int64

from ...shared.config import Config, precedence
from ...shared.labels.exclusions import ACROSS, LABELS, Exclusion
from ...shared.shards.clip_formats import SAME_RATE
from ...shared.shards.index import SCORE, WORDS, distinct_texts
from ...shared.shards.selection import DUPLICATE_OF_REMOVED
from .. import frame_ranges
from ..check import (
    INSTANCE_SEPARATOR,
    MAX_INSTANCES,
    OUTCOMES,
    Check,
    Outcome,
    RegionThresholds,
    Threshold,
    Thresholds,
    describe_failure,
    is_beyond,
    is_filter,
    thresholds_of,
)
from ..checks import Checks
from ..checks.image import is_about_footage, is_supplied_score
from ..checks.motion import DERIVED_MASKS, MIN_DETECTED, MIN_MASK
from ..config import CurateRecipe, checks_for
from . import licences, motion_filters
from .clip_lists import ClipList
from .reviews import EXCLUDED_BY_MARK, MarksByClip

Rows = Int64[np.ndarray, " N"]
FAIL = OUTCOMES.index("fail")
JUDGED = (*LABELS, ACROSS)
"""The labels that get a verdict, in the order of the axis L of this module's arrays."""
_SLOTS = {
    "flow": ("flow",),
    "cameras": ("cameras",),
    "depth": ("depth", "points"),
    **dict.fromkeys(("dynamic", "scene_flow", ACROSS), ("motion",)),
}
"""For each label, the keys of the column `annotators` that can provide it. One of them is enough."""
_DERIVED = {
    "large_size_error": ("size_error", "dyn_ratio", lambda share: ~(share < MIN_MASK)),
    "depth_held_out_alone": ("depth_held_out", "depth_error", np.isnan),
}
"""The scores that are not stored, as (score A, score B, test). Each equals A in clips whose B passes the test."""


class Finding(NamedTuple):
    """The clips of a table that cross one threshold or that one filter rejects, with the reason for each."""

    gate: str
    """The name of the threshold's score as `check.score`, or that of a filter, such as `licences`."""
    rows: Rows
    reasons: list[str]
    """The reason for each of `rows`."""
    outcome: Outcome = "fail"
    labels: tuple[str, ...] = ()
    """The labels that the gate judges; none if it does not look at the clip, as with a licence."""


class JudgedTable:
    """A table of clips under curation, which records the clips and labels that are rejected or flagged, and why."""

    def __init__(self, table: pa.Table, keep: Outcome = "flag") -> None:
        """Starts with no clip of the table flagged or rejected. `keep` is the worst outcome that keeps a clip."""
        self.table = table
        self.findings: list[Finding] = []
        self.is_chosen = np.ones(len(table), bool)
        """False for the clips that are dropped entirely, and not just in some labels."""
        self.is_allowed = np.ones(len(table), bool)
        """False for the clips that a filter or a person drops. A clip that merely fails a check stays allowed."""
        self.is_unwanted = np.zeros(len(table), bool)
        """True for the clips whose footage a person rejects, wherever it appears: by a review, in `drop_list`, or by a
        threshold on a score such as `nsfw`. Other filters, such as the licence, say nothing about a duplicate."""
        self.is_marked_keep = np.zeros(len(table), bool)
        """True for the clips that a review marks `keep`, which overrules the checks, but no filter."""
        self.regions = defaultdict[Exclusion, np.ndarray](lambda: np.zeros(len(table), bool))
        """For each exclusion that leaves a clip kept, True at the rows that have it."""
        self._keep = keep
        self._is_flagged = np.zeros(len(table), bool)
        self._failed = np.zeros((len(table), len(JUDGED)), np.int32)

    def reject(self, finding: Finding) -> None:
        """Records that a filter or a manual review rejects some clips, or some of their labels, in all frames."""
        if len(finding.rows):
            self.findings.append(finding)
            self.fail(finding.rows, finding.labels, frame_ranges.ALL)
            self.is_allowed[finding.rows] &= bool(finding.labels) and "video" not in finding.labels

    def apply_checks(self, checks: Config, rows: Rows) -> None:
        """Applies all thresholds to the clips in `rows`. Those that the user has set may act as filters."""
        set_by_user = precedence.list_explicit_paths(checks)
        for name, check in checks:
            for score, thresholds in thresholds_of(check).items():
                gate = f"{name}.{score}"
                filters = [
                    threshold
                    for threshold in self.list_rejecting(thresholds)
                    if f"{gate}.{threshold.name}" in set_by_user and is_filter(check, score, threshold)
                ]
                self._apply_thresholds(name, check, score, thresholds, rows, filters)
                for threshold in filters:
                    beyond = rows[self._is_beyond(score, threshold)[rows]]
                    self.is_allowed[beyond] = False
                    self.is_unwanted[beyond] |= is_about_footage(gate)

    def list_rejecting(self, thresholds: Thresholds) -> list[Threshold]:
        """Lists the thresholds that no kept clip may cross. With `keep=pass`, these are all of them."""
        return [threshold for threshold in thresholds.active() if threshold.effect == "fail" or self._keep == "pass"]

    def _apply_thresholds(
        self, name: str, check: Check, score: str, thresholds: Thresholds, all_rows: Rows, filters: Sequence[Threshold]
    ) -> None:
        """Compares one score with its thresholds for the clips in `all_rows`, and records the consequences.

        A threshold can reject a clip or some of its labels, mask out a region, or merely flag the clip. If a clip
        crosses several thresholds, all take effect, but only the most severe one is reported. A clip that is marked
        `keep` is compared only with the `filters`, and with the thresholds of a score that the user supplied.
        """
        values = column(self.table, score)
        has_reason = np.zeros(len(values), bool)
        for threshold in sorted(thresholds.active(), key=_by_severity):
            labels, _ = describe_failure(check, score, threshold.side)
            outranks_reviews = threshold in filters or is_supplied_score(f"{name}.{score}")
            rows = all_rows if outranks_reviews else all_rows[~self.is_marked_keep[all_rows]]
            beyond = rows[self._is_beyond(score, threshold)[rows]]
            effect, outcome = threshold.effect, threshold.outcome
            if self._keep == "pass" and effect != "fail":  # no threshold at all may be crossed
                effect, outcome = "fail", "flag"

            if effect == "fail" and len(beyond):
                self.fail(beyond, labels, self._ranges_beyond(score, threshold, beyond))
            if effect in ("fail", "exclude") and isinstance(thresholds, RegionThresholds) and "video" not in labels:
                for exclusion, region_score in self._list_excludable_regions(check, score, labels):
                    self.regions[exclusion][rows] |= self._is_beyond(region_score, threshold)[rows]
            self._is_flagged[beyond] |= effect == "flag"

            unreported = beyond[~has_reason[beyond]]
            if len(unreported):
                limit = f"{threshold.side} {threshold.value:g}"
                reasons = [f"{name}: {score} is {value:.3g}, {limit}" for value in values[unreported].tolist()]
                self.findings.append(Finding(f"{name}.{score}", unreported, reasons, outcome, labels))
            has_reason[beyond] = True

    def fail(self, rows: Rows, labels: tuple[str, ...], range_masks: np.ndarray | int) -> None:
        """Excludes these labels of some clips in the given frame ranges. The caller records the reason."""
        self.is_chosen[rows] &= bool(labels) and "video" not in labels
        self._failed[rows] |= np.outer(range_masks, np.isin(JUDGED, labels))

    def _list_excludable_regions(
        self, check: Check, score: str, labels: tuple[str, ...]
    ) -> list[tuple[Exclusion, str]]:
        """Lists the parts of a clip's labels that are masked out in training if this score is bad.

        For a depth score, that is a region of the depth maps. For a motion score, it is the scene flow of all objects
        or of single ones. Returns pairs of (part to mask, name of the score that decides it).
        """
        if "depth" in labels:
            return [(check.depth_region, score)]

        stored = set(self.table.column_names)
        instance_exclusions = [
            (Exclusion("scene_flow", region=instance), name)
            for instance, name in enumerate(_instance_names(score))
            if SCORE + name in stored
        ]
        return [*((Exclusion(label), score) for label in labels), *instance_exclusions]

    def _is_beyond(self, score: str, threshold: Threshold) -> Bool[np.ndarray, " N"]:
        return is_beyond(column(self.table, score), threshold.side, threshold.value)

    def _ranges_beyond(self, score: str, threshold: Threshold, rows: Rows) -> Int64[np.ndarray, " N"]:
        """Returns a bit mask of each clip's frame ranges that cross the threshold. If none does, all bits are set."""
        names = enumerate(frame_ranges.score_names(score))
        range_masks = sum(self._is_beyond(name, threshold)[rows] * 2**number for number, name in names)
        return np.where(range_masks == 0, frame_ranges.ALL, range_masks)

    @cached_property
    def failed(self) -> Int32[np.ndarray, "N L"]:
        """Returns, for each clip and label, a bit mask of the time segments in which the label failed a check.

        The value is `frame_ranges.ABSENT` if the clip lacks the label. Motion masks that were derived from the cameras
        also fail wherever the cameras do, unless an object detector confirms them.
        """
        failed = self._failed.copy()
        failed[:, JUDGED.index("dynamic")] |= failed[:, JUDGED.index("cameras")] * _masks_need_cameras(self.table)

        for label, slots in _SLOTS.items():
            lacks = np.all([annotator(self.table, slot).is_null().to_numpy() for slot in slots], axis=0)
            failed[lacks, JUDGED.index(label)] = frame_ranges.ABSENT
        failed[~self.annotated()] = frame_ranges.ABSENT
        return failed

    def excluded(self) -> Int32[np.ndarray, "N L"]:
        """Returns the bit masks of `failed`, and also sets those of labels that `exclude_above` removes entirely."""
        is_excluded = np.column_stack([self.regions[Exclusion(label)] for label in JUDGED])
        return self.failed | is_excluded * np.int32(frame_ranges.ALL)

    def annotated(self) -> Bool[np.ndarray, " N"]:
        return pc.equal(self.table["status"], "annotated").fill_null(False).to_numpy()  # pyright: ignore[reportAttributeAccessIssue]

    def levels(self) -> Int8[np.ndarray, " N"]:
        """Returns each clip's worst outcome as a number: 0 for pass, 1 for flag and 2 for fail."""
        levels = np.zeros(len(self.table), np.int8)
        for finding in self.findings:
            levels[finding.rows] = np.maximum(levels[finding.rows], OUTCOMES.index(finding.outcome))
        return levels

    def is_rejected_by(self, gate: str) -> Bool[np.ndarray, " N"]:
        is_rejected = np.zeros(len(self.table), bool)
        for finding in self.findings:
            is_rejected[finding.rows] |= (finding.gate, finding.outcome) == (gate, "fail")
        return is_rejected

    def count_failures(self) -> Int64[np.ndarray, " N"]:
        """Counts the thresholds and filters that reject each clip."""
        rejected = [finding.rows for finding in self.findings if finding.outcome == "fail"]
        return np.bincount(np.concatenate([np.zeros(0, np.int64), *rejected]), minlength=len(self.table))

    def reasons(self) -> pa.ListArray:
        """Returns, for each clip, the list of reasons against it, with the main reason first.

        Rejections come before flags, and flags before exclusions. Within each, reviews and filters come first, and
        then the checks in their order.
        """
        findings = sorted(self.findings, key=_by_severity)
        rows = np.concatenate([np.zeros(0, np.int64), *(finding.rows for finding in findings)])
        texts = pa.array([text for finding in findings for text in finding.reasons], pa.string())
        ends = np.cumsum(np.r_[0, np.bincount(rows, minlength=len(self.table))])
        by_row = texts.take(pa.array(np.argsort(rows, kind="stable")))
        return pa.ListArray.from_arrays(pa.array(ends, pa.int32()), by_row)

    def is_usable(self) -> Bool[np.ndarray, "N K"]:
        """Marks, for each clip, the `LABELS` that it has and that are usable in all its frames."""
        return self.excluded()[:, : len(LABELS)] == 0

    def sampling_weights(self, flagged_weight: float) -> Float32[np.ndarray, " N"]:
        """Returns the weight with which each clip is sampled if it is kept: `flagged_weight` if flagged, or else 1."""
        return np.where(self._is_flagged, np.float32(flagged_weight), np.float32(1))


def judge(
    table: pa.Table,
    recipe: CurateRecipe,
    reviews: MarksByClip | None = None,
    lists: Sequence[ClipList] = (),
    removed_originals: Mapping[str, str] | None = None,
) -> JudgedTable:
    """Applies reviews, filters and thresholds to a batch of clips, without comparing the clips with each other.

    Args:
        table: The clips' index rows.
        recipe: The thresholds and filters.
        reviews: The marks of each clip, such as `drop`. `keep` overrules the thresholds that are no filters.
        lists: The user's lists of clips to keep or to drop.
        removed_originals: For each duplicate of a removed clip, that clip's ID. Such duplicates are rejected.
    """
    judged = JudgedTable(table, recipe.keep)
    if reviews:
        _apply_reviews(judged, reviews)

    if removed_originals:
        originals = np.array([removed_originals.get(clip_id, "") for clip_id in table["clip_id"].to_pylist()], str)
        rows = np.flatnonzero(originals != "")
        judged.reject(
            Finding("removed", rows, [DUPLICATE_OF_REMOVED + original for original in originals[rows].tolist()])
        )

    for finding in _apply_metadata_filters(judged, recipe, lists):
        judged.reject(finding)
    for checks, rows in group_rows_by_thresholds(table, recipe):
        for finding in _find_unscored(judged, checks, rows):
            judged.reject(finding)
        judged.apply_checks(checks, rows)

    judged.is_unwanted |= judged.is_rejected_by("drop_list")
    return judged


def columns(recipe: CurateRecipe) -> set[str]:
    """Returns the names of the index columns that must be read to apply the recipe's thresholds and filters."""
    check_sets = [recipe.checks, *(checks_for(recipe.checks, entry) for entry in recipe.per_source)]
    scores = {"mask_detected", *(stored for derived in _DERIVED.values() for stored in derived[:2])}
    for checks in check_sets:
        for _, check in checks:
            for score, thresholds in thresholds_of(check).items():
                scores |= {score, *frame_ranges.score_names(score)}
                if isinstance(thresholds, RegionThresholds):
                    scores.update(_instance_names(score))

    metadata = {"clip_id", "status", "reason", "source", "dataset", "num_frames", "fps", "annotators", *WORDS.names}
    if _judges_licences(recipe):
        metadata |= {"licence", "annotator_licences"}
    return {SCORE + score for score in scores} | metadata


def _by_severity(objection: Threshold | Finding) -> int:
    return -OUTCOMES.index(objection.outcome)


def _instance_names(score: str) -> list[str]:
    return [f"{score}{INSTANCE_SEPARATOR}{instance}" for instance in range(MAX_INSTANCES)]


def column(table: pa.Table, score: str) -> np.ndarray:
    """Returns one score of all clips as float32, with NaN for the clips that lack it."""
    return derive(score, partial(_stored_column, table))


def derive(score: str, stored: Callable[[str], np.ndarray]) -> np.ndarray:
    """Returns the values of a stored or a derived score. `stored` looks up those of a stored score by name."""
    if score not in _DERIVED:
        return stored(score)
    source, other, applies = _DERIVED[score]
    return np.where(applies(stored(other)), stored(source), np.float32("nan"))


def _stored_column(table: pa.Table, score: str) -> np.ndarray:
    if table.schema.get_field_index(SCORE + score) < 0:
        return np.full(len(table), np.nan, np.float32)
    return table[SCORE + score].to_numpy()


def group_rows_by_thresholds(table: pa.Table, recipe: CurateRecipe) -> Iterator[tuple[Checks, Rows]]:
    """Groups clips by the thresholds that apply to them, and yields each group's checks and row indices.

    A clip gets the overrides of the first `per_source` entry that matches it, or else the recipe's own checks.
    """
    rest = np.arange(len(table))
    for entry in recipe.per_source:
        matches = _matches(table, "dataset", entry.dataset) & _matches(table, "source", entry.source)
        yield checks_for(recipe.checks, entry), rest[matches[rest]]
        rest = rest[~matches[rest]]
    yield recipe.checks, rest


def _masks_need_cameras(table: pa.Table) -> Bool[np.ndarray, " N"]:
    """True where the motion masks were derived from the cameras, and no detector confirms them."""
    texts, indices = distinct_texts(annotator(table, "motion"))
    is_derived = np.array([text.startswith(DERIVED_MASKS) for text in texts], bool)[indices]
    return is_derived & ~(column(table, "mask_detected") >= MIN_DETECTED)


def annotator(table: pa.Table, slot: str) -> pa.ChunkedArray:
    """Returns the name of the method or dataset that provided a label, such as `depth`, for each clip, or null."""
    return pc.map_lookup(table["annotators"], slot, "first")  # pyright: ignore[reportAttributeAccessIssue]


def _apply_metadata_filters(judged: JudgedTable, recipe: CurateRecipe, lists: Sequence[ClipList]) -> Iterator[Finding]:
    """Yields the clips that each metadata filter rejects, with the reasons.

    The filters look at the annotation status, the user's lists, the length, frame rate, motion, dataset and licence.
    """
    table = judged.table
    annotated = judged.annotated()
    missing = np.flatnonzero(~annotated)
    causes = table.select(["status", "reason"]).take(pa.array(missing)).to_pylist()
    texts = [f"{row['status']}: {row['reason']}" if row["reason"] else row["status"] for row in causes]
    yield Finding("annotation", missing, texts)

    for clip_list in lists:
        rows = np.flatnonzero(annotated & clip_list.drops(table["clip_id"].to_pylist()))
        yield Finding(clip_list.option, rows, [clip_list.reason] * len(rows))

    short = np.flatnonzero(annotated & (table["num_frames"].to_numpy() < recipe.min_frames))
    yield Finding("min_frames", short, [f"min_frames: shorter than {recipe.min_frames} frames"] * len(short))

    if recipe.fps is not None:
        fps = table["fps"].to_numpy()
        wrong_rate = np.flatnonzero(annotated & ~(np.abs(fps / recipe.fps - 1) <= SAME_RATE))  # NaN is another rate
        yield Finding(
            "fps", wrong_rate, [f"fps: is {rate:.3g}, asked for {recipe.fps:g}" for rate in fps[wrong_rate].tolist()]
        )

    for option, is_dropped, reason in motion_filters.find_mismatches(table, recipe):
        rows = np.flatnonzero(annotated & is_dropped)
        yield Finding(option, rows, [reason] * len(rows))

    if recipe.mixture:
        dataset = table["dataset"].fill_null("").to_numpy().astype(str)
        not_in_mixture = np.flatnonzero(annotated & ~np.isin(dataset, list(recipe.mixture)))
        yield Finding(
            "mixture", not_in_mixture, [f"mixture: names no share of {name}" for name in dataset[not_in_mixture]]
        )

    if _judges_licences(recipe):
        refusal = cache(lambda pixels, annotators: licences.refusal(recipe.licences, pixels, annotators))
        terms = zip(table["licence"].to_pylist(), table["annotator_licences"].to_pylist())
        refusals = [refusal(pixels, tuple(annotators or ())) for pixels, annotators in terms]
        refused = np.flatnonzero(annotated & np.array([text != "" for text in refusals], bool))
        yield Finding("licences", refused, [refusals[row] for row in refused])


def _apply_reviews(judged: JudgedTable, reviews: MarksByClip) -> None:
    """Rejects the clips or the labels that a person has marked, with one reason for each mark."""
    rows_by_mark = defaultdict[str, list[int]](list)
    for row, clip_id in enumerate(judged.table["clip_id"].to_pylist()):
        for mark in reviews.get(clip_id, ()):
            rows_by_mark[mark].append(row)

    judged.is_marked_keep[rows_by_mark["keep"]] = True
    judged.is_unwanted[rows_by_mark["drop"]] = True
    for mark, labels in EXCLUDED_BY_MARK.items():
        rows = np.array(rows_by_mark[mark], np.int64)
        judged.reject(Finding("review", rows, [f"review: a person said {mark}"] * len(rows), labels=labels))


def _find_unscored(judged: JudgedTable, checks: Checks, rows: Rows) -> Iterator[Finding]:
    """Yields the clips among `rows` that lack a score which the user supplies and filters by, such as `nsfw`."""
    for name, check in checks:
        for score, thresholds in thresholds_of(check).items():
            if is_supplied_score(f"{name}.{score}") and judged.list_rejecting(thresholds):
                unscored = rows[(judged.annotated() & np.isnan(column(judged.table, score)))[rows]]
                yield Finding("unscored", unscored, [f"unscored: has no value of {score}"] * len(unscored))


def _judges_licences(recipe: CurateRecipe) -> bool:
    return recipe.licences.commercial_ok or recipe.licences.allowed is not None


def _matches(table: pa.Table, name: str, glob: str) -> Bool[np.ndarray, " N"]:
    texts, indices = distinct_texts(table[name])
    return np.array([fnmatchcase(text, glob) for text in texts], bool)[indices]

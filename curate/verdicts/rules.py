"""Judges the rows of an index: each clip's worst outcome, all its reasons, and the labels to trust. All verdicts come from here."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Bool, Float32, Int8, Int32, Int64

from ...shared.config import Config
from ...shared.shards.index import SCORE, distinct_texts
from ...shared.shards.selection import LABELS
from .. import stretches
from ..check import (
    INSTANCE_SEPARATOR,
    MAX_INSTANCES,
    OUTCOMES,
    Check,
    Decision,
    Outcome,
    Side,
    Thresholds,
    doubted_labels,
    is_beyond,
    thresholds_of,
)
from ..checks import Checks
from ..checks.motion import DERIVED_MASKS, MIN_DETECTED
from ..config import CurateRecipe, checks_for
from . import licences
from .reviews import DOUBTS

Rows = Int64[np.ndarray, " N"]
FAIL = OUTCOMES.index("fail")
_SLOTS = {
    "flow": ("flow",),
    "cameras": ("cameras",),
    "depth": ("depth", "points"),
    "dynamic": ("motion",),
    "scene_flow": ("motion",),
}
"""Label -> its slots. A clip has the label if the column `annotators` names one of them."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Finding:
    """The clips of a table that one gate flags or rejects."""

    outcome: Outcome
    gate: str
    """`check.score`, or a name without a dot for what is no score, such as `licences`."""
    rows: Rows
    reasons: list[str]
    """The reason for each of `rows`."""
    doubts: tuple[str, ...] = ()
    """The labels that the finding puts in doubt; none if it is not about labels, as with a wrong licence."""
    where: Int32[np.ndarray, " N"] | None = None
    """For each row, the set of stretches that lose the doubted labels if the clip is not kept. None: all."""
    is_along_ray: bool = False
    """See `Check.is_along_ray`."""
    is_weighted: bool = False
    """Whether the score is one of `Check.weighted_flags`."""
    is_regional: bool = False
    """Whether the score is one of `Check.regional_flags`."""
    withholds: bool = False
    """Whether the doubted labels are not trusted even if the clip is kept; see `Check.per_instance`."""


@dataclass(frozen=True, kw_only=True, eq=False)
class JudgedTable:
    """Rows of an index, and the findings about them."""

    table: pa.Table
    findings: tuple[Finding, ...]

    def annotated(self) -> Bool[np.ndarray, " N"]:
        return _annotated(self.table)

    def levels(self) -> Int8[np.ndarray, " N"]:
        """The worst outcome of each row, as its index in `OUTCOMES`."""
        levels = np.zeros(len(self.table), np.int8)
        for finding in self.findings:
            levels[finding.rows] = np.maximum(levels[finding.rows], OUTCOMES.index(finding.outcome))
        return levels

    def failures(self) -> Int64[np.ndarray, " N"]:
        """The number of gates that reject each row."""
        rejected = [finding.rows for finding in self.findings if finding.outcome == "fail"]
        return np.bincount(np.concatenate([np.zeros(0, np.int64), *rejected]), minlength=len(self.table))

    def reasons(self) -> pa.ListArray:
        """All reasons of each row, the main one first: those that reject, and among them causes before their effects."""
        findings = sorted(self.findings, key=lambda finding: finding.outcome != "fail")
        rows = np.concatenate([np.zeros(0, np.int64), *(finding.rows for finding in findings)])
        texts = pa.array([text for finding in findings for text in finding.reasons], pa.string())
        ends = np.cumsum(np.r_[0, np.bincount(rows, minlength=len(self.table))])
        by_row = texts.take(pa.array(np.argsort(rows, kind="stable")))
        return pa.ListArray.from_arrays(pa.array(ends, pa.int32()), by_row)

    def trusted(self, keep: Outcome) -> Bool[np.ndarray, "N L"]:
        """True for each of `LABELS` that a clip has and that is doubted in no stretch."""
        return self.doubted(keep) == 0

    def doubted(self, keep: Outcome) -> Int32[np.ndarray, "N L"]:
        """For each of `LABELS`, the set of stretches in which it is rejected or withheld, or `stretches.ABSENT`."""
        return self._doubted_by([*self._worse_than(keep), *(one for one in self.findings if one.withholds)])

    def rejected(self, keep: Outcome) -> Int32[np.ndarray, " N"]:
        """The set of stretches in which a finding worse than `keep` doubts a label that the clip has; all without labels."""
        of_labels = self._doubted_by(self._worse_than(keep)).clip(min=0)
        return np.where(self.annotated(), np.bitwise_or.reduce(of_labels, axis=1), np.int32(stretches.ALL))

    def _doubted_by(self, findings: list[Finding]) -> Int32[np.ndarray, "N L"]:
        present = np.repeat(self.annotated()[:, None], len(LABELS), axis=1)
        for label, slots in _SLOTS.items():
            sources = [pc.map_lookup(self.table["annotators"], slot, "first") for slot in slots]  # pyright: ignore
            present[:, LABELS.index(label)] &= np.any([source.is_valid().to_numpy() for source in sources], axis=0)
        doubted = np.zeros(present.shape, np.int32)
        for finding in findings:
            where = stretches.ALL if finding.where is None else finding.where[:, None]
            doubted[finding.rows] |= np.where(np.isin(LABELS, finding.doubts), where, 0)
        doubted[:, LABELS.index("dynamic")] |= doubted[:, LABELS.index("cameras")] * _masks_need_cameras(self.table)
        return np.where(present, doubted, np.int32(stretches.ABSENT))

    def doubted_across_ray(self, keep: Outcome) -> Int32[np.ndarray, " N"]:
        """The set of stretches in which scene flow is doubted across the viewing ray too."""
        others = tuple(finding for finding in self.findings if not finding.is_along_ray)
        return replace(self, findings=others).doubted(keep)[:, LABELS.index("scene_flow")]

    def doubted_depth(self) -> Bool[np.ndarray, " N"]:
        """True for the clips whose depth is doubted where its confidence is low."""
        return replace(self, findings=tuple(one for one in self.findings if one.is_regional)).levels() > 0

    def draw_weights(self, flagged_weight: float) -> Float32[np.ndarray, " N"]:
        """How often each clip is drawn if it is kept. A flag does not count if the weights of the targets express it."""
        others = tuple(finding for finding in self.findings if not finding.is_weighted)
        return np.where(replace(self, findings=others).levels() > 0, np.float32(flagged_weight), np.float32(1))

    def usable(self, keep: Outcome) -> Bool[np.ndarray, " N"]:
        """True for the clips that pass, and for those that fail only because some labels are in doubt."""
        usable = np.ones(len(self.table), bool)
        for finding in self._worse_than(keep):
            usable[finding.rows] &= bool(finding.doubts) and "video" not in finding.doubts
        return usable

    def _worse_than(self, keep: Outcome) -> list[Finding]:
        return [finding for finding in self.findings if OUTCOMES.index(finding.outcome) > OUTCOMES.index(keep)]


def judge(table: pa.Table, recipe: CurateRecipe, reviews: Mapping[str, str] | None = None) -> JudgedTable:
    """Judge every clip by its own row. `reviews` (clip id to a person's mark) overrule the thresholds."""
    findings = [*_judge_facts(table, recipe)]
    for checks, rows in checks_of_rows(table, recipe):
        findings += judge_scores(table, checks, rows, recipe.keep)
    if reviews:
        findings = _apply_reviews(table, findings, reviews)
    return JudgedTable(table=table, findings=tuple(finding for finding in findings if len(finding.rows)))


def columns(recipe: CurateRecipe) -> set[str]:
    """The columns of an index by which this recipe judges."""
    every = [recipe.checks, *(checks_for(recipe.checks, entry) for entry in recipe.per_source)]
    names = {score for checks in every for _, check in checks for score in thresholds_of(check)}
    scores = {SCORE + name for score in names for name in (score, *stretches.score_names(score))}
    scores |= {SCORE + name for checks in every for name, _, _ in _instance_scores(checks)}
    scores |= {SCORE + "dyn_ratio", SCORE + "mask_detected"}
    facts = {"clip_id", "status", "reason", "source", "dataset", "num_frames", "fps", "annotators"}
    return scores | facts | ({"licence", "annotator_licences"} if _judges_licences(recipe) else set())


def doubted_instances(table: pa.Table, recipe: CurateRecipe, reviews: Mapping[str, str]) -> pa.Array:
    """For each row, the IDs of the instances that are beyond a threshold. A person's `keep` overrules it."""
    doubted = dict[int, set[int]]()
    present = set(table.column_names)
    for checks, rows in checks_of_rows(table, recipe):
        for score, instance, thresholds in _instance_scores(checks):
            if SCORE + score in present:
                for *_, beyond in thresholds.decisions(column(table, score)[rows]):
                    for row in rows[beyond].tolist():
                        doubted.setdefault(row, set()).add(instance)
    marks = (reviews.get(clip_id) for clip_id in table["clip_id"].to_pylist())
    lists = [() if mark == "keep" else sorted(doubted.get(row, ())) for row, mark in enumerate(marks)]
    return pa.array(lists, pa.list_(pa.int32()))


def _instance_scores(checks: Checks) -> Iterator[tuple[str, int, Thresholds]]:
    """Name, instance ID and thresholds of every score that an instance may have."""
    for _, check in checks:
        for score, thresholds in thresholds_of(check).items():
            if isinstance(check, Check) and score in check.per_instance:
                yield from (
                    (f"{score}{INSTANCE_SEPARATOR}{instance}", instance, thresholds)
                    for instance in range(MAX_INSTANCES)
                )


def column(table: pa.Table, score: str) -> np.ndarray:
    """The float32 values of a score, NaN where a clip has none; all NaN if the table lacks the column."""
    if SCORE + score not in table.column_names:
        return np.full(len(table), np.nan, np.float32)
    return table[SCORE + score].to_numpy()


def checks_of_rows(table: pa.Table, recipe: CurateRecipe) -> Iterator[tuple[Checks, Rows]]:
    """Yields checks with the rows that they judge: those of the first matching `per_source` entry, or else the recipe's."""
    rest = np.arange(len(table))
    for entry in recipe.per_source:
        matches = _matches(table, "dataset", entry.dataset) & _matches(table, "source", entry.source)
        yield checks_for(recipe.checks, entry), rest[matches[rest]]
        rest = rest[~matches[rest]]
    yield recipe.checks, rest


def judge_scores(table: pa.Table, checks: Config, rows: Rows, keep: Outcome = "flag") -> Iterator[Finding]:
    """Yields the findings of these checks: for each clip and score, at most that of the worst bound that it violates."""
    dynamic_share = column(table, "dyn_ratio")[rows]
    for name, check in checks:
        for score, thresholds in thresholds_of(check).items():
            values = column(table, score)[rows]
            losing = [bound[1:] for bound in thresholds.bounds() if bound[0] != keep]
            for outcome, side, bound, beyond in _in_proportion(check, thresholds.decisions(values), dynamic_share):
                reasons = [_reason(name, score, side, bound, value) for value in values[beyond].tolist()]
                gate = f"{name}.{score}"
                doubts = doubted_labels(check, score)
                where = _stretches_beyond(table, score, losing, rows[beyond])
                yield Finding(
                    outcome=outcome,
                    gate=gate,
                    rows=rows[beyond],
                    reasons=reasons,
                    doubts=doubts,
                    where=where,
                    is_along_ray=isinstance(check, Check) and check.is_along_ray,
                    is_weighted=isinstance(check, Check) and score in check.weighted_flags,
                    is_regional=isinstance(check, Check) and score in check.regional_flags,
                    withholds=isinstance(check, Check) and score in check.per_instance,
                )


def _in_proportion(check: Config, decisions: Iterator[Decision], dynamic_share: np.ndarray) -> Iterator[Decision]:
    """The decisions, with a flag in place of a failure for the clips below `Check.min_dynamic_share`."""
    is_minor = dynamic_share < (check.min_dynamic_share if isinstance(check, Check) else 0)
    for outcome, side, bound, beyond in decisions:
        yield outcome, side, bound, beyond & ~is_minor
        if is_minor.any():
            yield "flag", side, bound, beyond & is_minor


def _masks_need_cameras(table: pa.Table) -> Bool[np.ndarray, " N"]:
    """True where the dynamic masks were derived from the cameras, and no detector confirms them."""
    sources = pc.map_lookup(table["annotators"], "motion", "first").fill_null("")  # pyright: ignore
    texts, indices = distinct_texts(sources)
    is_derived = np.array([text.startswith(DERIVED_MASKS) for text in texts], bool)[indices]
    return is_derived & ~(column(table, "mask_detected") >= MIN_DETECTED)


def _stretches_beyond(
    table: pa.Table, score: str, bounds: list[tuple[Side, float]], rows: Rows
) -> Int32[np.ndarray, " N"]:
    """The stretches of these clips that are beyond a bound; all of a clip that has the score only as a whole."""
    where = np.zeros(len(rows), np.int32)
    for number, name in enumerate(stretches.score_names(score) if len(rows) else ()):
        for side, bound in bounds:
            where[is_beyond(column(table, name)[rows], side, bound)] |= 1 << number
    return np.where(where == 0, np.int32(stretches.ALL), where)


def _apply_reviews(table: pa.Table, findings: list[Finding], reviews: Mapping[str, str]) -> list[Finding]:
    marks = np.array([reviews.get(clip_id, "") for clip_id in table["clip_id"].to_pylist()], object)
    reviewed = []
    for mark, doubts in DOUBTS.items():
        rows = np.flatnonzero(marks == mark)
        reasons = [f"review: a person said {mark}"] * len(rows)
        reviewed.append(Finding(outcome="fail", gate="review", rows=rows, reasons=reasons, doubts=doubts))
    for finding in findings:
        is_score = "." in finding.gate
        stays = [not is_score or mark != "keep" for mark in marks[finding.rows]]
        reasons = [text for text, stay in zip(finding.reasons, stays) if stay]
        chosen = np.array(stays, bool)
        where = None if finding.where is None else finding.where[chosen]
        reviewed.append(replace(finding, rows=finding.rows[chosen], reasons=reasons, where=where))
    return reviewed


def _reason(check: str, score: str, side: Side, bound: float, value: float) -> str:
    """Formats a reason, such as `rigid_flow: rigid_flow_px is 3.1, above 2`."""
    return f"{check}: {score} is {value:.3g}, {side} {bound:g}"


def _judge_facts(table: pa.Table, recipe: CurateRecipe) -> Iterator[Finding]:
    """Rejections that need no score: not annotated, too short, another rate, not in the mixture, or the wrong licence."""
    annotated = _annotated(table)
    missing = np.flatnonzero(~annotated)
    causes = table.select(["status", "reason"]).take(pa.array(missing)).to_pylist()
    texts = [f"{row['status']}: {row['reason']}" if row["reason"] else row["status"] for row in causes]
    yield _rejection("annotation", missing, texts)
    short = np.flatnonzero(annotated & (table["num_frames"].to_numpy() < recipe.min_frames))
    yield _rejection("min_frames", short, [f"min_frames: shorter than {recipe.min_frames} frames"] * len(short))
    if recipe.fps is not None:
        fps = table["fps"].to_numpy()
        other = np.flatnonzero(annotated & ~(np.abs(fps / recipe.fps - 1) <= 0.05))  # NaN is another rate
        yield _rejection(
            "fps", other, [f"fps: is {rate:.3g}, asked for {recipe.fps:g}" for rate in fps[other].tolist()]
        )
    if recipe.mixture:
        dataset = table["dataset"].fill_null("").to_numpy().astype(str)
        unnamed = np.flatnonzero(annotated & ~np.isin(dataset, list(recipe.mixture)))
        yield _rejection("mixture", unnamed, [f"mixture: names no share of {name}" for name in dataset[unnamed]])
    if _judges_licences(recipe):
        refusal = cache(lambda pixels, annotators: licences.refusal(recipe.licences, pixels, annotators))
        terms = zip(table["licence"].to_pylist(), table["annotator_licences"].to_pylist())
        refusals = [refusal(pixels, tuple(annotators or ())) for pixels, annotators in terms]
        refused = np.flatnonzero(annotated & np.array([text != "" for text in refusals], bool))
        yield _rejection("licences", refused, [refusals[row] for row in refused])


def _judges_licences(recipe: CurateRecipe) -> bool:
    return recipe.licences.commercial_ok or recipe.licences.allowed is not None


def _rejection(gate: str, rows: Rows, reasons: list[str]) -> Finding:
    return Finding(outcome="fail", gate=gate, rows=rows, reasons=reasons)


def _annotated(table: pa.Table) -> Bool[np.ndarray, " N"]:
    return pc.equal(table["status"], "annotated").fill_null(False).to_numpy()  # pyright: ignore[reportAttributeAccessIssue]


def _matches(table: pa.Table, name: str, glob: str) -> Bool[np.ndarray, " N"]:
    texts, indices = distinct_texts(table[name])
    return np.array([fnmatchcase(text, glob) for text in texts], bool)[indices]

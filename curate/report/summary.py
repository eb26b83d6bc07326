"""The statistics of a selection: exact counts of all clips, and a sample of scores for the histograms."""

import re
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Bool, UInt64

from ...shared.shards.index import SCORE
from ...shared.shards.kept import kept_lengths
from ..check import OUTCOMES
from ..checks.image import is_listed_score
from ..verdicts.explain import DROPPED, KEPT, PARTLY_USABLE, complaint
from ..verdicts.jitter import count_jittering
from ..verdicts.quality import LOW_QUALITY
from ..verdicts.rules import JudgedTable

_VALUE = r"( is )\S+(, )|(?:looks like|footage of) .*"
"""The part of a reason that differs from clip to clip: the value of a score, or the ID of an original."""


@dataclass(kw_only=True, eq=False)
class Summary:
    """The statistics of a `curate` run: how many clips were kept, flagged or rejected, and why."""

    found: int = 0
    status: Counter[str] = field(default_factory=Counter)
    """How annotation ended: annotated, screened, failed."""
    not_annotated: str = ""
    """Why the first clip without labels has none."""
    partly_used: dict[str, str] = field(default_factory=dict)
    """Video URI -> the part of it that gave no frames, and why."""
    failed_by: Counter[str] = field(default_factory=Counter)
    """The number of annotated clips that each threshold or filter rejects. A clip may count several times."""
    failed_only_by: Counter[str] = field(default_factory=Counter)
    """For each threshold or filter, the number of clips that it alone rejects."""
    flagged_by: Counter[str] = field(default_factory=Counter)
    """For each threshold, the number of clips that it flags, and that nothing rejects."""
    excluded_by: Counter[str] = field(default_factory=Counter)
    """For each threshold, the number of clips in which it excludes a region or an object's motion."""
    not_judged_by: Counter[str] = field(default_factory=Counter)
    """For each threshold that the user set, the number of annotated clips that lack its score."""
    outcome: Counter[str] = field(default_factory=Counter)
    """The number of clips with each final outcome: pass, flag or fail."""
    kept: int = 0
    partial: int = 0
    """Clips that are not kept, but whose usable labels a trainer may use."""
    with_kept_frames: int = 0
    """The number of clips that are partly usable and have a frame range in which no check fails."""
    main_reasons: Counter[str] = field(default_factory=Counter)
    """The number of annotated clips that are not kept, by the check or filter that gave their first reason."""
    main_complaints: Counter[str] = field(default_factory=Counter)
    """The same clips as in `main_reasons`, counted by the plain explanation of their first reason."""
    partial_complaints: Counter[str] = field(default_factory=Counter)
    """The part of `main_complaints` that counts partly usable clips. The other clips are dropped."""
    flag_complaints: Counter[str] = field(default_factory=Counter)
    """The number of kept, flagged clips for each complaint. Only a clip's first reason counts."""
    exclusion_complaints: Counter[str] = field(default_factory=Counter)
    """The same count for the kept clips that have no flag, but of which a region or an object's motion is excluded."""
    untested: Counter[str] = field(default_factory=Counter)
    """For each label, the number of kept clips in which nothing could test it."""
    without_object_motion: int = 0
    """The number of kept clips in which the scene flow of all dynamic objects is excluded."""
    scale_sources: Counter[str] = field(default_factory=Counter)
    """The number of kept clips for each scale source."""
    complaints: dict[str, list[str]] = field(default_factory=dict)
    """The plain explanations for each outcome and threshold, under keys such as `fail image.luminance`."""
    jittering: int = 0
    """The number of clips that fail because their imported cameras jitter."""
    outdated: int = 0
    """The number of clips whose verdict could change if the scores of a newer release were measured."""
    kept_frames: Counter[float] = field(default_factory=Counter)
    """Frame rate -> kept frames."""
    kept_qualities: Counter[float] = field(default_factory=Counter)
    """The number of kept clips with each quality score, which is rounded to two decimals."""
    low_quality: int = 0
    """The number of kept clips whose quality score is below `LOW_QUALITY`."""
    kept_captions: int = 0
    """Kept clips that have a caption."""
    kept_of: Counter[str] = field(default_factory=Counter)
    """Dataset -> kept clips."""
    split: Counter[str] = field(default_factory=Counter)
    """Split -> kept clips."""
    partial_split: Counter[str] = field(default_factory=Counter)
    """Split -> partly usable clips."""
    requested_splits: dict[str, float] = field(default_factory=dict)
    """The fraction that was asked for each held-out split; empty if the splits came with the videos."""
    evaluation: dict[str, list[str]] = field(default_factory=dict)
    """The clip IDs of the evaluation sets `general` and `complex`."""
    composition: dict[str, list[dict[str, Any]]] = field(default_factory=dict)
    """The clip counts by camera motion and other properties; see `curate.corpus.facets.Composition`."""
    newly_kept: int | None = None
    """The number of kept clips that the previous selection did not keep; None if there was none."""
    newly_dropped: int | None = None
    """The number of clips that are dropped, and that the previous selection did not drop."""
    newly_partial: int = 0
    """The number of clips that are partly usable, and that had another verdict in the previous selection."""
    sample: pa.Table | None = None
    """The scores, outcomes and reasons of a random sample of the clips; see `ScoreSample`."""
    _flag_gates: dict[str, str] = field(default_factory=dict)
    """The threshold that gives each reason for a flag, by the reason's text without its value."""

    def count(self, judged: JudgedTable) -> None:
        """Counts a batch's clips by their annotation status, and by the thresholds and filters that they violate."""
        annotated = judged.annotated()
        failures = judged.count_failures()
        self.found += len(judged.table)
        self.jittering += count_jittering(judged)
        _add_counts(self.status, judged.table["status"])
        partly_used = judged.table.filter(pc.greater(pc.utf8_length(judged.table["unused"]), 0))  # pyright: ignore[reportAttributeAccessIssue]
        self.partly_used |= dict(zip(partly_used["source"].to_pylist(), partly_used["unused"].to_pylist()))
        if not self.not_annotated and not annotated.all():
            self.not_annotated = judged.table["reason"][int(annotated.argmin())].as_py() or ""

        for finding in judged.findings:
            rows = finding.rows[annotated[finding.rows]]
            if not len(rows):
                continue
            key = f"{finding.outcome} {finding.gate}"
            self.complaints[key] = sorted({*self.complaints.get(key, ()), complaint(finding.reasons[0])})
            if finding.outcome == "fail":
                self.failed_by[finding.gate] += len(rows)
                self.failed_only_by[finding.gate] += int((failures[rows] == 1).sum())
            elif finding.outcome == "flag":
                self._flag_gates[re.sub(_VALUE, r"\1\2", finding.reasons[0])] = finding.gate
            else:
                self.excluded_by[finding.gate] += len(rows)

    def count_decided(self, table: pa.Table) -> None:
        """Adds a batch of the final selection to the statistics: outcomes, main reasons, and totals of kept clips."""
        for level, number in zip(*np.unique(table["level"].to_numpy(), return_counts=True)):
            self.outcome[OUTCOMES[level]] += int(number)
        kept = table.filter(table["keep"])
        self.kept += len(kept)
        is_partial = table["partial_weight"].to_numpy() > 0
        self.partial += int(is_partial.sum())
        _add_counts(self.partial_split, table["split"].filter(is_partial))
        for reason, number in _count_first_reasons(table.select(["reasons"]).filter(is_partial)).items():
            self.partial_complaints[complaint(reason)] += number

        is_not_kept = table["annotated"].to_numpy() & ~table["keep"].to_numpy()
        not_kept = table.select(["keep", "num_frames", "kept_frames", "reasons"]).filter(is_not_kept)
        self.with_kept_frames += int(np.count_nonzero(kept_lengths(not_kept)))
        for reason, number in _count_first_reasons(not_kept).items():
            self.main_reasons[_extract_check_name(reason)] += number
            self.main_complaints[complaint(reason)] += number

        flagged = table["reasons"].filter(table["level"].to_numpy() == OUTCOMES.index("flag"))
        for reason, number in _count_reasons(flagged).items():
            if reason in self._flag_gates:  # the others are exclusions
                self.flagged_by[self._flag_gates[reason]] += number

        is_flagged = kept["level"].to_numpy() > 0
        for complaints, rows in ((self.flag_complaints, is_flagged), (self.exclusion_complaints, ~is_flagged)):
            for reason, number in _count_first_reasons(kept.select(["reasons"]).filter(rows)).items():
                complaints[complaint(reason)] += number
        _add_counts(self.untested, pc.list_flatten(kept["untested"]))  # pyright: ignore[reportAttributeAccessIssue]

        self.without_object_motion += int(kept["lacks_object_motion"].to_numpy().sum())
        _add_counts(self.scale_sources, kept["scale_source"].drop_null())
        for fps, frames in zip(kept["fps"].to_pylist(), kept["num_frames"].to_pylist()):
            self.kept_frames[fps] += frames
        self.kept_qualities.update(kept["quality"].to_numpy().astype(float).round(2).tolist())
        self.low_quality += int((kept["quality"].to_numpy() < LOW_QUALITY).sum())
        self.kept_captions += len(kept) - kept["caption"].fill_null("").to_pylist().count("")
        _add_counts(self.kept_of, kept["dataset"])
        _add_counts(self.split, kept["split"])

    def compare(self, table: pa.Table, was_kept: Bool[np.ndarray, " N"], was_partial: Bool[np.ndarray, " N"]) -> None:
        """Counts the clips that are newly kept, dropped or partly usable, compared with the previous selection."""
        is_kept = table["keep"].to_numpy()
        is_partial = table["partial_weight"].to_numpy() > 0
        is_lost = ~is_kept & ~is_partial & (was_kept | was_partial)
        self.newly_kept = (self.newly_kept or 0) + int((is_kept & ~was_kept).sum())
        self.newly_dropped = (self.newly_dropped or 0) + int(is_lost.sum())
        self.newly_partial += int((is_partial & ~was_partial).sum())

    @property
    def change(self) -> str:
        """The differences from the previous selection; empty if there was none."""
        if self.newly_kept is None:
            return ""
        partial = f", {self.newly_partial} newly {PARTLY_USABLE}" if self.newly_partial else ""
        return f"{self.newly_kept} newly {KEPT}{partial}, {self.newly_dropped} newly {DROPPED}"

    @property
    def kept_hours(self) -> float:
        return sum(self.kept_frames[fps] / fps for fps in sorted(self.kept_frames)) / 3600

    @property
    def kept_duration(self) -> tuple[str, str]:
        """The duration of the kept clips, as a formatted number and its unit."""
        if self.kept_hours >= 100:  # `.3g` would print 1,000 as 1e+03
            return f"{self.kept_hours:,.0f}", "hours"
        for size, unit in ((1, "hours"), (1 / 60, "minutes")):
            if self.kept_hours >= size:
                return f"{self.kept_hours / size:.3g}", unit
        return f"{3600 * self.kept_hours:.3g}", "seconds"

    def to_dict(self) -> dict[str, Any]:
        """Returns the statistics as a dictionary for JSON, without the scores of single clips."""
        internal = ("sample", "kept_qualities", "low_quality", "excluded_by", "_flag_gates")
        values = {name: value for name, value in vars(self).items() if name not in internal}
        return {name: dict(value) if isinstance(value, Counter) else value for name, value in values.items()}


def _count_first_reasons(table: pa.Table) -> Counter[str]:
    """Counts the clips that have reasons by their first one, without the part that differs from clip to clip."""
    return _count_reasons(pc.list_slice(table["reasons"], 0, 1))  # pyright: ignore[reportAttributeAccessIssue]


def _count_reasons(reasons_by_clip: pa.ChunkedArray) -> Counter[str]:
    """Counts all reasons of some clips, without the part that differs from clip to clip."""
    reasons = pc.list_flatten(reasons_by_clip)  # pyright: ignore[reportAttributeAccessIssue]
    return Counter(pc.replace_substring_regex(reasons, _VALUE, r"\1\2").to_pylist())  # pyright: ignore[reportAttributeAccessIssue]


def _extract_check_name(reason: str) -> str:
    """Extracts the name of the check or filter from a rejection reason.

    A user's custom scores are unrelated to each other, so they keep their full names, such as `image.nsfw`.
    """
    check, _, text = reason.partition(": ")
    gate = f"{check}.{text.rpartition(' is ')[0]}"
    return gate if is_listed_score(gate) else check


def _add_counts(counter: Counter[str], values: pa.ChunkedArray) -> None:
    counter.update({entry["values"]: entry["counts"] for entry in values.value_counts().to_pylist()})


class ScoreSample:
    """A random sample of the annotated clips' scores, for the report's histograms.

    It holds the `size` clips with the smallest hashes, so it does not depend on the order of the clips.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._hashes = np.zeros(0, np.uint64)
        self.rows: pa.Table | None = None

    def add(self, hashes: UInt64[np.ndarray, " N"], judged: JudgedTable) -> None:
        """Merges a batch's annotated clips into the sample, which keeps only the clips with the smallest hashes."""
        wanted = judged.annotated()
        if len(self._hashes) == self._size:
            wanted &= hashes < self._hashes[-1]
        if not wanted.any():
            return

        scores = [name for name in judged.table.column_names if name.startswith(SCORE)]
        table = judged.table.select(["clip_id", *scores]).append_column("level", pa.array(judged.levels()))
        table = table.append_column("reasons", judged.reasons()).filter(pa.array(wanted))
        table = table if self.rows is None else pa.concat_tables([self.rows, table], promote_options="default")

        candidates = np.concatenate((self._hashes, hashes[wanted]))
        order = np.argsort(candidates, kind="stable")[: self._size]
        self._hashes = candidates[order]
        self.rows = table.take(pa.array(order))


class EvaluationSets:
    """Chooses the paper's two evaluation sets from the kept validation clips, with up to `size` clips each.

    `general` is a random sample, and `complex` has the clips with the most motion.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._general: list[str] = []
        self._complex: list[tuple[float, str]] = []

    def add(self, table: pa.Table) -> None:
        """Considers a batch's kept validation clips for the random and the high-motion evaluation set.

        Rows must come in the order of their hashes, so that the first ones are a random sample.
        """
        held_out = pc.and_(table["keep"], pc.equal(table["split"], "validation"))  # pyright: ignore[reportAttributeAccessIssue]
        table = table.select(["clip_id", "complexity"]).filter(held_out)
        ids = table["clip_id"].to_pylist()
        self._general += ids[: self._size - len(self._general)]
        self._complex += zip((-table["complexity"].to_numpy()).tolist(), ids)
        self._complex = sorted(self._complex)[: self._size]

    def sets(self) -> dict[str, list[str]]:
        return {"general": self._general, "complex": [clip_id for _, clip_id in self._complex]}

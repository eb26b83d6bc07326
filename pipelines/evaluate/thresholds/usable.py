"""How good the verdicts are on real errors of annotators: clips with ground truth are judged by their scores alone.

A clip is *usable* if the errors of its labels are within `Usable`. **Precision** is the share of usable clips among the kept ones,
**recall** the share of kept clips among the usable ones.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import numpy as np
from jaxtyping import Bool, Float64
from pydantic import AliasChoices, Field
from scipy.stats import spearmanr

from curate.check import Side, is_beyond, rejecting_bounds
from curate.config import CurateRecipe
from curate.verdicts import rules
from curate.verdicts.rules import FAIL, JudgedTable
from pipelines.evaluate.thresholds import markdown
from shared.config import Config

Share = Annotated[float, Field(ge=0, le=1)]
Positive = Annotated[float, Field(gt=0)]

KINDS: dict[str, tuple[str, Side]] = {
    "depth": ("static_depth.abs_rel", "above"),
    "cover": ("static_depth.coverage", "below"),
    "position": ("cameras.ate_percent", "above"),
    "rotation": ("cameras.rpe_rotation_deg", "above"),
    "masks": ("dynamic.iou", "below"),
    "flow": ("flow.fl", "above"),
}
"""Option of `Usable` -> the metric of `worldreel evaluate labels` that it is a threshold on, and the side on which it is bad."""
LEAST_CLIPS = 8
"""A rank correlation of fewer clips says nothing."""


class Usable(Config):
    """How wrong labels may be that are still worth training on. The aliases are the names of earlier releases."""

    depth: Positive = 0.1
    """Mean relative error of static pixels, scale aligned."""
    cover: Share = 0.2
    """Share of static pixels that have a depth."""
    position: Positive = 2.0
    """Error of the camera's positions after Sim(3), percent of the path; static cameras have none."""
    rotation: Annotated[Positive, Field(validation_alias=AliasChoices("rotation", "turn"))] = 0.25
    """Error of the rotation from frame to frame, degrees."""
    masks: Annotated[Share, Field(validation_alias=AliasChoices("masks", "movers"))] = 0.5
    """IoU of the dynamic pixels."""
    flow: Share = 0.25
    """Share of pixels with a flow error of more than 3 px and 5 %."""

    def beyond(self, errors: Sequence[Mapping[str, float]]) -> dict[str, Bool[np.ndarray, " N"]]:
        """For each kind of error, which clips have too much of it; a clip without the metric has not."""
        return {
            kind: is_beyond(_column(errors, metric), side, getattr(self, kind))
            for kind, (metric, side) in KINDS.items()
        }


@dataclass(frozen=True, kw_only=True)
class GateOnErrors:
    """How one score relates to real errors."""

    score: str
    bound: str
    rejects: int
    rejects_unusable: int
    alone: int
    """Usable clips that no other gate rejects."""
    usable_within: float | None
    """95 % of the usable clips are within this bound."""
    ranks: Mapping[str, float]
    """Kind of error -> Spearman's rank correlation with it; positive: a worse score goes with a larger error."""


def page(
    judged: JudgedTable, errors: Sequence[Mapping[str, float]], recipe: CurateRecipe, usable: Usable, origin: str
) -> str:
    """The tables, as Markdown. `errors` are the metrics of the judged clips, in their order; `origin` says how it was made."""
    beyond = usable.beyond(errors)
    bad = np.any(list(beyond.values()), axis=0)
    dropped = judged.levels() == FAIL
    kept, good, both = int((~dropped).sum()), int((~bad).sum()), int((~dropped & ~bad).sum())
    kinds = [
        (
            kind,
            f"{KINDS[kind][0]} {KINDS[kind][1]} {getattr(usable, kind):g}",
            str(hit.sum()),
            str((hit & dropped).sum()),
        )
        for kind, hit in beyond.items()
    ]
    scores = [
        (
            *(str(value) for value in (gate.score, gate.bound, gate.rejects, gate.rejects_unusable, gate.alone)),
            markdown.number(gate.usable_within),
            *(markdown.number(gate.ranks.get(kind)) for kind in KINDS),
        )
        for gate in gates(judged, errors, recipe, bad)
    ]
    score_head = ("score", "rejects", "clips", "not usable", "usable, alone", "95 % of usable within", *KINDS)
    return f"""# How good the verdicts are on real errors

{origin}

Of {len(bad)} clips {good} are usable; {kept} are kept, {both} of them usable: precision {_share(both, kept)}, recall
{_share(both, good)}. Of {int(bad.sum())} that are not usable {int((bad & dropped).sum())} are rejected.

{markdown.table(("error", "not usable", "clips", "rejected"), kinds)}

{markdown.table(score_head, scores)}

The last columns are Spearman's rank correlations with each error, positive where a worse score goes with a larger error.
"""


def gates(
    judged: JudgedTable, errors: Sequence[Mapping[str, float]], recipe: CurateRecipe, bad: Bool[np.ndarray, " N"]
) -> list[GateOnErrors]:
    """One for each bound that rejects, if some clip has the score."""
    failures = judged.failures()
    gates = []
    for check, score, side, bound in rejecting_bounds(recipe.checks):
        values = rules.column(judged.table, score).astype(np.float64)
        if not np.isfinite(values).any():
            continue
        rejected = [f.rows for f in judged.findings if (f.gate, f.outcome) == (f"{check}.{score}", "fail")]
        rows = np.concatenate([np.zeros(0, np.int64), *rejected])
        gates.append(
            GateOnErrors(
                score=score,
                bound=f"{side} {bound:g}",
                rejects=len(rows),
                rejects_unusable=int(bad[rows].sum()),
                alone=int((~bad[rows] & (failures[rows] == 1)).sum()),
                usable_within=_bound_of_most(values[~bad], side),
                ranks=_ranks(values, side, errors),
            )
        )
    return gates


def _ranks(values: Float64[np.ndarray, " N"], side: Side, errors: Sequence[Mapping[str, float]]) -> dict[str, float]:
    ranks = {}
    for kind, (metric, bad_side) in KINDS.items():
        error = _column(errors, metric)
        both = np.isfinite(values) & np.isfinite(error)
        if both.sum() >= LEAST_CLIPS and np.ptp(values[both]) > 0 and np.ptp(error[both]) > 0:
            correlation: Any = spearmanr(values[both], error[both])
            ranks[kind] = (1 if side == bad_side else -1) * float(correlation.statistic)
    return ranks


def _bound_of_most(values: Float64[np.ndarray, " N"], side: Side) -> float | None:
    """The bound that 95 % of the values are within."""
    values = values[np.isfinite(values)]
    return float(np.quantile(values, 0.05 if side == "below" else 0.95)) if len(values) else None


def _column(errors: Sequence[Mapping[str, float]], metric: str) -> Float64[np.ndarray, " N"]:
    return np.array([clip.get(metric, np.nan) for clip in errors], np.float64)


def _share(part: int, whole: int) -> str:
    return markdown.percent(part / whole) if whole else "–"

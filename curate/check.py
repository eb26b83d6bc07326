"""The base class of checks: scores that are measured once, and thresholds on them that users may change at any time.

`measure` runs when a clip is annotated, and its scores are stored. `curate.verdicts.rules` compares them with the thresholds.
"""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np
from jaxtyping import Bool, Float

from ..shared.config import Config
from ..shared.shards.selection import LABELS

if TYPE_CHECKING:
    from .label_grid import View

Outcome = Literal["pass", "flag", "fail"]
Side = Literal["below", "above"]
Decision = tuple[Outcome, Side, float, Bool[np.ndarray, " N"]]
"""A bound with its outcome and side, and a mask of the clips for which it decides."""
OUTCOMES: tuple[Outcome, ...] = ("pass", "flag", "fail")
"""The outcomes of a check, from best to worst."""

SCENE_FLOW = ("scene_flow",)
MASKS = ("dynamic", *SCENE_FLOW)
DEPTH = ("depth", *SCENE_FLOW)
GEOMETRY = ("cameras", *DEPTH)
FLOW = ("flow", "dynamic", *GEOMETRY)
"""Values for `Check.doubts`: each is a label, with the labels that are computed from it."""

INSTANCE_SEPARATOR = "#"
"""The separator in `NAME#ID`, under which the score of one instance is stored. The threshold of `NAME` judges it."""
MAX_INSTANCES = 256
"""The number of instance IDs with scores of their own, each a column of the index. Higher IDs count only for the whole clip."""

FAST_PX = 20.0
"""The flow, in px a frame at 720 wide, above which errors are judged relative to the flow. Chosen on `mujoco:100-111`: with 20,
scene flow that is 5 % off stays below 1.2 px, and scene flow that is 100 % off above 3.7."""


class Thresholds(Config):
    """The thresholds of a score. A clip without the score is not judged by it."""

    fail_below: float | None = None
    flag_below: float | None = None
    flag_above: float | None = None
    fail_above: float | None = None

    def bounds(self) -> list[tuple[Outcome, Side, float]]:
        """The bounds that are set, those that reject first."""
        bounds: tuple[tuple[Outcome, Side, float | None], ...] = (
            ("fail", "below", self.fail_below),
            ("fail", "above", self.fail_above),
            ("flag", "below", self.flag_below),
            ("flag", "above", self.flag_above),
        )
        return [(outcome, side, bound) for outcome, side, bound in bounds if bound is not None]

    def decisions(self, scores: Float[np.ndarray, " N"]) -> Iterator[Decision]:
        """Yields each bound that is set, with a mask of the scores for which it is the first bound that they violate."""
        undecided = np.ones(len(scores), bool)
        for outcome, side, bound in self.bounds():
            beyond = undecided & is_beyond(scores, side, bound)
            undecided &= ~beyond
            yield outcome, side, bound, beyond


def error_above(bound: float) -> Thresholds:
    """The thresholds of a score that measures an error: it rejects above the bound, and flags above two thirds of it."""
    return Thresholds(flag_above=float(f"{bound * 2 / 3:.2g}"), fail_above=bound)


class Check(Config):
    """The base class of checks. A check has a `Thresholds` (or None) for every score that may decide."""

    complaint: ClassVar[str]
    """What is wrong with a clip beyond the thresholds: a clause in plain words."""
    complaints_by_score: ClassVar[Mapping[str, str]] = {}
    """Score -> a complaint that replaces `complaint` for this score."""
    doubts: ClassVar[tuple[str, ...]] = LABELS
    """The labels that are not trusted in a clip that fails. By default these are all, with the video itself."""
    doubts_by_score: ClassVar[Mapping[str, tuple[str, ...]]] = {}
    """Score -> the labels that replace `doubts` for this score."""
    advice: ClassVar[Mapping[str, str]] = {}
    """Score -> what to do about the clips that it rejects or flags."""
    notices: ClassVar[Mapping[str, tuple[str, ...]]] = {}
    """Score -> the errors that it must detect, by their names in `pipelines.evaluate.thresholds.corrupt`. `worldreel evaluate
    calibrate` measures how many of them the threshold rejects."""
    per_instance: ClassVar[tuple[str, ...]] = ()
    """The scores of scene flow along the viewing ray that are also measured for each instance; see `INSTANCE_SEPARATOR`.
    Even a flag of such a score withholds the doubted motion, though the clip is kept."""
    min_dynamic_share: ClassVar[float] = 0.0
    """A clip with a smaller share of dynamic pixels is only flagged by this check: its objects are too small to cost the rest."""
    is_along_ray: ClassVar[bool] = False
    """Whether a failure doubts scene flow only along the viewing ray. Training then keeps the motion across it."""
    weighted_flags: ClassVar[tuple[str, ...]] = ()
    """The scores whose doubt the weights of the targets express already. Their flags do not make a clip rarer in training."""
    regional_flags: ClassVar[tuple[str, ...]] = ()
    """The scores whose flags doubt the regions in which depth has a low confidence."""
    is_confidence: ClassVar[bool] = False
    """Whether the scores measure errors of labels. They then grade the quality, and `evaluate sweep` scales their thresholds."""

    @staticmethod
    def measure(view: "View") -> Mapping[str, float | None]:
        """Scores by name. None: the clip lacks what the score needs. The names are stored, so they must never change.

        A check whose scores come with the clip measures none.
        """
        return {}


def is_beyond(scores: Float[np.ndarray, " N"], side: Side, bound: float) -> Bool[np.ndarray, " N"]:
    """True where a score violates the bound; False for NaN, which means not measured."""
    return scores < bound if side == "below" else scores > bound


def thresholds_of(check: Config | None) -> dict[str, Thresholds]:
    """The thresholds of a check by score, without those that are switched off; none if the whole check is."""
    return {name: thresholds for name, thresholds in check or () if isinstance(thresholds, Thresholds)}


def doubted_labels(check: Config, score: str) -> tuple[str, ...]:
    """The labels that a failure of this score puts in doubt. The checks of older plug-ins do not derive from `Check`."""
    return check.doubts_by_score.get(score, check.doubts) if isinstance(check, Check) else LABELS


def rejecting_bounds(checks: Config) -> Iterator[tuple[str, str, Side, float]]:
    """(Check, score, side, bound) of every bound that rejects clips."""
    for name, check in checks:
        for score, thresholds in thresholds_of(check).items():
            for outcome, side, bound in thresholds.bounds():
                if outcome == "fail":
                    yield name, score, side, bound

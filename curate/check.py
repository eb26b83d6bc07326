"""Defines the base class of quality checks, and the thresholds on their scores.

A check measures its scores when a clip is annotated, and they are stored. `curate.verdicts.rules` later compares them
with the thresholds, which users may change at any time.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple

import numpy as np
from jaxtyping import Bool, Float
from pydantic import ConfigDict, model_validator

from ..shared.config import Config
from ..shared.labels.exclusions import ACROSS, BEHIND_SCENE, UNSURE_DEPTH, Exclusion, with_dependents

if TYPE_CHECKING:
    from .label_grid import View

Outcome = Literal["pass", "flag", "fail"]
Side = Literal["below", "above"]
OUTCOMES: tuple[Outcome, ...] = ("pass", "flag", "fail")
"""The outcomes of a check, from best to worst."""

EFFECTS = ("fail", "exclude", "flag", "note")
"""What a threshold can do, strongest first: fail the clip, exclude a region, sample it less often, or only report."""

WHOLE_CLIP = with_dependents("video")
FLOW = with_dependents("flow")
GEOMETRY = with_dependents("cameras")
DEPTH = with_dependents("depth")
MASKS = with_dependents("dynamic")
SCENE_FLOW = ("scene_flow",)
ALONG_RAY = ("scene_flow_along",)
"""Values for `Check.doubts`. `WHOLE_CLIP` drops the clip. `ALONG_RAY` excludes only the objects' motion in depth."""

INSTANCE_SEPARATOR = "#"
"""The separator in `NAME#ID`, under which the score of one instance is stored. The threshold of `NAME` judges it."""
MAX_INSTANCES = 256
"""The number of instance IDs that get score columns of their own. Higher IDs count only for the whole clip."""

FAST_PX = 20.0
"""The flow above which errors are judged relative to the flow, in px per frame at a longer side of 720.

Chosen on `mujoco:100-111`: with 20, scene flow that is 5 % off stays below 1.2 px, and scene flow that is 100 % off
stays above 3.7 px.
"""


class Threshold(NamedTuple):
    """One threshold on a score, such as `fail_above=2`, split into its effect, side and value."""

    effect: str
    side: Side
    value: float

    @property
    def name(self) -> str:
        """The name of the option, such as `fail_above`."""
        return f"{self.effect}_{self.side}"

    @property
    def outcome(self) -> Outcome:
        """An exclusion flags no clip: it has removed the faulty part, so nothing is left to inspect."""
        if self.effect == "exclude":
            return "pass"
        return "fail" if self.effect == "fail" else "flag"


class Thresholds(Config):
    """The thresholds of one score. Null switches a threshold off. A clip that lacks the score passes, unless your list
    of videos should have supplied it."""

    fail_below: float | None = None
    """A clip fails the check if its score is below this value."""
    flag_below: float | None = None
    """A clip is flagged, and sampled less often in training, if its score is below this value."""
    flag_above: float | None = None
    """A clip is flagged, and sampled less often in training, if its score is above this value."""
    fail_above: float | None = None
    """A clip fails the check if its score is above this value."""

    fits_one_line: ClassVar[bool] = True

    def active(self) -> list[Threshold]:
        """Lists the thresholds that are not switched off, by severity: fail, exclude, flag, note."""
        thresholds = []
        for effect in EFFECTS:
            for side in ("below", "above"):
                value = vars(self).get(f"{effect}_{side}")
                if value is not None:
                    thresholds.append(Threshold(effect, side, value))
        return thresholds


class RegionThresholds(Thresholds):
    """Thresholds that can also exclude just the faulty depth region or object motion, and keep the clip."""

    model_config = ConfigDict(from_attributes=True)  # accepts plain `Thresholds`
    exclude_above: float | None = None
    """If the score is above this value, training ignores the affected region, but still uses the rest of the clip."""

    always_shown: ClassVar = ("exclude_above",)


class NoteThresholds(Thresholds):
    """The thresholds of a score that is worth reporting, but that need not change how often a clip is sampled."""

    model_config = ConfigDict(from_attributes=True)
    note_above: float | None = None
    """If the score is above this value, the clip is reported as flagged, but its sampling weight stays the same."""


def error_above(threshold: float) -> Thresholds:
    """Builds thresholds that fail a clip if its error exceeds `threshold`, and flag it from two thirds of that."""
    return Thresholds(flag_above=float(f"{threshold * 2 / 3:.2g}"), fail_above=threshold)


class Check(Config):
    """The base class of quality checks. A subclass has a `Thresholds | None` field for each score that it judges."""

    complaint: ClassVar[str]
    """What is wrong with a clip beyond the thresholds: a clause in plain words."""
    complaints_by_score: ClassVar[Mapping[str, str]] = {}
    """Score -> a complaint that replaces `complaint` for this score."""
    content: ClassVar[Mapping[str, tuple[str, str]]] = {}
    """The scores that describe a clip's content, each with its complaints for a low and a high value. Their
    thresholds are filters: a clip that fails one is dropped."""
    doubts: ClassVar[tuple[str, ...]] = WHOLE_CLIP
    """The labels that are excluded from training if a clip fails this check. By default, the whole clip is dropped."""
    doubts_by_score: ClassVar[Mapping[str, tuple[str, ...]]] = {}
    """Score -> the labels that replace `doubts` for this score."""
    depth_region: ClassVar[Exclusion] = UNSURE_DEPTH
    """The pixels that `RegionThresholds.exclude_above` excludes, if the check judges depth."""
    advice: ClassVar[Mapping[str, str]] = {}
    """For some scores, a note that tells the user what to do about the clips that the score rejects or flags."""
    notices: ClassVar[Mapping[str, tuple[str, ...]]] = {}
    """Score -> the errors that it must detect, by their names in `pipelines.evaluate.thresholds.corrupt`. `worldreel
    evaluate calibrate` measures how many of them the threshold rejects."""
    is_confidence: ClassVar[bool] = False
    """Whether the scores are label errors, which grade a clip's quality and whose thresholds a sweep scales."""
    exceptions: ClassVar[Mapping[str, str]] = {}
    """Maps a score to a variant that judges only some clips. Setting the first's `fail_above` disables the variant."""

    @model_validator(mode="before")
    @classmethod
    def _switch_off_variants(cls, options: Any) -> Any:
        """Switches off the variant of each score that `options` set, because it would reject at its own threshold."""
        if not isinstance(options, dict):
            return options
        return {variant: None for score, variant in cls.exceptions.items() if score in options} | options

    def implied_by(self, path: str, value: Any) -> dict[str, Any]:
        """Switches off the variant of a score whose `fail_above` the user overrides with `--set path=value`."""
        score, _, threshold = path.partition(".")
        if score in self.exceptions and threshold in ("", "fail_above"):
            return {self.exceptions[score]: None}
        return {}

    @classmethod
    def is_built_in(cls) -> bool:
        return cls.__module__.startswith(f"{__package__}.")

    @staticmethod
    def measure(view: "View") -> Mapping[str, float | None]:
        """Returns the clip's scores by name, with None for a score that cannot be measured.

        The names are stored in the shards, so they must never change. A check need not override this method if an
        annotator provides its scores.
        """
        return {}


def is_beyond(scores: Float[np.ndarray, " N"], side: Side, threshold: float) -> Bool[np.ndarray, " N"]:
    """Marks the scores that violate a threshold. NaN means that a score was not measured, and is never marked."""
    return scores < threshold if side == "below" else scores > threshold


def thresholds_of(check: Config | None) -> dict[str, Thresholds]:
    """Returns a check's thresholds by score name. Scores and checks that are switched off have none."""
    return {name: thresholds for name, thresholds in check or () if isinstance(thresholds, Thresholds)}


def tightening(check: Check, score: str, threshold: Threshold) -> float:
    """Returns by how much a threshold is stricter than its default, in the unit of the score.

    The result is negative for a looser threshold, and infinite for one that is switched off by default.
    """
    field = type(check).model_fields.get(score)
    default = getattr(field and field.default, threshold.name, None)
    if default is None:
        return math.inf
    return default - threshold.value if threshold.side == "above" else threshold.value - default


def is_filter(check: Check, score: str, threshold: Threshold) -> bool:
    """Returns whether a threshold that the user has set is a filter, which withholds clips from every consumer.

    A threshold that judges only some labels is none: it says which labels are wrong, and not which clips are unwanted.
    Nor is a default that the user has loosened, because it was changed to get more clips.
    """
    labels, _ = describe_failure(check, score, threshold.side)
    return "video" in labels and tightening(check, score, threshold) >= 0


def describe_failure(check: Check, score: str, side: Side) -> tuple[tuple[str, ...], str]:
    """Looks up what it means for a clip if one of its scores fails a threshold on the given side.

    Returns:
        The labels to exclude from training, and the explanation for the user, such as "the frames are too dark".
    """
    if score in check.content:
        return WHOLE_CLIP, check.content[score][side == "above"]

    # A threshold on a user's own score, or on the good side of an error, is a filter and drops the whole clip.
    field = type(check).model_fields.get(score)
    bad_sides = set()
    if field and isinstance(field.default, Thresholds):
        bad_sides = {threshold.side for threshold in field.default.active()}
    if field is None or (bad_sides and side not in bad_sides):
        return WHOLE_CLIP, f"the score {score} is {side} its threshold"

    labels = check.doubts_by_score.get(score, check.doubts)
    if labels == ALONG_RAY:
        labels = ("scene_flow",)
    elif "scene_flow" in labels:
        labels = (*labels, ACROSS)
    return labels, check.complaints_by_score.get(score) or getattr(check, "complaint", "")


def describe_thresholds(check: Check, score: str, *, all_fail: bool) -> list[str]:
    """Returns help text that says what each threshold of a score does, as in "fail_above: drops the clip."

    Unset thresholds are listed too. With `all_fail`, as for the option `keep=pass`, every threshold fails a clip.
    """
    thresholds = dict(check).get(score)
    if not isinstance(thresholds, Thresholds):
        return []

    thresholds_by_effect = defaultdict[str, list[str]](list)
    for name in type(thresholds).model_fields:
        effect, _, side = name.partition("_")
        labels, _ = describe_failure(check, score, "above" if side == "above" else "below")
        thresholds_by_effect[_describe_effect(check, "fail" if all_fail else effect, labels)].append(name)

    return [f"{', '.join(names)}: {effect}." for effect, names in thresholds_by_effect.items()]


def _describe_effect(check: Check, effect: str, labels: tuple[str, ...]) -> str:
    """Says, for the help text, what happens to a clip that crosses a `note`, `flag`, `exclude` or `fail` threshold."""
    if effect == "note":
        return "reports the clip as flagged, without changing its weight"
    if effect == "flag":
        return "flags the clip, so that training samples it less often (see flagged_weight)"
    if "video" in labels:
        return "drops the clip"

    if effect == "exclude" and check.depth_region == BEHIND_SCENE:
        return "keeps the clip, and excludes the depth and scene flow of the pixels behind the background"
    if effect == "exclude" and "depth" in labels:
        return "keeps the clip, and excludes its low-confidence depth"
    if effect == "exclude":
        part = "scene flow" if ACROSS in labels else "motion in depth"
        return f"keeps the clip, and excludes the {part} of the objects that exceed the threshold"

    label_names = ", ".join(label for label in labels if label != ACROSS)
    return f"excludes {label_names} from training; the other labels stay usable"


def rejecting_thresholds(checks: Config) -> Iterator[tuple[str, str, Side, float]]:
    """Yields the check name, score name, side and value of every `fail_above` and `fail_below` that is set."""
    for name, check in checks:
        for score, thresholds in thresholds_of(check).items():
            for effect, side, threshold in thresholds.active():
                if effect == "fail":
                    yield name, score, side, threshold

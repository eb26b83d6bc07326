"""Compares the verdicts of `curate` with the errors that labels have against filmed ground truth."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
from jaxtyping import Bool, Float32

from curate.check import OUTCOMES
from curate.config import CurateRecipe
from curate.verdicts.quality import quality
from curate.verdicts.rules import JudgedTable
from pipelines.evaluate.ground_truth.filmed import Filmed
from pipelines.evaluate.labels import errors, report
from pipelines.evaluate.thresholds import agreement, markdown
from shared.shards.selection import LABELS

Labels = Mapping[str, bool]
"""For each label that has ground truth, whether it is right. `coverage` counts as a label of its own."""

_MEASURED_BY = {"cameras": ("ate_cm",), "depth": ("abs_rel",), "dynamic": ("jaccard", "false_dynamic")}
_WRONG_BY = {"cameras": ("trajectory", "rotation"), "depth": ("depth",), "dynamic": ("masks",)}
_MARKS = {"cameras": "wrong camera", "depth": "wrong depth", "coverage": "wrong depth", "dynamic": "wrong mask"}
_COUNTS = (
    "recordings",
    "clips",
    "right",
    "kept",
    "kept that are right",
    "right that are kept",
    "right that are flagged",
)


def right_labels(
    run: Path, sequences: Mapping[str, Filmed], static: Collection[str]
) -> Iterator[tuple[str, str, Labels]]:
    """The id, the sequence and the right labels of each clip that has ground truth. Prints what the run lacks."""
    rows, omitted = report.index_rows(run, sequences)
    for sentence in omitted:
        print(sentence)
    for name, clip, truth in report.clips_with_truth(run, rows, sequences, static):
        measured = errors.measure(clip, truth)
        if errors.has_ground_truth(measured):
            wrong = set(errors.wrong_labels(measured))
            known = [label for label, figures in _MEASURED_BY.items() if not measured.keys().isdisjoint(figures)]
            right = {label: wrong.isdisjoint(_WRONG_BY[label]) for label in known}
            yield clip.id, name, right | {"coverage": "coverage" not in wrong}


def page(
    judged: JudgedTable, labels: Sequence[Labels], held_out: Bool[np.ndarray, " N"], recipe: CurateRecipe, command: str
) -> str:
    """As Markdown. `labels` and `held_out` are in the order of the judged clips."""
    marks = np.array([next((m for label, m in _MARKS.items() if not one.get(label, True)), "keep") for one in labels])
    right, level, graded = marks == "keep", judged.levels(), quality(judged, recipe)
    kept = level <= OUTCOMES.index(recipe.keep)
    splits = {"held out": held_out, "others": ~held_out} if held_out.any() else {}
    counts = [
        (
            name,
            *(str(np.count_nonzero(rows & clips)) for clips in (rows, right, kept)),
            _part(right[rows & kept]),
            _part(kept[rows & right]),
            _part(level[rows & right] == OUTCOMES.index("flag")),
            markdown.number(_ranking(graded[rows], right[rows])),
        )
        for name, rows in (splits | {"all": np.ones_like(held_out)}).items()
    ]
    parts = [
        "# Verdicts and filmed ground truth",
        f"Made by `{command}`. A clip is right if all its labels meet the thresholds of the benchmark on filmed footage.",
        markdown.table((*_COUNTS, "quality AUC"), counts),
        "The AUC is the probability that a right clip has a higher quality than a wrong one; 0.5 is chance.",
        "## Each label",
        markdown.table(("label", "trusted that are right", "right that are trusted"), _labels(judged, labels, recipe)),
        agreement.details(judged, marks, recipe, "the ground truth"),
    ]
    return "\n\n".join(parts) + "\n"


def _labels(judged: JudgedTable, labels: Sequence[Labels], recipe: CurateRecipe) -> Iterator[tuple[str, str, str]]:
    by_label: dict[str, np.ndarray] = dict(zip(LABELS, judged.trusted(recipe.keep).T))
    for label in _MEASURED_BY:
        trusted = by_label[label][[label in one for one in labels]]
        right = np.array([one[label] for one in labels if label in one], bool)
        yield label, _part(right[trusted]), _part(trusted[right])


def _ranking(graded: Float32[np.ndarray, " N"], right: Bool[np.ndarray, " N"]) -> float | None:
    """The area under the ROC curve; None unless there are both right and wrong clips."""
    if right.all() or not right.any():
        return None
    wrong = np.sort(graded[~right])
    below = np.searchsorted(wrong, graded[right], "left") + np.searchsorted(wrong, graded[right], "right")
    return float(below.mean() / (2 * len(wrong)))


def _part(true: Bool[np.ndarray, " N"]) -> str:
    return f"{true.sum()} of {len(true)}"

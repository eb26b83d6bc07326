"""Counts the clips that lack a score which would judge them."""

from collections import Counter

import numpy as np

from ...shared import shards
from ...shared.errors import InputError
from ...shared.shards.index import SCORE
from ..check import thresholds_of
from ..checks import Checks
from ..checks.image import is_supplied_score
from ..checks.one_shot import SUSPECTED_CUT
from ..config import CurateRecipe, suggest_word
from . import rules
from .rules import JudgedTable

_NEWER = {"depth_held_out": "depth_error", "num_dynamic_instances": "mask_detected"}
"""Maps a score to a newer one that is measured with it. A clip that has only the first is outdated."""
_OTHERS = ("luminance", "transition_share", "cut", "num_cuts", "static_cover", "parallax", "relief")
_SCORES = (*_NEWER, *_NEWER.values(), *_OTHERS)
COLUMNS = tuple(SCORE + score for score in _SCORES)


def count_outdated(judged: JudgedTable) -> int:
    """Counts the clips of older releases whose verdict could change if their missing scores were measured."""
    has = {name: ~np.isnan(rules.column(judged.table, name)) for name in _SCORES}
    is_old = np.any([has[old] & ~has[new] for old, new in _NEWER.items()], axis=0)
    may_be_saved = is_old & (judged.levels() == rules.FAIL)
    may_hold_transition = has["luminance"] & ~has["transition_share"]  # only clips of videos have a luminance
    may_hold_cut = (rules.column(judged.table, "cut") > SUSPECTED_CUT) & ~has["num_cuts"]
    travels = rules.column(judged.table, "parallax") > 0
    may_be_flat = travels & (rules.column(judged.table, "static_cover") > 0) & ~has["relief"]
    may_be_flat &= ~has["num_cuts"]  # that score is as new, so the clip has too little depth to measure its relief
    return int((judged.is_chosen & (may_be_saved | may_hold_transition | may_hold_cut | may_be_flat)).sum())


def count(judged: JudgedTable, recipe: CurateRecipe) -> Counter[str]:
    """Counts the clips that a user's threshold cannot judge, because they have no value for its score.

    Returns a count for each `check.score`. Default thresholds are ignored, because many of them are meant only for
    clips with certain labels.
    """
    annotated = judged.annotated()
    defaults = dict(Checks())
    counts = Counter[str]()
    for checks, rows in rules.group_rows_by_thresholds(judged.table, recipe):
        for name, check in checks:
            for score, thresholds in thresholds_of(check).items():
                is_default = thresholds == thresholds_of(defaults[name]).get(score)
                if thresholds.active() and not is_default:
                    lacks = annotated & np.isnan(rules.column(judged.table, score))
                    counts[f"{name}.{score}"] += int(lacks[rows].sum())
    return +counts


def check_names(dataset_folder: str, counts: Counter[str], num_annotated: int) -> None:
    """Raises InputError if the user set a threshold on a score that they supply, but no clip has it.

    `counts` has the number of clips that lack each score.
    """
    for gate, num_missing in counts.items():
        if num_missing == num_annotated and is_supplied_score(gate):
            score = gate.partition(".")[2]
            columns = next(shards.iter_index(dataset_folder)).column_names
            others = {name.removeprefix(SCORE) for name in columns if name.startswith(SCORE)} - {score}
            suggestion = suggest_word(score, others)
            raise InputError(
                f"checks.{gate}: no clip of {dataset_folder} has this score{suggestion}; add the column {SCORE}{score} "
                f"to the list of videos and run `worldreel annotate` again, or --set checks.{gate}=null"
            )

"""Counts the clips that a threshold of the user's lets pass only because they lack its score."""

import difflib
from collections import Counter

import numpy as np

from ...shared import shards
from ...shared.errors import InputError
from ...shared.shards.index import SCORE
from ..check import thresholds_of
from ..checks import Checks
from ..checks.image import is_listed_score
from ..config import CurateRecipe
from . import rules
from .rules import JudgedTable


def count(judged: JudgedTable, recipe: CurateRecipe) -> Counter[str]:
    """Gate -> annotated clips without its score. Default thresholds are left out: many are meant for some labels only."""
    annotated = judged.annotated()
    defaults = dict(Checks())
    counts = Counter[str]()
    for checks, rows in rules.checks_of_rows(judged.table, recipe):
        for name, check in checks:
            for score, thresholds in thresholds_of(check).items():
                if thresholds.bounds() and thresholds != thresholds_of(defaults[name]).get(score):
                    lacks = annotated & np.isnan(rules.column(judged.table, score))
                    counts[f"{name}.{score}"] += int(lacks[rows].sum())
    return +counts


def check_names(out_uri: str, counts: Counter[str], num_annotated: int) -> None:
    """Raises InputError for a threshold whose name is neither an option nor a score of any clip: it is likely misspelled."""
    for gate, number in counts.items():
        if number == num_annotated and is_listed_score(gate):
            score = gate.partition(".")[2]
            columns = next(shards.iter_index(out_uri)).column_names
            others = {name.removeprefix(SCORE) for name in columns if name.startswith(SCORE)} - {score}
            meant = "".join(f" (did you mean {name}?)" for name in difflib.get_close_matches(score, others, 1))
            raise InputError(
                f"checks.{gate}: no clip of {out_uri} has this score{meant}; add the column {SCORE}{score} to the list of videos "
                f"and run `worldreel annotate` again, or --set checks.{gate}=null"
            )

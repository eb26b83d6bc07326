"""The reference of checks, from the `Check` classes."""

from collections.abc import Iterator

from worldreel.curate import retired_scores
from worldreel.curate.check import Check, Thresholds, describe_thresholds
from worldreel.curate.checks import Checks

from . import options
from .markdown import summary, table

_INTRODUCTION = """\
This page lists the [scores and checks](../concepts.md#scores-checks-and-the-selection) by which `worldreel curate` judges a clip.
[Change a threshold](../curate.md#change-a-threshold) shows how to adjust or turn off each of them.

`flag_above` and `flag_below` flag a clip, so that training samples it less often (see the option `flagged_weight`). The tables
give the effect of every other threshold. If a threshold excludes some labels from training, the other labels stay usable.
A score without default thresholds has no effect until you set one."""
_APPENDIX = (
    "Only clips that were labeled by older versions have these scores. `curate` still judges such clips by them."
)
_COLUMNS = ("Score", "What it measures", "Default thresholds and their effects")
_RETIRED_NOTICE = " Only clips labeled by older versions have this score."
"""A sentence of the options' descriptions that the appendix does not need to repeat."""


def blocks() -> Iterator[str]:
    """Yields the Markdown blocks of the reference page of quality checks, with a table of scores for each check."""
    yield "# Checks"
    yield _INTRODUCTION
    retired_rows = []
    for name, check in Checks():
        if check is None:
            continue
        rows = []
        for score in type(check).model_fields:
            description = " ".join(options.describe(type(check), score).split())
            effects = _list_effects(check, score)
            if _is_retired(check, score):
                retired_rows.append((f"`{name}.{score}`", description.replace(_RETIRED_NOTICE, ""), effects))
            else:
                rows.append((f"`{score}`", description, effects))
        if rows:
            yield f"## `{name}`"
            yield summary(type(check))
            yield table(_COLUMNS, rows)

    yield "## Appendix: retired scores"
    yield _APPENDIX
    yield table(_COLUMNS, retired_rows)


def _is_retired(check: Check, score: str) -> bool:
    """Tells whether a score is declared among the code for earlier releases."""
    return any(
        base.__module__ == retired_scores.__name__ and score in base.__annotations__ for base in type(check).__mro__
    )


def _list_effects(check: Check, score: str) -> str:
    """Formats the table cell that lists a score's default thresholds and what each of them does to a clip."""
    thresholds = getattr(check, score)
    if not isinstance(thresholds, Thresholds):
        return "none"

    effects = {}
    for line in describe_thresholds(check, score, all_fail=False):
        names, _, effect = line.partition(": ")
        effects |= dict.fromkeys(names.split(", "), effect)
    lines = [_describe_threshold(name, value, effects[name]) for name, value in thresholds if value is not None]
    return "<br>".join(lines) or "none"


def _describe_threshold(name: str, value: float, effect: str) -> str:
    """Formats a threshold with its effect, leaving out what the page's introduction says about all thresholds."""
    setting = f"`{name}={value:g}`"
    if name.startswith("flag_"):
        return setting
    return f"{setting} {effect.replace(' from training; the other labels stay usable', '')}"

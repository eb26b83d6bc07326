"""The reference of checks, from the `Check` classes."""

from collections.abc import Iterator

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


def blocks() -> Iterator[str]:
    """Yields the Markdown blocks of the reference page of quality checks, with a table of scores for each check."""
    yield "# Checks"
    yield _INTRODUCTION
    for name, check in Checks():
        if check is not None:
            yield f"## `{name}`"
            yield summary(type(check))
            scores = type(check).model_fields
            rows = (
                (f"`{score}`", options.describe(type(check), score), _list_effects(check, score)) for score in scores
            )
            yield table(("Score", "What it measures", "Default thresholds and their effects"), rows)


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

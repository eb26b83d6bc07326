"""The reference of checks, from the `Check` classes."""

from collections.abc import Iterator

from worldreel.curate.check import Check, Thresholds, describe_thresholds
from worldreel.curate.checks import Checks

from . import options
from .markdown import summary, table

_INTRODUCTION = """\
While `worldreel annotate` labels a clip, it measures *scores*, which estimate the quality of the labels without ground truth.
A *check* is a group of related scores. `worldreel curate` compares each score with its thresholds to decide what to train on.
If a clip lacks a score, that score's thresholds do not apply to the clip. [Curate a dataset](../curate.md) explains the results.

To change a threshold, pass `--set checks.CHECK.SCORE.THRESHOLD=VALUE` to `curate`. The value `null` turns off a threshold,
a score or a whole check, as in `--set checks.coverage=null`. A score without default thresholds has no effect until you set one."""


def blocks() -> Iterator[str]:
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
    thresholds = getattr(check, score)
    if not isinstance(thresholds, Thresholds):
        return "none"
    effects = {}
    for line in describe_thresholds(check, score, all_fail=False):
        names, _, effect = line.partition(": ")
        effects |= dict.fromkeys(names.split(", "), effect)
    return (
        "<br>".join(f"`{name}={value:g}` {effects[name]}" for name, value in thresholds if value is not None) or "none"
    )

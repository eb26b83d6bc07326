"""What earlier releases stored otherwise: the names of checks and scores, and the marks of reviews."""

from collections.abc import Mapping
from typing import Any

from shared.old_names import FORMER_SCORES
from shared.shards.selection import has_selection, iter_selection

FORMER_CHECKS = {"picture": "image", "things": "instances"}


def rename_checks(options: Any) -> Any:
    """Merges the options of renamed checks and scores into today's.

    `old_options` cannot do this: it would replace all thresholds of a check where `--set` names one.
    """
    if not isinstance(options, dict):
        return options
    with_scores = {key: _rename(options[key], FORMER_SCORES) for key in {"things", "instances"} & set(options)}
    return _rename(options | with_scores, FORMER_CHECKS)


def former_scores(scores: Mapping[str, Any]) -> dict[str, Any]:
    """The renamed scores under their former names, which programs that read clips may still use."""
    return {old: scores.get(new) for old, new in FORMER_SCORES.items()}


def marks_in_selection(out_uri: str) -> dict[str, str]:
    """The marks that rejected clips, from their reasons. Earlier releases kept no other record, and none of the mark `keep`."""
    if not has_selection(out_uri):
        return {}
    prefix = "review: a person said "
    return {
        row["clip_id"]: reason.removeprefix(prefix)
        for rows in iter_selection(out_uri, ["clip_id", "reasons"])
        for row in rows
        for reason in row["reasons"]
        if reason.startswith(prefix)
    }


def _rename(options: Any, names: dict[str, str]) -> Any:
    if not isinstance(options, dict):
        return options
    current = {name: value for name, value in options.items() if name not in names}
    return _merge(current, {new: options[old] for old, new in names.items() if old in options})


def _merge(options: Any, changes: Any) -> Any:
    if not (isinstance(options, dict) and isinstance(changes, dict)):
        return changes
    return options | {name: _merge(options.get(name), value) for name, value in changes.items()}

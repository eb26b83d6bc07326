"""Finds the differences between the records of two versions, and describes each."""

import json
import math
from collections.abc import Iterator
from typing import Any

import numpy as np

from tests.benchmarks.comparison.record import SUBJECT, Fingerprint, Record

SHORT_TEXT = 50
"""Longer values are printed one below the other."""


def list_differences(before: Record, after: Record) -> dict[str, list[str]]:
    """Returns the differences under each heading that has any."""
    differences = {}
    for heading in before | after:
        if heading not in before or heading not in after:
            differences[heading] = ["is new" if heading in after else "is gone"]
        elif before[heading].get(SUBJECT) != after[heading].get(SUBJECT):
            continue  # another heading reports that
        elif lines := list(_compare_values(before[heading], after[heading])):
            differences[heading] = lines
    return differences


def _compare_values(before: dict[str, Any], after: dict[str, Any]) -> Iterator[str]:
    for name in before | after:
        if name not in after:
            yield f"{name}: is gone, was {_show(before[name])}"
        elif name not in before:
            yield f"{name}: is new, {_show(after[name])}"
        elif before[name] != after[name]:
            yield f"{name}: {describe_change(before[name], after[name])}"


def describe_change(before: Any, after: Any) -> str:
    are_arrays = isinstance(before, Fingerprint) and isinstance(after, Fingerprint)
    if are_arrays and (before.dtype, before.shape) == (after.dtype, after.shape):
        return _describe_array_change(before, after)

    old, new = _show(before), _show(after)
    if max(len(old), len(new)) <= SHORT_TEXT:
        return f"was {old}, is {new}"
    return f"differs\n  was {old}\n  is  {new}"


def _describe_array_change(before: Fingerprint, after: Fingerprint) -> str:
    """Says how many values differ and by how much. For a large array, both figures are estimated from its sample."""
    old, new = before.sample.astype(float), after.sample.astype(float)
    differs = (old != new) & ~(np.isnan(old) & np.isnan(new))
    is_sampled = len(old) < math.prod(before.shape)
    if not differs.any():
        return "very few values differ" if is_sampled else "the values are equal, but their bytes differ"

    if is_sampled:
        count = f"about {100 * differs.mean():.3g}% of the values differ"
    else:
        count = f"{differs.sum()} of {len(old)} values differ"
    if before.dtype == "bool":
        return f"{count} ({old.mean():.2%} were true, {new.mean():.2%} are)"

    changes = np.abs(new[differs] - old[differs])
    magnitude = np.abs(np.nan_to_num(old, posinf=0, neginf=0)).mean()
    return f"{count}, by {changes.mean():.2g} on average and up to {changes.max():.2g} (mean magnitude {magnitude:.2g})"


def _show(value: Any) -> str:
    if isinstance(value, Fingerprint):
        return f"{value.dtype}{list(value.shape)}"
    return value if isinstance(value, str) and value else json.dumps(value, ensure_ascii=False)

"""The versions of the cutting rules. A dataset folder keeps its version, because its clips' IDs depend on it."""

from collections.abc import Collection
from typing import Any, Literal

Rule = Literal["transitions", "edits", "confirm", "upright", "whole_shots", "soft_bars", "bridge_drops", "keep_fps"]

FIRST_VERSIONS: dict[Rule, int] = {
    "transitions": 2,
    "edits": 3,
    "confirm": 4,
    "upright": 4,
    "whole_shots": 4,
    "soft_bars": 4,
    "bridge_drops": 5,
    "keep_fps": 6,
}
"""The version that added each rule. Version 1 has none of them, and a new rule begins a new version."""
LATEST = max(FIRST_VERSIONS.values())


def to_options(rules: Collection[Rule]) -> dict[str, Any]:
    """Returns the values of `cut.rules` and `cut.rules_off` that apply exactly these rules, with the lowest version."""
    version = max((FIRST_VERSIONS[rule] for rule in rules), default=1)
    off = [rule for rule, first in FIRST_VERSIONS.items() if first <= version and rule not in rules]
    return {"rules": version, "rules_off": off}

"""Says whether a label is measured, imported or estimated. Other code reads `clip.origins`.

Whatever makes a label records its `origin`, and shards store it. A label that says nothing is an estimate. Whether its
meters are measured is another question, which `scale.py` answers.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

IMPORTED = "has_imported_cameras"
"""The score that tells readers of the index that a clip's cameras are imported."""


class Origin(StrEnum):
    """Where a label comes from, which decides how it is corrected and judged."""

    MEASURED = "measured"
    """Ground truth from a calibration, a sensor or a renderer."""
    IMPORTED = "imported"
    """Another tool's result, which came with the video."""
    ESTIMATED = "estimated"
    """The result of a labeling stage, a video model or a repair."""


@dataclass(frozen=True, kw_only=True)
class Origins:
    """The origin of each of a clip's labels. It is None if the clip lacks the label."""

    cameras: Origin | None
    """Imported cameras remain imported when they are refined."""
    raw_depth: Origin | None
    """The depth before its alignment. A stored clip has lost it, but its provenance says whether a stage gave it."""
    depth: Origin | None
    instances: Origin | None
    """The object masks before it is known which objects move."""


def is_from_stage(label: str, provenance: Mapping[str, Any]) -> bool:
    """Returns whether a clip's provenance says that a labeling stage gave this label."""
    return any(label in stage.get("labels", ()) for stage in provenance.values())

"""Decides whether each of a clip's labels is measured, imported or estimated. Other code reads `clip.origins`.

An origin follows from what a clip records anyway, so it is neither stored in shards nor part of a cache key.
Whether a label's meters are measured is another question, which `scale.py` answers.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

IMPORTED = "has_imported_cameras"
"""The score that marks a clip whose cameras another tool has estimated. Its depth and masks may be imported too."""
SCORES_OF_ESTIMATES = ("luminance", "depth_held_out", "depth_agreement", "network_agreement")
"""Scores that ground truth never has. Only plain videos get the first, and only estimated depth gets the others."""
_METRIC_NETWORKS = ("moge2", "transformers(", "map_anything", "depth_anything_3")
"""The name prefixes of the built-in annotators whose networks predict metric scale."""
_DATASETS_OF_POSES = ("capture", "realestate10k", "spatialvid")
"""The built-in dataset readers that may give cameras without depth."""


class Origin(StrEnum):
    """Where a label comes from, which decides how it is corrected and judged."""

    MEASURED = "measured"
    """Ground truth from a sensor or a renderer, or a label that is treated as such."""
    IMPORTED = "imported"
    """Another tool's result, which came with the video."""
    ESTIMATED = "estimated"
    """The result of a labeling stage, which may run an external model."""


@dataclass(frozen=True, kw_only=True)
class Origins:
    """The origin of each of a clip's labels. It is None if the clip neither has the label nor records its origin."""

    cameras: Origin | None
    """Imported cameras remain imported when they are refined."""
    raw_depth: Origin | None
    """The depth before its alignment. It counts as measured if its source does not let geometry correct it.

    A stored clip records only whether a stage gave it, and it then counts as estimated.
    """
    depth: Origin | None
    """The final depth. It counts as measured if it states no confidence, as ground truth does.

    That also holds for a few estimates, such as the depth of a single frame or of a generated clip. Do not report
    this value to users.
    """
    instances: Origin | None
    """The object masks before it is known which objects move."""

    @classmethod
    def derive(
        cls,
        sources: Mapping[str, str],
        scores: Mapping[str, float],
        provenance: Mapping[str, Any],
        *,
        may_correct_raw_depth: bool,
        has_depth_confidence: bool,
    ) -> "Origins":
        """Derives the origins from a clip's records. `sources` has the `source` of each label that the clip holds."""

        def of_label(name: str, *, is_measured: bool) -> Origin | None:
            if name not in sources:
                return None
            if is_measured:
                return Origin.MEASURED
            is_from_file_of_cameras = IMPORTED in scores and sources[name] == sources.get("cameras")
            return Origin.IMPORTED if is_from_file_of_cameras else Origin.ESTIMATED

        raw_depth = of_label("raw_depth", is_measured=not may_correct_raw_depth)
        if raw_depth is None and is_from_stage("raw_depth", provenance):
            raw_depth = Origin.ESTIMATED
        has_true_instances = IMPORTED not in scores and not is_from_stage("instances", provenance)
        return cls(
            cameras=_of_cameras(sources.get("cameras"), scores, provenance),
            raw_depth=raw_depth,
            depth=of_label("depth", is_measured=not has_depth_confidence),
            instances=of_label("instances", is_measured=has_true_instances),
        )


def is_from_stage(label: str, provenance: Mapping[str, Any]) -> bool:
    """Returns whether a clip's provenance says that a labeling stage gave this label."""
    return any(label in stage.get("labels", ()) for stage in provenance.values())


def _of_cameras(source: str | None, scores: Mapping[str, float], provenance: Mapping[str, Any]) -> Origin | None:
    if IMPORTED in scores or "import" in provenance:  # a range of a clip's frames keeps only the provenance
        return Origin.IMPORTED
    if source is None:
        return None
    return Origin.ESTIMATED if is_from_stage("cameras", provenance) else Origin.MEASURED


def is_metric_network(source: str) -> bool:
    """Returns whether a label's `source` names a built-in annotator whose network guesses meters."""
    return source.removeprefix("run_").startswith(_METRIC_NETWORKS)


def seems_to_have_network_depth(sources: Mapping[str, str], scores: Mapping[str, float]) -> bool:
    """Guesses whether a network made the depth of a clip that does not record it, such as one of an early release."""
    if any(name in scores for name in SCORES_OF_ESTIMATES):
        return True

    depth = sources.get("depth", "")
    cameras = sources.get("cameras", "")
    if depth and cameras in _DATASETS_OF_POSES:
        return not depth.startswith((cameras, "multiview"))
    return is_metric_network(depth)

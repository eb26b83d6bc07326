"""What an export says about the cameras and the depth of a sequence, so that an import never trusts them more."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from typing import Any

from ..errors import InputError
from ..origin import Origin
from ..scale import ScaleSource

_FOCAL_SOURCES = ("given", "metadata", "lines", "network", "self_calibrated", "prior")
_SOLVER_FLAGS = ("tracking_lost", "depth_ambiguous", "dynamic_dominated")
"""The camera flags that only the solver can know. An import finds the others again from the frames."""


@dataclass(frozen=True, kw_only=True)
class StatedOrigins:
    """The values of this name in an `npz` file, or in the JSON record of an exported sequence."""

    focal_source: str = "network"
    """See `Cameras.focal_source`. If a file does not say, its focal length is another tool's estimate."""
    focal_rel_ci: float | None = None
    has_measured_depth: bool = True
    """False for estimated depth, which has measured meters too if it was fitted to measured poses."""
    degenerate: str | None = None
    """The flags with which the solver doubted its own poses. See `Cameras.degenerate`."""

    @classmethod
    def parse(cls, uri: str, values: Mapping[str, Any]) -> "StatedOrigins":
        """Takes the fields from `values`, where None means unstated. Raises InputError for a wrong one."""
        stated = vars(cls()) | {name: values[name] for name in NAMES if values.get(name) is not None}
        if stated["focal_source"] not in _FOCAL_SOURCES:
            raise InputError(f"{uri}: `focal_source` is not one of {', '.join(_FOCAL_SOURCES)}")
        sigma = stated["focal_rel_ci"]
        if sigma is not None and not (isinstance(sigma, int | float) and 0 <= sigma < math.inf):
            raise InputError(f"{uri}: `focal_rel_ci` is {sigma!r:.40}, expected a relative standard deviation")
        if not isinstance(stated["has_measured_depth"], bool):
            raise InputError(f"{uri}: `has_measured_depth` is {stated['has_measured_depth']!r:.40}, expected a boolean")
        flags = stated["degenerate"]
        if flags is not None and not isinstance(flags, str):
            raise InputError(f"{uri}: `degenerate` is {flags!r:.40}, expected camera flags that are joined by commas")
        stated["degenerate"] = join_solver_flags([flags])
        return cls(**stated)

    @classmethod
    def of_record(cls, uri: str, sequence: Mapping[str, Any]) -> "StatedOrigins":
        """Parses the record of an exported sequence. Those of earlier releases vouch for nothing."""
        degenerate = join_solver_flags(clip.get("degenerate") for clip in sequence.get("clips", ()))
        return cls.parse(uri, {"has_measured_depth": False, "degenerate": degenerate, **sequence})

    def depth_origin(self, scale_source: ScaleSource) -> Origin:
        """Returns the origin of the file's depth. Imported depth in measured meters is taken for a sensor's."""
        return Origin.ESTIMATED if scale_source == "measured" and not self.has_measured_depth else Origin.IMPORTED


def join_solver_flags(values: Iterable[str | None]) -> str | None:
    """Returns the solver's flags among several values of `Cameras.degenerate`, as one such value."""
    flags = {flag for value in values if value for flag in value.split(",")}
    return ",".join(flag for flag in _SOLVER_FLAGS if flag in flags) or None


NAMES = tuple(field.name for field in fields(StatedOrigins))

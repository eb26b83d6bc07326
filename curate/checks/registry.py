"""Collects the checks of this folder and of installed packages as the options `checks` of a recipe."""

import re
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from typing import Any

from pydantic import model_validator

from ...shared.config import Config
from ...shared.errors import InputError
from ...shared.plugins import load_installed, with_installed
from ..check import Check
from ..retired_scores import Sampson

_FIRST = (
    "one_shot",
    "image",
    "degenerate",
    "network_depth",
    "ground",
    "relief",
    "coverage",
    "held_out",
    "flow_cycle",
    "rigid_flow",
    "depth_reprojection",
    "depth_edges",
    "scale_drift",
    "sampson",
    "focal",
    "camera_path",
    "motion",
    "mask",
    "occlusion",
    "scene_flow",
    "model_motion",
    "unseen_motion",
    "body_size",
)
"""The order of the checks in recipes and rejection reasons, with causes before their effects. Others follow."""


def _discover_checks() -> dict[str, type[Check]]:
    """Imports this folder's modules, and returns their check classes by option name, in the order of `_FIRST`.

    For example, `FlowCycle` gets the name `flow_cycle`. The result also has the retired check `Sampson`.
    """
    classes: dict[str, type[Check]] = {"sampson": Sampson}
    for file in iter_modules([str(Path(__file__).parent)], f"{__package__}."):
        for value in vars(import_module(file.name)).values():
            if isinstance(value, type) and issubclass(value, Check) and value.__module__ == file.name:
                classes[re.sub(r"(?<=[a-z])(?=[A-Z])", "_", value.__name__).lower()] = value

    ranks = {name: rank for rank, name in enumerate(_FIRST)}
    return dict(sorted(classes.items(), key=lambda item: ranks.get(item[0], len(ranks))))


def _refuse_other_classes() -> None:
    """Raises InputError if an installed package registers a class as a check that is no `Check`."""
    for name, plug_in in load_installed("checks").items():
        if not issubclass(plug_in, Check):
            raise InputError(
                f"The plug-in {name} ({plug_in.__module__}.{plug_in.__name__}) is registered under worldreel.checks, "
                "but it is not a check. Derive it from worldreel.curate.check.Check, or uninstall its package."
            )


_BUILT_IN = _discover_checks()
_refuse_other_classes()


def _disable_replaced_thresholds(checks: dict[str, type[Check]], options: dict[str, Any]) -> dict[str, Any]:
    """Switches off the default thresholds of each built-in score that a plug-in overrides.

    The plug-in computes the score in its own way, so the defaults do not fit it. Returns the updated `options`, in
    which thresholds that were set explicitly are kept.
    """
    plug_ins = [check for check in checks.values() if not issubclass(check, tuple(_BUILT_IN.values()))]
    measuring = [check for check in plug_ins if check.measure is not Check.measure]
    plug_in_scores = {score for check in measuring for score in check.model_fields}

    for name, check in _BUILT_IN.items():
        check_options = options.get(name, {})
        replaced_scores = plug_in_scores & check.model_fields.keys()
        if checks[name] is check and isinstance(check_options, dict) and replaced_scores:
            options = options | {name: dict.fromkeys(replaced_scores) | check_options}
    return options


@with_installed("checks", switched_on=True, ours=_BUILT_IN)
class Checks(Config):
    """The checks, each of which compares some of a clip's scores with thresholds. Set a check or a score to
    null to switch it off."""

    @model_validator(mode="before")
    @classmethod
    def _yield_to_plug_ins(cls, options: Any) -> Any:
        if not isinstance(options, dict):
            return options
        checks = {name: type(field.default) for name, field in cls.model_fields.items()}
        return _disable_replaced_thresholds(checks, options)

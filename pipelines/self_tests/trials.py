"""Remembers that a recipe's networks have passed a trial run together."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from ...annotate.annotator import Annotator
from ...annotate.networks import weights
from ...annotate.plan import Plan
from ...shared import files
from ...shared.config import Config
from ...shared.errors import StorageError
from ...shared.version import version
from . import verdicts

_OTHER_PROGRAMS = ("external", "vipe", "server")
"""The kinds of annotators that depend on a program that can break between two starts."""


class Trial:
    """A marker file that lets workers skip the smoke test of the labeling networks once it has passed.

    The marker is valid for the same options, weights, software and hardware. None is written if the recipe has no
    weight files, or if it uses plug-ins or external programs, which can break between runs.
    """

    def __init__(self, recipe: Config, plan: Plan) -> None:
        """Chooses the file whose existence shows that the recipe's trial run passed, unless that must not be cached."""
        self._path = None
        weight_paths = list(_find_weights(plan))
        if weight_paths and all(_is_self_contained(value) for _, value in recipe if isinstance(value, Annotator)):
            options = recipe.model_dump(mode="json", exclude={"source", "cut", "screen", "store", "fleet"})
            on_gpu = any(stage.gpus for stage in plan.stages)
            self._path = verdicts.cache_path(
                "trial", [options, plan.versions(), version()], weight_paths, on_gpu=on_gpu
            )

    def has_passed(self) -> bool:
        return self._path is not None and os.path.exists(self._path)

    def remember(self) -> None:
        if self._path is not None:
            with contextlib.suppress(StorageError):  # the next worker repeats the trial
                files.write_whole(self._path, b'{"name": "trial", "is_right": true}')


def _is_self_contained(annotator: Annotator) -> bool:
    is_built_in = type(annotator).__module__.startswith("worldreel.")
    return is_built_in and getattr(annotator, "kind", "") not in _OTHER_PROGRAMS


def _find_weights(plan: Plan) -> Iterator[Path]:
    """Yields the local paths of the weights that the labeling stages use, whether downloaded or the user's own."""
    for stage in plan.stages:
        yield from filter(None, map(weights.find, stage.networks))
        for option in ("model", "detector"):
            value = stage.options.get(option)
            if isinstance(value, str) and os.path.isdir(value):
                yield Path(value)

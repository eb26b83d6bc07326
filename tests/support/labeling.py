"""Labels for a clip by the product's own plan, for tests and benchmarks."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from worldreel.annotate.plan import Plan
from worldreel.annotate.runner import Runner
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared.clip import AnnotatedClip, Clip


def bare(clip: Clip, **labels: Any) -> AnnotatedClip:
    """Returns a copy of a clip that has only its frames and the given labels."""
    return AnnotatedClip(id=clip.id, rgb=clip.rgb, fps=clip.fps, source=clip.source, frames=clip.frames, **labels)


def runner(*options: str, recipe: str = "embedded", until: str = "", **loaded: Callable[..., Any]) -> Runner:
    """Builds a recipe's labeling pipeline with the given `--set` options, up to and including the stage `until`.

    `loaded` maps the name of a stage to a function that replaces the stage's model.
    """
    stages = annotate_recipe(recipe, options).plan.stages
    stages = stages[: [stage.name for stage in stages].index(until) + 1] if until else stages
    return Runner(Plan(tuple(replace(s, load=lambda s=s: loaded[s.name]) if s.name in loaded else s for s in stages)))


def label(clip: AnnotatedClip, *options: str, **how: Any) -> AnnotatedClip:
    """Returns the clip with its missing labels computed. The other arguments are those of `runner`."""
    return runner(*options, **how)(clip)


def rotation_deg(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Returns the angles between the rotations of two stacks of poses."""
    trace = (a[:, :3, :3].mT @ b[:, :3, :3]).trace(axis1=1, axis2=2)
    return np.degrees(np.arccos(np.clip((trace - 1) / 2, -1, 1)))

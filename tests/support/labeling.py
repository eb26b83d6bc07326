"""Labels for a clip by the product's own plan, for tests and benchmarks."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
from scipy.spatial.transform import Rotation

from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.flow.grid import FlowGrid
from worldreel.annotate.flow.workspace import Workspace
from worldreel.annotate.plan import Plan
from worldreel.annotate.runner import Runner
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared.clip import AnnotatedClip, Clip, Flow
from worldreel.shared.geometry import poses


def bare(clip: Clip, **labels: Any) -> AnnotatedClip:
    """Returns a copy of a clip that has only its frames and the given labels."""
    return AnnotatedClip(id=clip.id, rgb=clip.rgb, fps=clip.fps, source=clip.source, frames=clip.frames, **labels)


def workspace(clip: Clip) -> Workspace:
    return Workspace(clip.rgb, Dis().load())


def grid(clip: AnnotatedClip, flow: Flow | None = None) -> FlowGrid:
    """Returns the grid on which a clip's pixels follow this flow, or else its own."""
    return workspace(clip).follow(flow or clip.flow)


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


def jittered(world_from_cam: np.ndarray, degrees: float) -> np.ndarray:
    """Adds a feed-forward network's noise to the poses of a test scene: for each degree, 1 % of its depth of 6 m."""
    noise = np.random.default_rng(0).normal(0, degrees / 3**0.5, (2, len(world_from_cam), 3))
    return world_from_cam @ poses.pose(Rotation.from_rotvec(noise[0], degrees=True).as_matrix(), 0.06 * noise[1])


def step_errors(world_from_cam: np.ndarray, truth: np.ndarray) -> np.ndarray:
    """Returns the mean errors of the rotation and of the translation from frame to frame, without any alignment."""
    steps, true_steps = (np.linalg.inv(path[:-1]) @ path[1:] for path in (world_from_cam, truth))
    shifts = np.linalg.norm((steps - true_steps)[:, :3, 3], axis=1)
    return np.array((rotation_deg(steps, true_steps).mean(), shifts.mean()))

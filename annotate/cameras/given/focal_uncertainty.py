"""Measures how uncertain the focal length of another tool is, by the evidence that our own solver would use.

Such tools state no uncertainty, and return a focal length even if the camera's motion says nothing about it. The value
itself stays, because the tool's poses and depth were estimated for it.
"""

import math
from dataclasses import replace

import numpy as np

from ....shared.clip import GUESSED_FOCAL_SIGMA, Cameras
from ...labels import Inputs
from ..geometry import bundle
from ..geometry.bundle import SolverSettings, State
from ..inputs.focal import Focal, choose, warn_if_tag_is_refuted
from ..inputs.views import Views
from ..solver import fixed_camera
from ..solver.model import choose_model
from ..solver.search import PRIOR_SIGMA, Solution


def is_untested(cameras: Cameras) -> bool:
    """Returns whether a model estimated the focal length without saying how well. A calibration is never tested."""
    return cameras.focal_source == "network" and cameras.focal_rel_ci is None


def measure(clip: Inputs, views: Views | None = None, start: State | None = None) -> float:
    """Returns the relative standard deviation of the focal length of the clip's cameras.

    It counts as a guess until the camera's motion or another source, such as the lens that the file states, confirms
    it. If they prefer another value, the deviation covers the distance to that. It warns if the stated lens is refuted.

    Args:
        clip: The frames and their cameras.
        views: The flow between the keyframes; None for a single frame.
        start: The cameras of the keyframes, with depths that fit the flow.
    """
    assert clip.cameras is not None
    focals_px = clip.cameras.intrinsics[:, 0]
    scale = 1.0 if views is None else views.pairs.size[1] / clip.shape[2]
    guess = Focal(scale * float(np.median(focals_px)), "network", GUESSED_FOCAL_SIGMA)

    # A depth network guesses from the same appearance as the model, so its agreement confirms nothing.
    # A plug-in may have ignored the clip's calibration, which is then no evidence of this kind either.
    other_sources = Focal.choose_prior(replace(clip, raw_depth=None, known_intrinsics=None), scale).evidence
    best = choose([guess, *other_sources]) if other_sources else guess
    if views is not None and start is not None:
        best = _weigh_motion(views, start, best)

    best = best.during_zoom(focals_px.max() / focals_px.min())
    warn_if_tag_is_refuted(clip, best.source, focals_px * best.px / guess.px)
    assert best.rel_sigma is not None
    return math.hypot(best.rel_sigma, math.log(best.px / guess.px))


def _weigh_motion(views: Views, start: State, prior: Focal) -> Focal:
    """Returns the focal length that our solver chooses if it starts from the given cameras instead of searching."""
    if fixed_camera.fit_fixed_camera(views, prior) is not None:
        return prior
    settings = prior.free_in(SolverSettings(iterations=12, prior_sigma=PRIOR_SIGMA, tolerance=1e-3))
    solution = Solution.of(views.coarse, *bundle.solve(views.coarse, start, settings))
    return choose_model(views, solution, prior).focal

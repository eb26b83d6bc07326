"""Recognizes a pan or a zoom that bundle adjustment has mistaken for camera translation ("travel").

Through a long lens, a pan shifts the whole image and a zoom scales it. Travel in front of a flat wall does nearly the
same, so the solver may settle on that, and triangulation then flattens the scene.
"""

import math

import torch
from jaxtyping import Float
from torch import Tensor

from ..geometry import bundle, planar, residuals
from ..geometry.bundle import State
from ..inputs.focal import Focal
from ..inputs.views import Views
from . import search, zoom
from .search import TIE_RATIO, Solution

MAX_WALL_RELIEF = 1.25
"""The ratio of far to near depth below which a scene counts as a wall that faces the camera."""
START_FOCAL_FACTORS = (1, 2, 4)
"""Focal lengths to start from, as multiples of the guess. The rotation model converges only near the right one."""
MIN_PAN_PER_ZOOM = 3.0
"""A camera mainly pans if that moves the image this many times as far as the zoom moves the image's edge."""


def find_tripod(views: Views, travel: Solution, calibrated: State, focal: Focal) -> Solution | None:
    """Checks whether an estimated camera translation is really a pan or a zoom from a tripod.

    Args:
        views: The clip's flow, and a network's depth if there is one.
        travel: The best solution with translation.
        calibrated: That solution with its final focal length. It no longer fits the flow if the prior has pulled the
            focal length away from a long lens.
        focal: The prior on the focal length.

    Returns:
        The solution that only rotates and zooms if it is the more plausible one, and otherwise None.
    """
    if focal.is_given:
        return None
    min_explained = TIE_RATIO * search.explained_share(views.coarse, travel.state)
    has_diverged = search.explained_share(views.coarse, calibrated) < min_explained
    is_wall = _measure_relief(views, travel, calibrated.inverse_depth) < MAX_WALL_RELIEF
    if not (is_wall or has_diverged):
        return None
    if planar.is_planar(views.far, None):  # the wall is real: no plausible lens bends the image so little in a pan
        return None

    tripods = (_fit_tripod(views, focal, factor * focal.px) for factor in START_FOCAL_FACTORS)
    tripod = search.best_of(views.coarse, tripods)
    if search.explained_share(views.coarse, tripod.state) < min_explained:
        return None
    if not residuals.only_rotates(views.far, tripod.state, travel.state, travel.fit.sigma_px):
        return None

    # A zoom alone looks exactly like a step toward a real wall. Only a depth network can tell that there is no wall.
    prior = views.coarse.prior
    network_sees_relief = prior is not None and _measure_relief(views, travel, prior) >= MAX_WALL_RELIEF
    return tripod if network_sees_relief or _mainly_pans(tripod.state, max(views.pairs.size)) else None


def _measure_relief(views: Views, travel: Solution, inverse_depth: Float[Tensor, "K N"]) -> float:
    """Measures how much the static scene varies in depth, to tell whether it is flat like a wall.

    Returns the ratio of far to near depth, as the median over the keyframes. A wall that faces the camera gives 1.
    """
    problem = views.coarse
    flow_weight = problem.sum_by_source(problem.weight, len(travel.static))
    is_usable = (flow_weight > bundle.CONFIDENT) & (travel.static > 0.5) & (inverse_depth > 0)
    usable = torch.where(is_usable, inverse_depth, torch.nan)
    far, near = usable.nanquantile(usable.new_tensor([0.1, 0.9]), dim=1)
    return float((near / far).nanmedian())


def _fit_tripod(views: Views, focal: Focal, start_px: float) -> Solution:
    """Fits a camera that only rotates and zooms, starting from the focal length `start_px`."""
    start, _ = zoom.solve_with_fixed_focal(views, start_px)
    state, fit = zoom.refine_with_free_focal(views, start, focal)
    return Solution.of(views.coarse, state, fit)


def _mainly_pans(state: State, long_side_px: int) -> bool:
    pitch_and_yaw = bundle.logarithm(state.rotation @ state.rotation[0].mT)[:, :2]
    pan_px = state.focal * float(pitch_and_yaw.norm(dim=1).max())
    zoom_px = math.log(state.zoom) * long_side_px / 2
    return pan_px > MIN_PAN_PER_ZOOM * zoom_px

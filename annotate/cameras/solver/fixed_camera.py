"""Recognizes a camera that stands still, or that only trembles in a steady hand.

The second is found by comparing frames directly, because flow drags the background along with a large person.
"""

import itertools
from dataclasses import replace
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Float, Float32, UInt8
from torch import Tensor

from ..geometry import bundle, epipolar, keyframes, residuals
from ..geometry.bundle import State
from ..inputs.focal import Focal
from ..inputs.views import Views
from . import initialization
from .all_frames import CameraEstimate, CameraModel, solve_all_frames
from .search import TIE_RATIO, Solution

WINDOW_PX = 15
"""Side of the windows that are compared."""
MIN_CORRELATION = 0.9
"""The correlation at which two windows count as the same. It allows a shift of about 2 px."""
MIN_VARIANCE = 4.0
"""The variance of gray levels below which a window has too little texture to be compared."""
MIN_BORDER_SHARE = 0.08
"""The least unchanged share of a steady camera's border. It is up to 0.4 behind people, and below 0.03 if it moves."""
BORDER_QUANTILE = 0.2
"""The quantile over pairs of frames that must have this share."""
STEADY_PX = 0.6
"""The shift of the image, in pixels, below which a rotation counts as noise."""


def fit_fixed_camera(views: Views, prior: Focal) -> CameraEstimate | None:
    """Returns the cameras of a clip in which the camera stands still or only trembles, and None if it moves more."""
    if len(views.pairs.rgb) == 1 or views.is_static:
        return build_still_camera(views, prior)
    if (steady := fit_steady_camera(views, prior.px)) is None:
        return None
    if _is_still(steady.state):
        return build_still_camera(views, prior)

    # Such a camera turns too little to reveal its focal length.
    model = CameraModel(state=steady.state, static=steady.static, settings=initialization.ROTATING, focal=prior)
    return solve_all_frames(views, model)


def build_still_camera(views: Views, focal: Focal) -> CameraEstimate:
    """Returns the same camera for every frame of a clip."""
    num_frames = len(views.pairs.rgb)
    return CameraEstimate(world_from_cam=np.tile(np.eye(4), (num_frames, 1, 1)), focal=focal, zoom=np.ones(num_frames))


def is_within_noise(model: CameraModel) -> bool:
    """Returns whether a solved camera neither travels nor zooms, and turns too little to tell that from noise."""
    return not model.travels and model.settings.zoom_frames is None and _is_still(model.state)


def stands_still(views: Views, focal_px: float) -> bool:
    """Returns whether the flow or the unchanged background shows that the camera neither moves nor turns."""
    if views.is_static:
        return True
    steady = fit_steady_camera(views, focal_px)
    return steady is not None and _is_still(steady.state)


def fit_steady_camera(views: Views, focal_px: float) -> Solution | None:
    """Detects a nearly still camera, as on a tripod, and fits its small rotations to the unchanged background.

    Returns None if the clip has fewer than three keyframes, if too little of the image border stays unchanged, or if
    rotation does not explain the flow of the unchanged regions.
    """
    problem = views.coarse
    compared = keyframes.pick_evenly(views.keys, 9)
    if views.has_attached or len(compared) < 3:
        return None

    weight = None if views.weight is None else views.at_points(views.weight, compared, problem)
    unchanged_rate, border_share = find_still_background(
        views.pairs.rgb[compared], problem.points, problem.grid, weight
    )
    if border_share < MIN_BORDER_SHARE:
        return None

    steady = epipolar.reweight(problem, unchanged_rate.to(problem.weight).expand(len(views.keys), -1))
    state, fit = bundle.solve(
        steady, State.start(steady, len(views.keys), focal_px, inverse_depth=0.0), initialization.ROTATING
    )
    # The distant part of a scene that the camera travels into hardly changes either, but it shows parallax.
    if residuals.measure_agreement(steady, state, bundle.MIN_SIGMA_PX).agreeing < TIE_RATIO:
        return None
    return Solution.of(problem, state, fit)


def _is_still(state: State) -> bool:
    """Returns whether the camera's rotation shifts the image by less than `STEADY_PX`."""
    return float(bundle.logarithm(state.rotation @ state.rotation[0].mT).norm(dim=-1).max()) * state.focal < STEADY_PX


def without_blank_regions(views: Views) -> Views:
    """Ignores regions without texture, whose flow looks confident whether it is 0 or spills over from an object."""
    is_textured = np.stack([measure_windows(frame).variance > MIN_VARIANCE for frame in views.pairs.rgb])
    return replace(views, is_textured=is_textured)


def find_still_background(
    frames: UInt8[np.ndarray, "K H W 3"],
    points: Float[Tensor, "N 2"],
    grid: tuple[int, int],
    weight: Float[Tensor, "K N"] | None = None,
) -> tuple[Float[Tensor, " N"], float]:
    """Finds the parts of the image that stay unchanged, by correlating patches between all non-adjacent frames.

    Returns how often each grid point's patch is unchanged (0 to 1), and the unchanged share of the image border. That
    share is weighted by texture, and is the 20th percentile over the frame pairs.
    """
    column, row = points.long().T.cpu().numpy()
    windows = [measure_windows(frame) for frame in frames]
    textures = [torch.from_numpy(_cornerness(moments)[row, column]) for moments in windows]
    pairs = [(i, j) for i, j in itertools.combinations(range(len(frames)), 2) if j - i > 1]
    same = torch.stack(
        [torch.from_numpy(_correlation(windows[i], windows[j])[row, column] > MIN_CORRELATION) for i, j in pairs]
    )
    texture = torch.stack([textures[i] * (1 if weight is None else weight[i]) for i, _ in pairs])

    def share(mask: Tensor) -> Float[Tensor, " P"]:
        return (texture * same)[:, mask].sum(1) / texture[:, mask].sum(1).clamp(min=1e-9)

    # The border's lower half is also tested alone, because the sky stands still for a moving camera too.
    whole, lower = map(share, residuals.border_points(grid, weight))
    unchanged_rate = (texture * same).sum(0) / texture.sum(0).clamp(min=1e-9)
    return unchanged_rate, float(torch.quantile(torch.minimum(whole, lower), BORDER_QUANTILE))


class Moments(NamedTuple):
    """The gray levels of a frame, and their mean and variance in the window around each pixel."""

    gray: Float32[np.ndarray, "H W"]
    mean: Float32[np.ndarray, "H W"]
    variance: Float32[np.ndarray, "H W"]


def measure_windows(frame: UInt8[np.ndarray, "H W 3"]) -> Moments:
    gray = cv2.GaussianBlur(cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY).astype(np.float32), (0, 0), 1)
    mean = cv2.blur(gray, (WINDOW_PX, WINDOW_PX))
    return Moments(gray, mean, np.maximum(cv2.blur(gray * gray, (WINDOW_PX, WINDOW_PX)) - mean * mean, 0))


def _cornerness(moments: Moments) -> Float32[np.ndarray, "H W"]:
    """Computes the Shi-Tomasi corner response from 0 to 1. It is low on blank walls and lines, which hide shifts."""
    eigenvalue = cv2.cornerMinEigenVal(moments.gray, 9).clip(min=0)
    return eigenvalue / (eigenvalue + 0.1 * np.median(eigenvalue[::4, ::4]) + 1e-12) * (moments.variance > MIN_VARIANCE)


def _correlation(a: Moments, b: Moments) -> Float32[np.ndarray, "H W"]:
    covariance = cv2.blur(a.gray * b.gray, (WINDOW_PX, WINDOW_PX)) - a.mean * b.mean
    return covariance / np.sqrt((a.variance + 1) * (b.variance + 1))

"""Finds large plain surfaces that move, such as the roof of a bus. The motion network takes them for static."""

import cv2
import numpy as np
import torch
from jaxtyping import Bool
from scipy import ndimage

from ...shared.clip import AnnotatedClip, Flow
from ..flow import warping
from . import filters
from .neighbors import FlowTracker, length
from .solid import MAX_ERROR_RATIO, MIN_SHIFT_PX, SMEAR_PX
from .verify import MIN_CONTRAST, measure_contrast
from .voting import Masks

MIN_AREA = 0.02
"""The least area of a surface, as a share of the frame. The network judges a smaller one well by its outline."""
CAMERA_ERROR = 0.5
"""The share of a static point's flow that the cameras may miss, for example if they ignore a slow travel."""


def find_moving_surfaces(clip: AnnotatedClip, flow: Flow, excluded: Bool[np.ndarray, "T H W"]) -> Masks:
    """Marks the plain surfaces that move, with their rims. `excluded` pixels, such as the sky, are no surface.

    Most of a surface's flow must fit no static point. Flow also spills from a moving object over a blank wall, so the
    surface's faint texture, summed over time, must also match that flow better than it matches a static surface.
    """
    assert clip.cameras is not None
    tracks = FlowTracker(flow, clip.cameras, clip.shape[1:])
    rgb = warping.resized(clip.rgb, flow.forward.shape[1:3])
    is_plain = np.stack([measure_contrast(frame) for frame in rgb]) < MIN_CONTRAST
    is_plain &= ~warping.resized_mask(excluded, is_plain.shape[1:])
    gray = filters.mean(torch.from_numpy(rgb.mean(-1, np.float32)), 3)[..., None]
    drifts = np.zeros_like(is_plain)
    support = np.zeros(drifts.shape, np.float32)  # positive where the colors favor the flow

    for t in range(len(rgb)):
        neighbors = tracks.neighbors([t], (1,))
        static = neighbors.project(neighbors.triangulate().clamp(min=0))
        tolerance_px = (CAMERA_ERROR * length(static - tracks.pixels)).clamp(min=MIN_SHIFT_PX)
        misses = (length(neighbors.ends - static) > tolerance_px).numpy().mean((0, 1, 2))
        _, surfaces = cv2.connectedComponents(is_plain[t].view(np.uint8), connectivity=4)
        areas = np.bincount(surfaces.ravel())
        is_drifting = (areas > MIN_AREA * surfaces.size) & (np.bincount(surfaces.ravel(), misses.ravel()) > areas / 2)
        drifts[t] = is_drifting[surfaces] & is_plain[t]

        # The better side in time counts, because what is occluded on one side shows on the other.
        errors = [(filters.sample(gray, neighbors.frames, uv) - gray[t]).abs() for uv in (neighbors.ends, static)]
        flow_error, static_error = (error.amin((0, 1, 2, -1)).clamp(max=MIN_CONTRAST / 2).numpy() for error in errors)
        support[t] = MAX_ERROR_RATIO * static_error - flow_error

    ids = np.zeros(drifts.shape, np.int32)
    ndimage.label(drifts, output=ids)
    moves = np.bincount(ids.ravel(), support.ravel()) > 0
    return ndimage.maximum_filter(moves[ids] & drifts, (1, 2 * SMEAR_PX + 1, 2 * SMEAR_PX + 1))

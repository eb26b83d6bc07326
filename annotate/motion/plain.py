"""Finds large plain surfaces that move, such as the roof of a bus. The motion network takes them for static."""

import cv2
import numpy as np
import torch
from jaxtyping import Bool
from scipy import ndimage

from ...shared.clip import AnnotatedClip
from ...shared.geometry import filters, stacks
from ...shared.geometry.nearest import nearest
from ..flow.grid import FlowGrid
from .neighbors import Coordinates, FlowTracker, length
from .solid import MAX_ERROR_RATIO, MIN_SHIFT_PX, SMEAR_PX
from .verify import MIN_CONTRAST, measure_contrast
from .voting import Ids, Maps, Masks

MIN_AREA = 0.02
"""The least area of a surface, as a share of the frame. The network judges a smaller one well by its outline."""
CAMERA_ERROR = 0.5
"""The share of a static point's flow that the cameras may miss, for example if they ignore a slow travel."""


def find_moving_surfaces(clip: AnnotatedClip, flow: FlowGrid, excluded: Bool[np.ndarray, "T H W"]) -> Masks:
    """Marks the plain surfaces that move, with their rims. `excluded` pixels, such as the sky, are no surface.

    Most of a surface's flow must fit no static point. Flow also spills from a moving object over a blank wall, and
    follows shading and noise, so the surface's faint texture and its outline must confirm that flow.
    """
    assert clip.cameras is not None
    tracks = FlowTracker(flow.flow, clip.cameras, clip.shape[1:])
    rgb = flow.rgb
    is_plain = np.stack([measure_contrast(frame) for frame in rgb]) < MIN_CONTRAST
    is_plain &= ~stacks.resized_mask(excluded, is_plain.shape[1:])
    gray = filters.mean(torch.from_numpy(rgb.mean(-1, np.float32)), 3)[..., None]
    drifts = np.zeros_like(is_plain)
    errors = np.zeros((3, *drifts.shape), np.float32)  # if a pixel moves with its surface, is static, or is shading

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
        moved = _carry_outline_along(drifts[t], neighbors.ends, static)
        for hypothesis, uv in enumerate((moved, static, tracks.pixels.expand_as(static))):
            errors[hypothesis, t] = (filters.sample(gray, neighbors.frames, uv) - gray[t]).abs().amin((0, 1, 2, -1))

    ids = np.zeros(drifts.shape, np.int32)
    ndimage.label(drifts, output=ids)
    moves = _confirm_by_colors(ids, *errors.clip(max=MIN_CONTRAST / 2))
    return ndimage.maximum_filter(moves[ids] & drifts, (1, 2 * SMEAR_PX + 1, 2 * SMEAR_PX + 1))


def _confirm_by_colors(ids: Ids, if_moving: Maps, if_static: Maps, if_shading: Maps) -> Bool[np.ndarray, " N"]:
    """Decides for each surface whether it moves, from the color errors of three hypotheses, summed over time.

    Its texture must match the flow better than a static surface, and better than shading that is fixed in the image.
    Its outline must not match a static surface clearly better, as the skyline below a clear sky does.
    """
    outline_ids = ndimage.maximum_filter(ids, (1, 3, 3)) * (ids == 0)

    def add_up(errors: Maps, by: Ids) -> np.ndarray:
        return np.bincount(by.ravel(), errors.ravel(), ids.max() + 1)

    at_rest = np.minimum(add_up(if_static, ids), add_up(if_shading, ids))
    outline_stays = add_up(if_static, outline_ids) < MAX_ERROR_RATIO * add_up(if_moving, outline_ids)
    return (add_up(if_moving, ids) < MAX_ERROR_RATIO * at_rest) & ~outline_stays


def _carry_outline_along(surfaces: Bool[np.ndarray, "h w"], ends: Coordinates, static: Coordinates) -> Coordinates:
    """Returns the flow's `ends`, but with the outlines of the surfaces where their interior's motion would take them.

    Only the motion across an outline counts, because a long surface may slide along it.
    """
    if not surfaces.any():
        return ends
    outline = ndimage.maximum_filter(surfaces, 3) & ~surfaces
    pixels, sources = nearest(ndimage.minimum_filter(surfaces, 2 * SMEAR_PX + 1), outline)
    slopes = np.gradient(ndimage.gaussian_filter(surfaces.astype(np.float32), SMEAR_PX))[::-1]
    normal = torch.nn.functional.normalize(torch.from_numpy(np.array(slopes)[:, *pixels]), dim=0)
    across_px = (normal * (ends - static)[..., *sources]).sum(-2, keepdim=True)
    moved = ends.clone()
    moved[..., *pixels] = static[..., *pixels] + normal * across_px * (across_px.abs() > MIN_SHIFT_PX)
    return moved

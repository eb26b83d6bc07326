"""Finds the regions of any shape that hardly change, and whose outline stays in place while the scene moves.

A region of flat colors that does not change at all is a graphic. Light changes on a real object, such as a gripper.
Distant scenery hardly changes either, so an object is only a candidate, which the stage `attached` tests.
"""

from collections.abc import Iterator
from typing import NamedTuple

import cv2
import numpy as np

from .edges import EdgeStatistics
from .masks import Mask, apply_morphology, fill_holes, find_components

_ENCODING_NOISE = 1.0
"""The standard deviation of luma over time up to which a pixel does not change."""
_BLACK, _WHITE = 10, 250
_CALM = 0.5
"""An object changes by less than this share of the image's median change."""
_MIN_AREA = 0.01
_MAX_AREA = 0.4
"""The largest share of the image that a region may cover. If more stands still, it is a fixed camera's background."""
_MIN_PASSING = 0.3
"""The least share of a region's outline at which the scene keeps changing. The rest may border on a plain surface."""


class FixedRegions(NamedTuple):
    graphics: Mask
    objects: Mask


def find(edges: EdgeStatistics) -> FixedRegions:
    """Returns the masks of the graphics, and of what may be objects that travel with the camera."""
    graphics, objects = np.zeros((2, edges.height, edges.width), bool)

    # The words on a banner never change. The edges of distant hills stay in place too, but they drift a little.
    unchanging_edges = edges.fixed & (edges.change < _ENCODING_NOISE)

    # A strict threshold separates a graphic from a calm road beside it, and only a loose one finds an object.
    for max_change in (_ENCODING_NOISE / 2, 2 * _ENCODING_NOISE, _CALM * float(np.median(edges.change))):
        for region in _find_outlined(edges, max_change):
            if _is_graphic(edges, region):
                if not _is_sky(region, details=unchanging_edges):
                    graphics |= region
            elif _may_be_attached(edges, region) and not _is_sky(region, details=edges.fixed):
                objects |= region
    return FixedRegions(graphics=graphics & ~objects, objects=objects)


def find_calm_regions(edges: EdgeStatistics) -> Mask:
    """Returns a mask of all that may be an object with a fixed outline, whatever the scene around it does."""
    return _outline_calm_patches(edges, _CALM * float(np.median(edges.change)))


def leaves_a_moving_scene(edges: EdgeStatistics, fixed: Mask) -> bool:
    """Returns whether most of the image lies outside the mask and moves, as it does if the camera moves."""
    return bool(fixed.mean() <= _MAX_AREA) and edges.scene_moves(fixed, at_least=0.6)


def _is_graphic(edges: EdgeStatistics, region: Mask) -> bool:
    """Returns whether a region never changes and has flat colors, unlike a subject that the camera follows.

    Pure black and white are no evidence, because a dark gripper and an overexposed sky cannot change either.
    """
    has_flat_colors = np.quantile(edges.strength[region], 0.25) < _ENCODING_NOISE
    is_unclipped = (edges.luma > _BLACK) & (edges.luma < _WHITE)
    evidence = edges.change[apply_morphology(region, cv2.MORPH_ERODE, 5, 5) & is_unclipped]
    return bool(has_flat_colors and len(evidence) and np.median(evidence) < _ENCODING_NOISE)


def _may_be_attached(edges: EdgeStatistics, region: Mask) -> bool:
    """Returns whether a region reaches in from the border, and is not calm only because it is overexposed."""
    reaches_in = region[1:-1, 1:-1].sum() < region.sum()
    return bool(reaches_in and np.quantile(edges.luma[region], 0.75) < _WHITE)


def _outline_calm_patches(edges: EdgeStatistics, max_change: float) -> Mask:
    """Marks the pixels that change by less than `max_change`, and are enclosed mostly by edges that stay in place."""
    # Edges divide the calm pixels into plain patches, so that a banner is judged apart from the wall that it touches.
    is_calm = edges.change < max_change
    is_plain = apply_morphology(is_calm & ~edges.is_always_edge, cv2.MORPH_OPEN, 3, 3)
    patches = np.asarray(cv2.connectedComponents(is_plain.view(np.uint8), connectivity=4)[1], np.int32)
    rims = is_plain & ~apply_morphology(is_plain, cv2.MORPH_ERODE, 3, 3)
    is_near_edge = apply_morphology(edges.is_always_edge, cv2.MORPH_DILATE, 5, 5)
    is_outlined = np.bincount(patches[rims], is_near_edge[rims] - 0.5, patches.max() + 1) > 0
    return apply_morphology(is_outlined[patches] | (is_calm & edges.is_always_edge), cv2.MORPH_CLOSE, 5, 5)


def _find_outlined(edges: EdgeStatistics, max_change: float) -> Iterator[Mask]:
    """Yields the regions that change by less than `max_change`, and beyond whose fixed outline the scene moves."""
    patches = _outline_calm_patches(edges, max_change)
    for box, cropped in find_components(patches, min_area=round(_MIN_AREA * patches.size)):
        region = np.zeros_like(patches)
        region[box] = fill_holes(cropped)
        if leaves_a_moving_scene(edges, region) and _hides_moving_scene(edges, region):
            yield region


def _hides_moving_scene(edges: EdgeStatistics, region: Mask) -> bool:
    """Returns whether the image changes in most frames right beside fixed edges of a region's outline.

    The background around a person stands still too, but its outline moves, and changes only now and then.
    """
    ring = apply_morphology(region, cv2.MORPH_DILATE, 5, 5) & ~apply_morphology(region, cv2.MORPH_DILATE, 3, 3)
    around, inside = (edges.frames[:, mask] for mask in (ring, region))
    usual_around, usual_inside = (np.median(np.abs(luma - np.median(luma, 0)), 0) for luma in (around, inside))
    keeps_changing = usual_around > np.median(usual_inside) + _ENCODING_NOISE

    outline = apply_morphology(region, cv2.MORPH_GRADIENT, 3, 3)
    is_at_edge = apply_morphology(outline & edges.is_always_edge, cv2.MORPH_DILATE, 5, 5)[ring]
    with_margin = apply_morphology(region, cv2.MORPH_DILATE, 7, 7)
    return bool(np.mean(keeps_changing & is_at_edge) > _MIN_PASSING) and edges.moves_around(with_margin)


def _is_sky(region: Mask, *, details: Mask) -> bool:
    """Returns whether a region reaches the top, and holds hardly any of the `details` that a sky would not have."""
    interior = apply_morphology(region, cv2.MORPH_ERODE, 9, 9)
    return bool(region[0].any() and details[interior].sum() <= _MIN_AREA * interior.sum())

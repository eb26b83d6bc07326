"""Finds the bounding box of a mask, and the nearest pixels of one mask to those of another."""

import cv2
import numpy as np
from jaxtyping import Bool, Int

Mask = Bool[np.ndarray, "h w"]
Indices = tuple[Int[np.ndarray, " N"], Int[np.ndarray, " N"]]
"""The row indices and column indices of some pixels."""

MARGIN_PX = 16


def box_of(mask: Mask, margin_px: int = 0) -> tuple[slice, slice]:
    """Returns the row and column slices of a mask's bounding box plus a margin. They may end beyond the image."""
    left, top, width, height = cv2.boundingRect(mask.view(np.uint8))
    rows, columns = (
        slice(max(at - margin_px, 0), at + side + margin_px) for at, side in ((top, height), (left, width))
    )
    return rows, columns


def nearest(known: Mask, wanted: Mask, within_px: float = np.inf) -> tuple[Indices, Indices]:
    """Finds the nearest pixel of the mask `known` for each pixel of the mask `wanted`, for example to fill holes.

    Returns the (rows, columns) of the wanted pixels that have a match within `within_px`, and those of their matches.
    Without a limit, a known pixel in or near the bounding box of the wanted ones is preferred to any other.
    """
    box = _find_search_box(known, wanted, within_px)
    known = known[box]
    wanted = np.flatnonzero(wanted[box])

    def indices(flat: np.ndarray) -> Indices:
        rows, columns = np.divmod(flat, known.shape[1])
        return rows + box[0].start, columns + box[1].start

    if not len(wanted) or not known.any():
        return indices(wanted[:0]), indices(wanted[:0])
    distance, label = cv2.distanceTransformWithLabels(
        (~known).view(np.uint8), cv2.DIST_L2, 5, labelType=cv2.DIST_LABEL_PIXEL
    )
    wanted = wanted[distance.ravel()[wanted] < within_px]
    number = np.asarray(label.ravel()[wanted], np.intp) - 1  # labels count the known pixels from 1, row by row
    return indices(wanted), indices(np.flatnonzero(known)[number])


def _find_search_box(known: Mask, wanted: Mask, within_px: float) -> tuple[slice, slice]:
    """Returns the part of the image that `nearest` must search."""
    if np.isinf(within_px):
        box = box_of(wanted, MARGIN_PX)
        return box if known[box].any() else np.s_[0:, 0:]

    near_wanted, near_known = (box_of(mask, int(within_px)) for mask in (wanted, known))
    rows, columns = (slice(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(near_wanted, near_known))
    return rows, columns

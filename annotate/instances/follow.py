"""How a thing moves through the picture: one similarity a step, fitted to the flow inside its outline.

Flow smears over the edges of what moves fast; within them most of it is right.
"""

from collections.abc import Iterator

import cv2
import numpy as np
from jaxtyping import Float32, Float64

from shared.clip import Flow

CLEAR = 6.0
"""Logit of an outline that is plain; more says nothing."""
ENOUGH = 12
"""Nodes that tell a motion."""
ROUNDS = 3
"""Of least squares, each with less weight for what the one before does not explain."""


def follow(
    logits: Float32[np.ndarray, "h w"], frames: range, flow: Flow
) -> Iterator[tuple[int, Float64[np.ndarray, "3 3"]]]:
    """From the frame before the first of these on: the transform from each frame's nodes to the start, while it can be told."""
    start_from_here, step = np.eye(3), frames.step
    way, offset = (flow.forward, 0) if step > 0 else (flow.backward, -1)
    for t in frames:
        here = moved(logits, start_from_here, flow.forward.shape[1:3]) > 0
        next_from_here = _similarity(here, way[t - step + offset])
        if next_from_here is None:
            return
        start_from_here = start_from_here @ np.linalg.inv(next_from_here)
        yield t, start_from_here


def moved(
    logits: Float32[np.ndarray, "h w"], start_from_here: Float64[np.ndarray, "3 3"], size: tuple[int, ...]
) -> Float32[np.ndarray, "H W"]:
    """The outline where the thing is by then, at this size. Transforms are in shares of `logits`' own size."""
    return cv2.warpAffine(
        logits,
        start_from_here[:2],
        (size[1], size[0]),
        flags=cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP,
        borderMode=cv2.BORDER_CONSTANT,
        borderValue=-CLEAR,
    )


def _similarity(here: np.ndarray, flow: Float32[np.ndarray, "h w 2"]) -> Float64[np.ndarray, "3 3"] | None:
    """Where flow takes these nodes, as one turn and shift; None if there are too few.

    Least squares in complex numbers, end = turn * start + shift, over all nodes: a rolling ball has no few that agree. Growth is
    left out, because flow that ends at the rim looks like shrinking.
    """
    inner = cv2.erode(here.astype(np.uint8), np.ones((3, 3), np.uint8), borderValue=1) > 0
    rows, columns = np.nonzero(inner if inner.sum() > ENOUGH else here)
    if len(rows) < ENOUGH:
        return None
    start, off = columns + 1j * rows, flow[rows, columns].astype(np.float64) @ (1, 1j)
    weight = np.ones(len(rows))
    for _ in range(ROUNDS):
        middle, shift = np.average(start, weights=weight), np.average(off, weights=weight)
        away = start - middle
        turn = (weight * away.conj() * (off - shift)).sum() / (weight * np.abs(away) ** 2).sum()
        left = np.abs(off - shift - turn * away)
        weight = 1 / (1 + (left / (2 * np.median(left) + 0.1)) ** 2)
    turn = (1 + turn) / abs(1 + turn)
    shift += middle - turn * middle
    return np.array([[turn.real, -turn.imag, shift.real], [turn.imag, turn.real, shift.imag], [0, 0, 1]])

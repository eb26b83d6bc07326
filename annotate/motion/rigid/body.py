"""What one frame shows of a thing, and a first guess of its shape."""

from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float64, Int64

from shared.clip import AnnotatedClip

ENOUGH = 30
"""Pixels of a thing."""
STEEPEST = 4
"""Depth that is farther from a thing's own than so many times its radius is that of something else."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Body:
    """In the frame of the camera."""

    places: Int64[np.ndarray, "N 2"]
    """Columns and rows of its pixels."""
    inner: Bool[np.ndarray, " N"]
    """Those that show nothing else."""
    points: Float64[np.ndarray, "N 3"]
    reshaped: Float64[np.ndarray, "N 3"]
    """By which share each is farther if it tilts along u, along v, and if it is rounder."""
    middle: Float64[np.ndarray, " 3"]
    """Within it, so that it goes steadily while the thing rolls."""
    log_z: float
    """The median of its stored ln z."""


def body(clip: AnnotatedClip, t: int, own: Bool[np.ndarray, "H W"]) -> Body | None:
    """Of the thing with these pixels; None if too few of them have a depth.

    A network's depth says little of a small thing's shape, and flow bends that. So it is taken to be as round as its outline.
    """
    assert clip.cameras is not None
    assert clip.depth is not None
    left, top, width, height = cv2.boundingRect(own.view(np.uint8))
    box = np.s_[top : top + height, left : left + width]
    v, u = np.nonzero(own[box] & clip.depth.valid[t][box])
    if len(u) < ENOUGH:
        return None
    from_rim = cv2.distanceTransform(np.pad(own[box].view(np.uint8), 1), cv2.DIST_L2, 5)[v + 1, u + 1] - 0.5
    (fx, fy, cx, cy), radius, z = clip.cameras.intrinsics[t], from_rim.max(), clip.depth.z[t][box][v, u]
    bulge = np.sqrt(from_rim * (2 * radius - from_rim)) / fx  # of a ball, or a rod, with this outline
    stored = np.clip(z / np.median(z) - 1, -STEEPEST * radius / fx, STEEPEST * radius / fx)
    tilts = np.stack((u - u.mean(), v - v.mean()), -1) / fx
    rounder = np.median(bulge) - bulge - stored
    rounder -= tilts @ np.linalg.lstsq(tilts, rounder)[0]  # an outline tells nothing of the tilt
    rays = np.stack(((u + left + 0.5 - cx) / fx, (v + top + 0.5 - cy) / fy, np.ones(len(u))), -1) * np.median(z)
    return Body(
        places=np.stack((u + left, v + top), -1),
        inner=from_rim > 1,
        points=rays * (1 + stored + clip.depth.from_network * rounder)[:, None],
        reshaped=np.column_stack((tilts, rounder)),
        middle=rays.mean(0) * (1 + np.median(bulge)),
        log_z=float(np.log(np.median(z))),
    )

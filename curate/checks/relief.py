"""Checks that the video can tell an estimated camera's travel from a pan or a zoom.

Only relief can: near and far points must move differently. Through a long lens, a pan shifts the image as travel along
a wall does, and a zoom scales it as a step toward that wall does. Such a solution explains the flow without any error,
so no check of the reprojection finds it.
"""

from typing import TYPE_CHECKING, ClassVar

import numpy as np
from jaxtyping import Float64

from ...shared.origin import Origin
from ..check import GEOMETRY, Check, Thresholds
from .camera_path import measure_extent

if TYPE_CHECKING:
    from ..label_grid import View

Points = Float64[np.ndarray, "N 2"]
"""Image positions relative to the image's center, in units of its longer side."""

MIN_RELIEF = 0.05
"""The relief below which the parallax confirms nothing. Noise alone gives about 0.01, and a level lawn 0.2."""
MAX_HARMLESS_TRAVEL = 0.05
"""The travel, as a share of the scene's depth, that can stand for a pan of at most 3 degrees."""
MIN_POINTS = 100
_QUANTILE = 0.9
"""A tenth of the static scene is enough to show relief, and less than that may be wrong depth."""
_FOCALS = 0.5 / np.tan(np.radians(np.geomspace(5, 120, 12)) / 2)
"""The lenses that a camera on a tripod might have, in units of the image's longer side."""


class Relief(Check):
    """Checks that the scene has enough relief to tell a traveling camera from one that pans or zooms."""

    complaint: ClassVar[str] = "the depth is flat, so the camera's travel may be a pan or a zoom"
    content: ClassVar = {"relief": ("the scene has too little relief", "the scene has too much relief")}
    doubts: ClassVar = GEOMETRY
    advice: ClassVar = {
        "travel_relief": "A pan through a long lens can be mistaken for travel along a wall. "
        "If you used no depth network, repeat `annotate` with `--redo --recipe light`."
    }
    relief: Thresholds | None = None
    """The fraction of the parallax that no camera on a tripod could imitate by panning and zooming, from 0 to 1. It is
    near 0 in front of a wall. Below 0.05, estimated depth counts as untested."""
    travel_relief: Thresholds | None = Thresholds(fail_below=MIN_RELIEF)
    """The same score as `relief`, but only if neither the cameras nor the depth were measured. A camera that moves
    less than 5% of the scene's depth is not judged either, if a network gave the depth."""

    @staticmethod
    def measure(view: "View") -> dict[str, float | None]:
        """Measures the relief of every clip whose camera travels, and says whether its labels depend on it."""
        relief = _measure_relief(view)
        if relief is None or not _needs_relief(view):
            return {"relief": relief}
        return {"relief": relief, "travel_relief": relief}


def _needs_relief(view: "View") -> bool:
    """Returns whether a pan or a zoom that was mistaken for travel would make the clip's labels wrong."""
    clip = view.clip
    if clip.origins.cameras is Origin.MEASURED or not view.is_depth_estimated:
        return False
    if clip.depth is None or not clip.depth.from_network:
        return True  # the depth is flat because of that mistake, however short the travel is
    return (measure_extent(view) or 0) > MAX_HARMLESS_TRAVEL


def _measure_relief(view: "View") -> float | None:
    """Returns by how much a tripod misses the motion that depth and cameras predict, as a fraction of the parallax.

    Returns None if the clip lacks depth or cameras, or if the camera does not travel.
    """
    stride = max(1, min(4, view.num_frames - 1))
    reprojected = view.landing(stride, every=stride)
    rotation_only = view.landing(stride, every=stride, translates=False)
    if reprojected is None or rotation_only is None:
        return None

    center = np.array([view.width, view.height]) / 2
    start, ends, rotated_ends = (
        (uv.numpy() - center) / max(view.height, view.width) for uv in (view.uv, reprojected.uv, rotation_only.uv)
    )

    missed = parallax = 0.0
    for end, rotated_end, usable in zip(ends, rotated_ends, reprojected.usable.numpy()):
        if usable.sum() >= MIN_POINTS:
            missed += min(_fit_tripod(start[usable], end[usable], focal) for focal in _FOCALS)
            parallax += float(np.median(np.linalg.norm((end - rotated_end)[usable], axis=1)))
    return min(missed / parallax, 1.0) if parallax > 0 else None


def _fit_tripod(start: Points, end: Points, focal: float) -> float:
    """Fits a pan, a tilt, a roll and a zoom to the motion of points, and returns a high quantile of the residuals.

    The model is linear in these four. Taken halfway along each point's path, it is exact to the second order.
    """
    x, y = ((start + end) / 2).T
    pan = (focal + x * x / focal, x * y / focal)
    tilt = (x * y / focal, focal + y * y / focal)
    basis = np.array([pan, tilt, (-y, x), (x, y)]).T
    motion = end - start

    def find_residuals(points: np.ndarray | slice) -> Float64[np.ndarray, " N"]:
        amounts = np.linalg.lstsq(basis[points].reshape(-1, 4), motion[points].ravel())[0]
        return np.linalg.norm(basis @ amounts - motion, axis=1)

    residuals = find_residuals(slice(None))
    inliers = residuals <= np.quantile(residuals, _QUANTILE)
    return float(np.quantile(find_residuals(inliers), _QUANTILE))

"""Checks that the cameras' focal length is plausible."""

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from ..check import GEOMETRY, Check, Thresholds
from .camera_path import measure_extent

if TYPE_CHECKING:
    from ..label_grid import View


class Focal(Check):
    """Checks that the field of view is plausible for a common lens, and that a traveling camera has evidence for it."""

    complaint: ClassVar[str] = "the focal length is implausible"
    complaints_by_score: ClassVar = {
        "focal_rel_ci": "the focal length is uncertain",
        "uncalibrated_travel": "the camera travels, but nothing reveals its focal length",
    }
    content: ClassVar = {"focal_drift": ("the camera zooms too little", "the camera zooms")}
    doubts: ClassVar = GEOMETRY
    advice: ClassVar = {
        "uncalibrated_travel": "A camera that travels straight ahead does not reveal its focal length. If you know the "
        "lens, repeat `annotate` with `--redo --set cameras.horizontal_fov_deg=DEGREES`. Otherwise, use a depth "
        "network that predicts it, as `--redo --recipe light` does."
    }
    focal_drift: Thresholds | None = None
    """How much the camera zooms: the range of the focal length during the clip, divided by its median."""
    fov_deg: Thresholds | None = Thresholds(fail_below=14.0, flag_below=18.0, flag_above=115.0, fail_above=130.0)
    """The field of view along the longer side of the image, in degrees. An undistorted fisheye has up to 110."""
    focal_rel_ci: Thresholds | None = None
    """The relative uncertainty of the estimated focal length. 0.1 means 10%."""
    uncalibrated_travel: Thresholds | None = Thresholds(fail_above=0.1)
    """How far the camera gets, divided by the median depth of the scene, if its focal length is only the default
    value. That happens in a straight drive, unless the file, a network or you state the lens. A wrong focal length
    stretches the path and the scene along the viewing direction."""

    @staticmethod
    def measure(view: "View") -> dict[str, float | None]:
        """Measures the field of view, the amount of zoom, and the uncertainty of the focal length."""
        cameras = view.clip.cameras
        if cameras is None:
            return {}
        focal = cameras.intrinsics[:, :2].mean(axis=1)
        median = np.median(focal)
        return {
            "focal_drift": float((focal.max() - focal.min()) / median),
            "fov_deg": float(np.degrees(2 * np.arctan(max(view.height, view.width) / 2 / median))),
            "focal_rel_ci": cameras.focal_rel_ci,
            "uncalibrated_travel": measure_extent(view) if cameras.focal_source == "prior" else None,
        }

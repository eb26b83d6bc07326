"""Checks that the cameras' focal length is plausible."""

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from ..check import GEOMETRY, Check, Thresholds

if TYPE_CHECKING:
    from ..label_grid import View


class Focal(Check):
    """Checks that the field of view is plausible for a common lens."""

    complaint: ClassVar[str] = "the focal length is implausible"
    complaints_by_score: ClassVar = {"focal_rel_ci": "the focal length is uncertain"}
    content: ClassVar = {"focal_drift": ("the camera zooms too little", "the camera zooms")}
    doubts: ClassVar = GEOMETRY
    focal_drift: Thresholds | None = None
    """How much the camera zooms: the range of the focal length during the clip, divided by its median."""
    fov_deg: Thresholds | None = Thresholds(fail_below=14.0, flag_below=18.0, flag_above=115.0, fail_above=130.0)
    """The field of view along the longer side of the image, in degrees. An undistorted fisheye has up to 110."""
    focal_rel_ci: Thresholds | None = None
    """The relative uncertainty of the estimated focal length. 0.1 means 10%."""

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
        }

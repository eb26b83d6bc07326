"""Whether the focal length is plausible."""

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from ..check import GEOMETRY, Check, Thresholds

if TYPE_CHECKING:
    from ..label_grid import View


class Focal(Check):
    """The field of view is that of a common lens. A zoom is no error: if it is wrong, `rigid_flow` notices."""

    complaint: ClassVar[str] = "the focal length is implausible"
    complaints_by_score: ClassVar = {"focal_rel_ci": "the focal length is uncertain"}
    content: ClassVar = {"focal_drift": ("the camera zooms too little", "the camera zooms")}
    doubts: ClassVar = GEOMETRY
    focal_drift: Thresholds | None = None
    """The zoom: (max - min) / median of the focal length over the frames."""
    fov_deg: Thresholds | None = Thresholds(fail_below=14.0, flag_below=18.0, flag_above=100.0, fail_above=130.0)
    """Field of view along the longer side."""
    focal_rel_ci: Thresholds | None = None
    """Relative uncertainty of a self-calibrated focal length. `degenerate.is_focal_weak` flags it where it matters."""

    @staticmethod
    def measure(view: "View") -> dict[str, float | None]:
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

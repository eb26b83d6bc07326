"""Checks for inverted depth and for a guessed metric scale. The reprojection error reveals neither."""

from typing import TYPE_CHECKING, ClassVar

from ..check import GEOMETRY, Check, Thresholds

if TYPE_CHECKING:
    from ..label_grid import View

MIN_POINTS = 100
MIN_RELIEF = 0.01
"""The standard deviation of log depth below which a frame is too flat to judge. An inverted slope has little more."""


class NetworkDepth(Check):
    """Checks that the depth network and triangulation agree on what is near and what is far."""

    complaint: ClassVar[str] = "the depth network and the parallax disagree"
    doubts: ClassVar = GEOMETRY
    is_confidence: ClassVar[bool] = True
    network_agreement: Thresholds | None = Thresholds(fail_below=0.0)
    """The rank correlation between the network's depth and triangulated depth, from -1 to 1. A negative value means
    that one of them is inverted. A low positive value is normal if the camera hardly moves."""


class Meters(Check):
    """Checks whether the metric scale is confirmed by metric camera poses, or by the heights of people and cars."""

    complaint: ClassVar[str] = "the metric scale is only a network's guess"
    content: ClassVar = {"is_scale_guessed": ("the metric scale is confirmed", complaint)}
    is_scale_guessed: Thresholds | None = None
    """1 if the scale in meters is only a depth network's guess, which may be off by a factor of three or more. Set
    `fail_above` to 0 to drop such clips."""


class Ground(Check):
    """Checks that triangulated depth is not inverted, using the fact that the bottom of an image is usually nearer
    than the top."""

    complaint: ClassVar[str] = "the scene seems to be inside out"
    doubts: ClassVar = GEOMETRY
    advice: ClassVar = {
        "ground_cue": "Views of a ceiling and upside-down footage can be mistaken for inverted depth. "
        "If your videos have such views, add `--set checks.ground=null`."
    }
    ground_cue: Thresholds | None = Thresholds(fail_below=-0.4)
    """The correlation between how low a static pixel is in the image and how near it is, from -1 to 1. A clearly
    negative value suggests inverted depth. It is not measured for the depth of a network."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Scores whether pixels lower in the image are nearer, as they usually are where the ground is visible.

        The score is a correlation, and a negative one suggests inverted depth. Only triangulated depth is scored.
        """
        import torch

        if view.z is None or view.clip.depth is None or not view.clip.depth.source.startswith("multiview"):
            return {}

        correlations = []
        for z, static in zip(view.z[::4], view.static[::4]):
            usable = static & (z > 0)
            if usable.sum() >= MIN_POINTS and (log_z := z[usable].log()).std() >= MIN_RELIEF:
                correlations.append(float(torch.corrcoef(torch.stack((-log_z, view.uv[usable, 1])))[0, 1]))
        return {"ground_cue": sum(correlations) / len(correlations)} if correlations else {}

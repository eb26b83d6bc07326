"""Checks the order of near and far, and the unit. The error of flow shows neither: even inverted depth explains it."""

from typing import TYPE_CHECKING, ClassVar

from ..check import GEOMETRY, Check, Thresholds

if TYPE_CHECKING:
    from ..label_grid import View

MIN_POINTS = 100
MIN_RELIEF = 0.01
"""The standard deviation of ln z below which the order in depth is noise. A reversed hillside has little more."""


class NetworkDepth(Check):
    """Parallax confirms the depth network. The score comes with the clip, because the network's own depth is not stored."""

    complaint: ClassVar[str] = "the depth network and the parallax disagree"
    doubts: ClassVar = GEOMETRY
    is_confidence: ClassVar[bool] = True
    network_agreement: Thresholds | None = Thresholds(fail_below=0.0)
    """The rank correlation of the network's depth and triangulated depth. It is negative if either is inside out, and the
    cameras may then move the wrong way. A low positive value is no evidence: with little parallax, triangulation is
    mostly noise."""


class Meters(Check):
    """Whether more than a depth network says that the unit is meters. The score comes with the clip."""

    complaint: ClassVar[str] = "the metric scale is only a network's guess"
    content: ClassVar = {"is_scale_guessed": ("the metric scale is confirmed", complaint)}
    is_scale_guessed: Thresholds | None = None
    """1 if neither metric cameras nor people or cars confirm the network's meters. They can be off by a factor of three or more."""


class Ground(Check):
    """What is lower in a frame is mostly nearer. This catches inverted depth where there is no depth network."""

    complaint: ClassVar[str] = "the scene seems to be inside out"
    doubts: ClassVar = GEOMETRY
    advice: ClassVar = {
        "ground_cue": "Views of a ceiling and upside-down footage can be mistaken for inverted depth. "
        "If your videos have such views, add `--set checks.ground=null`."
    }
    ground_cue: Thresholds | None = Thresholds(fail_below=-0.4)
    """The correlation of nearness (-ln z) with the image row, of static pixels. Only triangulated depth has it: a network
    knows a ceiling from the ground."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        import torch

        if view.z is None or view.clip.depth is None or not view.clip.depth.source.startswith("multiview"):
            return {}
        correlations = []
        for z, static in zip(view.z[::4], view.static[::4]):
            known = static & (z > 0)
            if known.sum() >= MIN_POINTS and (log_z := z[known].log()).std() >= MIN_RELIEF:
                correlations.append(float(torch.corrcoef(torch.stack((-log_z, view.uv[known, 1])))[0, 1]))
        return {"ground_cue": sum(correlations) / len(correlations)} if correlations else {}

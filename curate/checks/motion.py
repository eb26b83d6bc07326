"""How much of the picture moves, and whether the mask of it is reliable. By default the scores flag clips, and reject none."""

from typing import TYPE_CHECKING, ClassVar

from curate.check import Check, Limit

if TYPE_CHECKING:
    from curate.view import View


class Motion(Check):
    """Share and strength of object motion."""

    complaint: ClassVar[str] = "most of the picture moves"
    dyn_ratio: Limit | None = Limit(flag_above=0.6)
    """Share of moving pixels. Above the limit, few pixels are left to estimate cameras from."""
    motion_strength: Limit | None = None
    """CamVid-30K's: median displacement of moving pixels beyond the camera's, over the image's longer side, per frame."""

    @staticmethod
    def measure(view: "View") -> dict[str, float | None]:
        if view.clip.motion is None:
            return {}
        return {"dyn_ratio": float(view.clip.motion.dynamic.mean()), "motion_strength": _strength(view)}


class Mask(Check):
    """The annotator of masks measures the score. Clips of data sets and of earlier runs have none and are not judged by it."""

    complaint: ClassVar[str] = "the mask of what moves is doubtful"
    motion_mask_stability: Limit | None = Limit(flag_below=0.6)
    """How well two masks agree: of pixels, a stricter and a looser one; of things, the evidence and the outlines."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        return {}


def _strength(view: "View") -> float | None:
    """0 where nothing moves; None without depth, cameras or flow."""
    landing, cycle = view.landing(1), view.cycle.get(1)
    if landing is None or cycle is None or view.z is None or view.clip.motion is None:
        return None
    moving = view.grid(view.clip.motion.dynamic[:-1]) & (view.z[:-1] > 0) & (landing.z > 0)
    if not moving.any():
        return 0.0
    beyond_camera = (cycle.forward - (landing.uv - view.uv))[moving].norm(dim=-1)
    return float(beyond_camera.median()) / max(view.height, view.width)

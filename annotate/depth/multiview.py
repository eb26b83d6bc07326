"""Depth of static pixels from known cameras and optical flow, and the evidence of what moves.

Poses fixed, every node triangulates its own inverse depth against six neighbors in time. What moves, or was never seen from two
places, has no depth here: its place stays invalid for a depth network to fill.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from pydantic import Field

from annotate.annotator import Annotate, Annotator, FlowModel
from shared.clip import AnnotatedClip, RawDepth

if TYPE_CHECKING:  # torch and OpenCV load with the first clip, not with the recipe
    from annotate.depth.triangulate import Dense


class Multiview(Annotator):
    """Depth of static pixels from the clip's cameras and flow: CPU, no weights, no invention."""

    kind: Literal["multiview"] = "multiview"
    provides: ClassVar = ("raw_depth",)
    requires: ClassVar = ("flow", "cameras", "dynamic")
    is_fallback: ClassVar[bool] = True
    sure: ClassVar[bool] = True
    long_side_px: Annotated[int, Field(ge=160, le=640)] = 384
    """Larger clips are reduced to this long side; the cameras' setting gives it the same flows."""
    max_rel_sigma: Annotated[float, Field(gt=0)] = 0.15
    """Depth is valid where its own relative standard deviation stays below this."""

    def load(self) -> Annotate:
        return _Multiview(self)


@dataclass(frozen=True)
class _Multiview:
    config: Multiview

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> AnnotatedClip:
        assert clip.cameras is not None
        from annotate.cameras import degenerate
        from annotate.depth import triangulate
        from annotate.flow.pairs import PairFlows

        pairs = PairFlows.of(clip.rgb, flow).at_most(self.config.long_side_px)
        if degenerate.is_unusable(clip.cameras.degenerate) or len(clip.rgb) < 2:
            found = triangulate.without_depth(pairs, clip.cameras, clip.shape)
        else:
            found = triangulate.dense(pairs, clip.cameras, clip.shape, self.config.max_rel_sigma)
        return _filled(clip, found, f"multiview({flow.source})")


def _filled(clip: AnnotatedClip, found: "Dense", source: str) -> AnnotatedClip:
    assert clip.cameras is not None
    assert clip.motion is not None
    valid = found.valid & ~clip.motion.dynamic
    depth = RawDepth(z=found.z * valid, valid=valid, metric=clip.cameras.metric, in_unit_of_cameras=True, source=source)
    scores = {
        "depth_valid": float(found.valid.mean()),
        "depth_residual_px": found.residual_px,
        "depth_dynamic": float(found.dynamic.mean()),
    }
    return clip.with_(raw_depth=depth, scores=scores)

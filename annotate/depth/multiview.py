"""Estimates depth by triangulation alone. Pixels that move, or were not seen from two positions, get no depth."""

from functools import partial
from typing import Annotated, ClassVar, Literal

import numpy as np
from pydantic import Field

from ...shared.clip import AnnotatedClip, RawDepth
from ..annotator import Annotate, Annotator, FlowModel
from ..cameras import flags
from ..labels import Labels


class Multiview(Annotator):
    """Triangulates the depth of static pixels from the clip's cameras and optical flow. It needs no weights, but the
    camera must travel."""

    provides: ClassVar = ("raw_depth",)
    requires: ClassVar = ("flow", "cameras", "camera_flags", "dynamic")
    scores: ClassVar = ("depth_residual_px", "depth_valid", "depth_dynamic")
    is_fallback: ClassVar[bool] = True
    version: ClassVar[int] = 8
    skip_smoke_test: ClassVar[bool] = True

    kind: Literal["multiview"] = "multiview"
    long_side_px: Annotated[int, Field(ge=160, le=640)] = 384
    """Depth is triangulated on frames that are downscaled to at most this many pixels on their long side. Keep it
    equal to `cameras.long_side_px`, so that optical flow is computed only once."""
    max_rel_sigma: Annotated[float, Field(gt=0)] = 0.15
    """Largest uncertainty at which a triangulated depth is kept, as its standard deviation divided by the depth."""

    def load(self) -> Annotate:
        return partial(_triangulate_depth, self)


def _triangulate_depth(config: Multiview, clip: AnnotatedClip, flow: FlowModel) -> Labels:
    """Triangulates the depth of a clip's static pixels from its optical flow and cameras.

    If the cameras have no parallax or are unreliable, all depth is invalid.
    """
    import cv2

    from ...shared.geometry import stacks
    from ..cameras.geometry import triangulate
    from ..cameras.geometry.keyframes import with_keyframes
    from . import align

    cameras = clip.cameras
    size = clip.shape[1:]
    assert cameras is not None
    assert clip.motion is not None

    z = np.zeros(clip.shape, np.float32)
    confidence = np.zeros(clip.shape, np.float32)
    scores = {}
    if len(clip.rgb) > 1 and (flags.WITHOUT_PARALLAX | flags.UNRELIABLE).isdisjoint(cameras.flags):
        triangulation = triangulate.triangulate(with_keyframes(clip.rgb, flow, config.long_side_px), cameras, size, 2)
        is_reliable = align.find_reliable_points(clip, triangulation, config.max_rel_sigma)

        # Denoise the inverse depth. Beside invalid points the median may be near 0, so it is clipped.
        min_d = triangulation.inverse_depth[is_reliable].min(initial=np.inf)
        d = np.stack([cv2.medianBlur(frame, 3) for frame in triangulation.inverse_depth]).clip(min=min_d)

        # Upsample from the reliable points alone.
        share, total = (
            stacks.resized(np.where(is_reliable, values, np.float32(0)), size, cv2.INTER_LINEAR) for values in (1, d)
        )
        np.divide(share, total, out=z, where=(share > 0.5) & ~clip.motion.dynamic)
        confidence = align.confidence(1 / (d * np.sqrt(triangulation.precision + 1e-30)), z > 0)
        scores["depth_residual_px"] = triangulation.residual_px

    fields = {"metric": cameras.metric, "source": f"multiview({flow.source})", "confidence": confidence}
    scores |= {"depth_valid": float(np.mean(z > 0)), "depth_dynamic": float(clip.motion.dynamic_in_scene.mean())}
    return Labels(raw_depth=RawDepth(z=z, valid=z > 0, in_unit_of_cameras=True, **fields), scores=scores)

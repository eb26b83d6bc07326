"""Measures the optical flow across a seam, which is the step from one clip's last frame to the next clip's first."""

import numpy as np
from jaxtyping import Bool, Float, UInt8

from ...shared.clip import AnnotatedClip, Flow
from ..flow.dis import Dis


def seam_flow(last_rgb: UInt8[np.ndarray, "H W 3"], first_rgb: UInt8[np.ndarray, "H W 3"]) -> Flow:
    """Computes the flow between the two frames at a seam, which neither clip stores."""
    model = Dis().load()
    flows = model(np.stack((last_rgb, first_rgb)), np.array([(0, 1), (1, 0)])).flow
    return Flow(forward=flows[:1], backward=flows[1:], source=model.source)


def static_with_depth(clip: AnnotatedClip, t: int) -> Bool[np.ndarray, "H W"]:
    """Marks the pixels of frame `t` that show the static scene and have depth."""
    usable = np.zeros(clip.shape[1:], bool) if clip.depth is None else clip.depth.valid[t]
    if clip.motion is not None:
        usable = usable & clip.motion.static(t)
    return usable if clip.overlay is None else usable & ~clip.overlay[t]


def sample_nearest(image: np.ndarray, uv: Float[np.ndarray, "N 2"]) -> np.ndarray:
    """Samples a map at pixel coordinates by the nearest pixel, replicating the border."""
    u, v = uv.clip(0, (image.shape[1] - 1, image.shape[0] - 1)).astype(int).T
    return image[v, u]

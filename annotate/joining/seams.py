"""Measures the optical flow across a seam, which is the step from one clip's last frame to the next clip's first."""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool, Float, UInt8

from ...shared import camera
from ...shared.clip import AnnotatedClip, Flow
from ..flow.dis import Dis

MAX_MATCHES = 4000


@dataclass(frozen=True, kw_only=True, eq=False)
class SeamMatches:
    """Static points matched between one clip's last frame and the next clip's first, with their depth in each.

    Each depth is in the unit of its own clip.
    """

    last_uv: Float[np.ndarray, "N 2"]
    last_depth: Float[np.ndarray, " N"]
    first_uv: Float[np.ndarray, "N 2"]
    first_depth: Float[np.ndarray, " N"]
    share: float
    """The share of a frame's pixels from which the sample was taken."""


def seam_flow(last_rgb: UInt8[np.ndarray, "H W 3"], first_rgb: UInt8[np.ndarray, "H W 3"]) -> Flow:
    """Computes the flow between the two frames at a seam, which neither clip stores."""
    model = Dis().load()
    flows = model(np.stack((last_rgb, first_rgb)), np.array([(0, 1), (1, 0)])).flow
    return Flow(forward=flows[:1], backward=flows[1:], source=model.source)


def find_consistent(flow: Flow) -> Bool[np.ndarray, "H W"]:
    """Marks the pixels before a seam whose flow passes the forward-backward check."""
    import torch  # imported late: exporting single clips needs no torch

    from ...shared.geometry import warp

    trip = warp.round_trip(torch.from_numpy(flow.forward[0]), torch.from_numpy(flow.backward[0]))
    return trip.is_consistent().numpy()


def find_matches(earlier: AnnotatedClip, later: AnnotatedClip, flow: Flow, *, with_depth: bool) -> SeamMatches:
    """Matches a random sample of static pixels in one clip's last frame to the next clip's first frame.

    The matches come from optical flow that passes the forward-backward check. With `with_depth`, only pixels with valid
    depth are matched. Otherwise all matches get the depth 1.
    """
    find_usable = static_with_depth if with_depth else _static
    is_usable = find_consistent(flow) & find_usable(earlier, -1)
    last_uv = np.argwhere(is_usable)[:, ::-1] + camera.CENTER
    first_uv = last_uv + flow.forward[0][is_usable]
    matched = np.flatnonzero(sample_nearest(find_usable(later, 0), first_uv))

    sample = np.random.default_rng(0).permutation(matched)[:MAX_MATCHES]
    last_uv, first_uv = last_uv[sample], first_uv[sample]
    last_depth = first_depth = np.ones(len(sample))
    if with_depth and earlier.depth is not None and later.depth is not None:
        last_depth = sample_nearest(earlier.depth.z[-1], last_uv).astype(np.float64)
        first_depth = sample_nearest(later.depth.z[0], first_uv).astype(np.float64)
    share = len(matched) / is_usable.size
    return SeamMatches(last_uv=last_uv, last_depth=last_depth, first_uv=first_uv, first_depth=first_depth, share=share)


def static_with_depth(clip: AnnotatedClip, t: int) -> Bool[np.ndarray, "H W"]:
    """Marks the pixels of frame `t` that show the static scene and have depth."""
    return np.zeros(clip.shape[1:], bool) if clip.depth is None else clip.depth.valid[t] & _static(clip, t)


def _static(clip: AnnotatedClip, t: int) -> Bool[np.ndarray, "H W"]:
    is_static = np.ones(clip.shape[1:], bool) if clip.motion is None else clip.motion.static(t)
    return is_static if clip.overlay is None else is_static & ~clip.overlay[t]


def sample_nearest(image: np.ndarray, uv: Float[np.ndarray, "N 2"]) -> np.ndarray:
    """Samples a map at pixel coordinates by the nearest pixel, replicating the border."""
    u, v = uv.clip(0, (image.shape[1] - 1, image.shape[0] - 1)).astype(int).T
    return image[v, u]

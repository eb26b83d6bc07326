"""The log odds that each pixel moves: the motion network's output, averaged over time along the flow."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
import torch
from jaxtyping import Float32, UInt8

from ...shared import camera
from ...shared.clip import Cameras, Flow
from ...shared.process.clock import in_network
from ..flow import warping
from ..flow.fields import read
from ..flow.warping import MIN_TRUST
from ..networks.sharing import shareable
from .cues import Cues
from .unet import MotionUNet

NUM_PIXELS = 120 * 160
"""The most pixels of the evidence's grid: objects are then about as large as those that the network learned from."""
MAX_LOGIT = 6.0
"""The largest log odds that one frame may give."""
DYNAMIC_LOGIT = 1.5
"""The log odds above which a pixel is dynamic. The network learned from synthetic clips, and is overconfident on real ones."""
DECAY = 0.6
"""The weight of a frame's log odds in the next frame, where flow is consistent."""
BATCH = 8
"""The batch size on a GPU, in frames. A CPU takes one frame, which fits its cache."""

Odds = Float32[np.ndarray, "T h w"]
"""The logarithm of the odds that a pixel moves."""
Weigh = Callable[[UInt8[np.ndarray, "T H W 3"], Cameras, Flow], Odds]
"""Gives the log odds of motion of a clip, on the grid of its flow."""


@shareable
def _load_network(device: str) -> Callable[..., Float32[np.ndarray, "K h w"]]:
    """Returns a function from a clip to the log odds of some of its frames. The cues are computed on the same device."""
    net = MotionUNet().load_checkpoint().to(device)
    batch = 1 if device == "cpu" else BATCH

    @torch.inference_mode()
    def predict(rgb: np.ndarray, cameras: Cameras, flow: Flow, frames: list[int]) -> np.ndarray:
        cues = Cues(rgb, cameras, flow, device)
        odds = []
        for start in range(0, len(frames), batch):
            seen = cues.of(frames[start : start + batch])
            with in_network():
                odds.append(net(seen))
        return torch.cat(odds).clamp(-MAX_LOGIT, MAX_LOGIT).cpu().numpy()

    return predict


def load(device: str, every: int = 1) -> Weigh:
    """Loads the motion network with the weights that ship. The network sees every n-th frame."""
    predict = _load_network(device)

    def weigh(rgb: np.ndarray, cameras: Cameras, flow: Flow) -> Odds:
        frames = warping.evenly_spaced(len(rgb), every)
        grid = flow.forward.shape[1:3]
        cameras = replace(cameras, intrinsics=camera.resized(cameras.intrinsics, rgb.shape[1:3], grid))
        return steadied(predict(warping.resized(rgb, grid), cameras, flow, frames), frames, flow)

    return weigh


def steadied(odds: Float32[np.ndarray, "K h w"], frames: Sequence[int], flow: Flow) -> Odds:
    """Extends the log odds of `frames` to all frames, by an average along the flow whose weights decay with time."""
    grid = warping.pixel_grid(odds.shape[1:])
    own = np.zeros((len(flow.forward) + 1, 2, *odds.shape[1:]), np.float32)
    own[frames, 0] = odds
    own[frames, 1] = 1
    total = own.copy()
    for sign in (1, -1):
        brought = np.zeros_like(own[0])
        for t in range(len(own))[::sign][1:]:
            at, trust = warping.followed(flow, t, -sign, grid)
            brought = (DECAY * trust + MIN_TRUST) * np.stack([read(one, *at) for one in brought + own[t - sign]])
            total[t] += brought
    return total[:, 0] / total[:, 1]

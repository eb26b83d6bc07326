"""Predicts the log odds that each pixel moves: the motion network's output, averaged over time along the flow."""

from collections.abc import Callable, Sequence

import numpy as np
import torch
from jaxtyping import Float32, UInt8

from ...shared.clip import Cameras, Flow
from ...shared.geometry import stacks
from ...shared.geometry.flow import MIN_TRUST, pixel_grid, read, track_points
from ...shared.process.clock import in_network
from ..networks.inference import Inference
from ..networks.sharing import shareable
from .cues import MotionCues
from .unet import MotionUNet

NUM_PIXELS = 120 * 160
"""The most pixels of the evidence's grid: objects are then about as large as those that the network learned from."""
MAX_LOGIT = 6.0
"""The largest log odds that one frame may give."""
DYNAMIC_LOGIT = 1.5
"""The log odds above which a pixel is dynamic.

The network learned from synthetic clips, and is overconfident on real ones.
"""
CONFIDENT_LOGIT = 4.0
"""The log odds above which the network is confident that a pixel moves."""
DECAY = 0.6
"""The weight of a frame's log odds in the next frame, where flow is consistent."""
BATCH = 32
"""The batch size on a GPU, in frames. A CPU takes one frame, which fits its cache."""

MotionLogits = Float32[np.ndarray, "T h w"]
"""The logarithm of the odds that a pixel moves."""
PredictMotion = Callable[[UInt8[np.ndarray, "T H W 3"], Cameras, Flow], MotionLogits]
"""Gives the log odds of motion of a clip, on the grid of its flow."""


@shareable
def _load_network(device: str) -> Callable[..., Float32[np.ndarray, "K h w"]]:
    """Loads the motion segmentation U-Net, and returns a function that predicts its logits for some frames of a clip.

    The network's input features are computed on the same device.
    """
    inference = Inference(device, batch_size=1 if device == "cpu" else BATCH)
    net = inference.place(MotionUNet().load_checkpoint())

    @torch.inference_mode()
    def predict(rgb: np.ndarray, cameras: Cameras, flow: Flow, frames: list[int]) -> np.ndarray:
        cues = MotionCues(rgb, cameras, flow, device)

        def run(batch: list[int]) -> list[torch.Tensor]:
            features = cues.compute(batch)
            with in_network():
                return [net(features).clamp(-MAX_LOGIT, MAX_LOGIT)]

        (logits,) = inference.download(*inference.map(run, frames))
        return logits

    return predict


def load(device: str, every: int = 1) -> PredictMotion:
    """Loads the bundled motion segmentation network, and returns a function from a clip to per-pixel motion logits.

    The network runs on every n-th frame, and optical flow propagates its logits to the others.
    """
    predict = _load_network(device)

    def predict_motion(rgb: np.ndarray, cameras: Cameras, flow: Flow) -> MotionLogits:
        frames = stacks.evenly_spaced(len(rgb), every)
        return smooth_along_flow(predict(rgb, cameras, flow, frames), frames, flow)

    return predict_motion


def smooth_along_flow(logits: Float32[np.ndarray, "K h w"], frames: Sequence[int], flow: Flow) -> MotionLogits:
    """Smooths the motion logits of `frames` and extends them to all frames, by a decaying average along the flow."""
    grid = pixel_grid(logits.shape[1:])

    # The two channels are the weighted logit and its weight.
    observed = np.zeros((len(flow.forward) + 1, 2, *logits.shape[1:]), np.float32)
    observed[frames, 0] = logits
    observed[frames, 1] = 1

    total = observed.copy()
    for sign in (1, -1):
        propagated = np.zeros_like(observed[0])
        for t in range(len(observed))[::sign][1:]:
            at, trust = track_points(flow, t, -sign, grid)
            propagated = (DECAY * trust + MIN_TRUST) * np.stack(
                [read(channel, *at) for channel in propagated + observed[t - sign]]
            )
            total[t] += propagated
    return total[:, 0] / total[:, 1]

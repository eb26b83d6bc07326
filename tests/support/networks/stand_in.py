"""In a depth network's place: the exact depth of a known clip with the errors that real networks make."""

from functools import partial

import cv2
import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor, nn

from worldreel.annotate.annotator import Annotate
from worldreel.annotate.depth.moge2 import MoGe2, MoGePredictor, estimate_depth
from worldreel.annotate.networks import moge


def load_moge(config: MoGe2, net: nn.Module) -> Annotate:
    """Returns what `MoGe2.load` does, with this network in place of the published one."""
    return partial(estimate_depth, config, MoGePredictor(config, net))


class StandIn(nn.Module):
    """A fake `MoGe2` that returns one clip's ground-truth depth with realistic errors, whatever the order of calls.

    Each frame has its own scale error (`jitter`, the standard deviation of ln z), a smooth spatial bias (`bias`, half
    of it shared by all frames), and its own focal length. Depth edges are blurred.
    """

    def __init__(
        self,
        rgb: np.ndarray,
        z: Float32[np.ndarray, "T H W"],
        focal_px: float,
        *,
        jitter: float = 0.05,
        bias: float = 0.03,
        focal_error: float = 0.03,
        soft_px: float = 1.0,
        seed: int = 0,
    ) -> None:
        """Samples the errors that the fake depth network will make on each frame, given the true depth `z`."""
        super().__init__()
        self.frames = {frame.tobytes(): t for t, frame in enumerate(rgb)}
        rng = np.random.default_rng(seed)
        height, width = z.shape[1:]
        fields = [
            cv2.resize(rng.normal(0, bias, (4, 6)), (width, height), interpolation=cv2.INTER_CUBIC)
            for _ in range(len(z) + 1)
        ]
        self.log_error = np.stack([(fields[0] + field) / np.sqrt(2) for field in fields[1:]])
        self.scale = np.exp(rng.normal(0, jitter, len(z)))
        self.focal = focal_px * np.exp(rng.normal(0, focal_error, len(z))) * 2 / np.hypot(height, width)
        self.z = np.stack(
            [
                np.exp(cv2.GaussianBlur(np.log(depth_map), (0, 0), soft_px))
                for depth_map in np.where(z > 0, z, max(z.max(), 1))
            ]
        )
        self.valid = z > 0

    def forward(self, image: Tensor, num_tokens: int, *, normals: bool = True) -> tuple[Tensor, None, Tensor, Tensor]:
        """Returns points, no normals, a validity mask and a metric scale. The images must be frames of the clip."""
        rgb = (image * 255).round().byte().permute(0, 2, 3, 1).contiguous().numpy()
        indices = [self.frames[frame.tobytes()] for frame in rgb]
        z = torch.from_numpy(self.z[indices] * np.exp(self.log_error[indices])).float()
        points = moge.unproject_depth(z, torch.from_numpy(self.focal[indices]).float(), z.shape[2] / z.shape[1])
        return (
            points,
            None,
            torch.from_numpy(self.valid[indices]).float(),
            torch.from_numpy(self.scale[indices]).float(),
        )

    def answer(self) -> Float32[np.ndarray, "T H W"]:
        """Returns the depth that this network predicts for all frames, in meters and before any alignment."""
        return np.where(self.valid, self.z * np.exp(self.log_error) * self.scale[:, None, None], 0).astype(np.float32)

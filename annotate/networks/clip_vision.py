"""CLIP image embeddings as Stable Video Diffusion computes them: the `transformers` model, after SVD's own resizing."""

import torch
import torch.nn.functional as F
from jaxtyping import Float
from torch import Tensor, nn

from .loading import Weights, load_strictly, read_state_dict

SIDE = 224
MEAN = (0.48145466, 0.4578275, 0.40821073)
STD = (0.26862954, 0.26130258, 0.27577711)
OLD_BUFFER = "vision_model.embeddings.position_ids"
"""A key in older checkpoints that holds no weights, and is ignored."""


class ClipVision(nn.Module):
    """CLIP's image encoder, by default ViT-H/14."""

    def __init__(
        self,
        *,
        width: int = 1280,
        hidden: int = 5120,
        layers: int = 32,
        heads: int = 16,
        patch: int = 14,
        outputs: int = 1024,
    ) -> None:
        super().__init__()
        from transformers import CLIPVisionConfig, CLIPVisionModelWithProjection

        config = CLIPVisionConfig(
            hidden_size=width,
            intermediate_size=hidden,
            num_hidden_layers=layers,
            num_attention_heads=heads,
            patch_size=patch,
            image_size=SIDE,
            projection_dim=outputs,
            hidden_act="gelu",
        )
        self.model = CLIPVisionModelWithProjection(config).eval()

    def load_checkpoint(self, weights: Weights) -> "ClipVision":
        """Loads the official weights of CLIP's image encoder. Raises InputError if keys or shapes do not match."""
        state, name = read_state_dict(weights)
        load_strictly(self.model, {key: tensor for key, tensor in state.items() if key != OLD_BUFFER}, name)
        embeddings = self.model.vision_model.embeddings

        # The checkpoint lacks this buffer, so a network that was built on the meta device needs a new one.
        embeddings.register_buffer("position_ids", torch.arange(embeddings.num_positions)[None], persistent=False)
        return self

    def forward(self, video: Float[Tensor, "T 3 H W"]) -> Float[Tensor, "T E"]:
        """Computes one embedding for each frame of an RGB video in -1..1."""
        dtype = self.model.visual_projection.weight.dtype
        return self.model(pixels(video.float()).to(dtype)).image_embeds


def pixels(video: Float[Tensor, "T 3 H W"]) -> Float[Tensor, "T 3 224 224"]:
    """Preprocesses whole frames for CLIP: blurs them against aliasing, resizes them, and normalizes them."""
    blurred = _blur_rows(_blur_rows(video).mT).mT
    small = F.interpolate(blurred, size=(SIDE, SIDE), mode="bicubic", align_corners=True)
    mean, std = (torch.tensor(c, dtype=video.dtype, device=video.device).view(3, 1, 1) for c in (MEAN, STD))
    return ((small + 1) / 2 - mean) / std


def _blur_rows(video: Float[Tensor, "T 3 H W"]) -> Float[Tensor, "T 3 H W"]:
    """Blurs frames horizontally with a Gaussian, so that resizing them to a width of 224 causes no aliasing."""
    sigma = max((video.shape[3] / SIDE - 1) / 2, 0.001)
    taps = max(int(max(4 * sigma, 3)) // 2 * 2 + 1, 3)
    x = torch.arange(taps, dtype=video.dtype, device=video.device) - taps // 2
    kernel = torch.exp(-(x**2) / (2 * sigma**2))
    kernel = (kernel / kernel.sum()).expand(3, 1, 1, taps)
    return F.conv2d(F.pad(video, (taps // 2, taps // 2, 0, 0), mode="reflect"), kernel, groups=3)

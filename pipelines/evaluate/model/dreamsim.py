"""DINO's vision transformer (arXiv 2104.14294) and DreamSim (arXiv 2306.09344), both from their published files.

DreamSim is three such transformers with low-rank adapters; its features tell how similar two images look to a person.
"""

import json
from pathlib import Path

import torch
import torch.nn.functional as F
from jaxtyping import Float
from torch import Tensor, nn

from ....annotate.networks import clip_vision
from ....annotate.networks.dinov2 import IMAGENET_MEAN, IMAGENET_STD, Block, patch_embedding, resize_positions
from ....annotate.networks.loading import Weights, load_strictly, read_state_dict

WIDTH = 768
HEADS = 12
PATCH = 16
GRID = 14
DINO_FILE = "checkpoints/dino_vitbase16_pretrain.pth"
"""Where DreamSim's own package keeps DINO's weights, below its folder."""
PARTS = {"clip": "clip_vitb16_pretrain.pth.tar", "open_clip": "open_clip_vitb16_pretrain.pth.tar"}


class ViT(nn.Module):
    """The ViT-B/16 image encoder of DINO, CLIP or OpenCLIP. Both CLIPs have a pre-norm, and OpenAI's uses QuickGELU."""

    def __init__(self, kind: str = "dino") -> None:
        """Builds a ViT-B/16 with the layers and the input normalization of `kind`: "dino", "clip" or "open_clip"."""
        super().__init__()
        is_dino = kind == "dino"
        eps = 1e-6 if is_dino else 1e-5
        activation = _quick_gelu if kind == "clip" else F.gelu
        self.cls_token = nn.Parameter(torch.zeros(1, 1, WIDTH))
        self.pos_embed = nn.Parameter(torch.zeros(1, 1 + GRID**2, WIDTH))
        self.patch_embed = patch_embedding(WIDTH, PATCH)
        self.pos_drop = nn.Identity() if is_dino else nn.LayerNorm(WIDTH, eps=eps)
        self.blocks = nn.ModuleList(
            Block(WIDTH, HEADS, eps=eps, activation=activation, layer_scale=False) for _ in range(12)
        )
        self.norm = nn.LayerNorm(WIDTH, eps=eps)
        mean, std = (IMAGENET_MEAN, IMAGENET_STD) if is_dino else (clip_vision.MEAN, clip_vision.STD)
        self.register_buffer("mean", torch.tensor(mean)[:, None, None], persistent=False)
        self.register_buffer("std", torch.tensor(std)[:, None, None], persistent=False)
        self.eval()

    def load_checkpoint(self, weights: Weights) -> "ViT":
        """Loads the official file, or its state dict."""
        return load_strictly(self, *read_state_dict(weights))

    def forward(self, image: Float[Tensor, "B 3 H W"]) -> Float[Tensor, "B C"]:
        """Encodes images in 0..1, and returns the class token after the final layer norm."""
        return self.norm(self.token(image))

    def token(self, image: Float[Tensor, "B 3 H W"]) -> Float[Tensor, "B C"]:
        """Runs the transformer on images in 0..1, and returns the class token before the final layer norm."""
        patches = self.patch_embed((image - self.get_buffer("mean")) / self.get_buffer("std"))
        tokens = torch.cat((self.cls_token.expand(len(patches), -1, -1), patches.flatten(2).mT), 1)
        tokens = self.pos_drop(tokens + resize_positions(self.pos_embed, *patches.shape[2:]))
        for block in self.blocks:
            tokens = block(tokens)
        return tokens[:, 0]


def _quick_gelu(x: Tensor) -> Tensor:
    return x * torch.sigmoid(1.702 * x)


class DreamSim(nn.Module):
    """The DreamSim perceptual similarity model, an ensemble of three ViTs, loaded from its official weight folder."""

    def __init__(self, folder: str | Path) -> None:
        """Loads DreamSim's three ViTs (DINO, CLIP and OpenCLIP), and merges its LoRA adapters into their weights.

        Raises InputError if a ViT's weight file is missing or unreadable.
        """
        super().__init__()
        folder = Path(folder)
        states = {"dino": read_state_dict(folder / DINO_FILE)[0]}
        for kind, file in PARTS.items():
            state, _ = read_state_dict(folder / file)
            states[kind] = dict(state.get("state_dict", state))
            self.register_buffer(f"to_{kind}", states[kind].pop("proj"))

        _merge_lora_adapters(list(states.values()), folder / "ensemble_lora")
        self.parts = nn.ModuleDict(
            {kind: load_strictly(ViT(kind), state, f"{folder}, {kind}") for kind, state in states.items()}
        )
        self.eval()

    def forward(self, image: Float[Tensor, "B 3 224 224"]) -> Float[Tensor, "B C"]:
        """Embeds images in 0..1 by concatenating the three ViTs' features, centered and scaled to unit length."""
        features = [self.parts["dino"].token(image)]  # pyright: ignore[reportCallIssue]
        features += [self.parts[kind](image) @ self.get_buffer(f"to_{kind}") for kind in PARTS]
        joined = torch.cat(features, 1)
        return F.normalize(joined - joined.mean(1, keepdim=True), dim=1)


def _merge_lora_adapters(states: list[dict[str, Tensor]], folder: Path) -> None:
    """Merges DreamSim's LoRA adapters from `folder` into the state dicts of its three ViTs, in place."""
    options = json.loads((folder / "adapter_config.json").read_text())
    names = ("adapter_model.safetensors", "adapter_model.bin")
    adapters, _ = read_state_dict(next(folder / name for name in names if (folder / name).exists()))

    for key, down in adapters.items():
        if "lora_A" not in key:
            continue
        index, _, name = key.partition("extractor_list.")[2].partition(".model.")
        target = f"{name.partition('.lora_A')[0]}.weight"
        up = adapters[key.replace("lora_A", "lora_B")]
        states[int(index)][target] = states[int(index)][target] + options["lora_alpha"] / options["r"] * up @ down

"""Loads the networks that `evaluate model` needs, from local files. Nothing is downloaded.

A backbone is a model folder of transformers (DINO, CLIP) or a TorchScript file; networks of Fréchet distances and
interpolators are TorchScript files. A backbone or interpolator may also be a module that is loaded already. A
TorchScript file contains code that will run: use only files that you trust. The networks use a GPU if there is one.
"""

import inspect
import json
import warnings
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from jaxtyping import Float, UInt8
from torch import Tensor, nn
from torch.nn import functional as F

from ....annotate.networks.dinov2 import IMAGENET_MEAN, IMAGENET_STD
from ....annotate.networks.weights import load_pretrained
from ....shared import files
from ....shared.config import digest
from ....shared.errors import InputError
from ....shared.process import device
from .measures import Backbone, Features, Frames, Interpolator

SIDE = 224
"""Side in pixels of the images that most networks take."""
FRAMES_AT_ONCE = 16
DEVICE = device.default()
View = Literal["whole", "middle", "cropped", "squeezed"]
"""How VBench fits a frame to a network.

whole: resized until the shorter side fits (subject, DINO). middle: the square in its middle (background, CLIP).
cropped: seven eighths of that square (image-to-video subject, DINO). squeezed: resized to a square (image-to-video
background, DreamSim).
"""


class _Embedder(NamedTuple):
    """A network, with the mean, standard deviation and side of the images that it takes."""

    network: Callable[[Tensor], Tensor]
    mean: Sequence[int | float]
    std: Sequence[int | float]
    side: int


def load_backbone(source: str | nn.Module, view: View = "whole") -> Backbone:
    """Loads an image encoder, and returns a function that computes one feature vector for each video frame.

    Args:
        source: A `transformers` model folder, whose features are CLIP's image embedding or else the class token; a
            TorchScript file; or a loaded module, which takes pixels in 0..1 and normalizes them itself.
        view: How the frames are resized and cropped for the encoder.

    Raises:
        InputError: If the path holds no network.
    """
    if isinstance(source, nn.Module):
        embedder = _Embedder(source.to(DEVICE), (0, 0, 0), (1, 1, 1), SIDE)
    elif (Path(source) / "config.json").is_file():
        embedder = _load_transformers_encoder(Path(source))
    else:
        embedder = _Embedder(_load_torchscript(source), IMAGENET_MEAN, IMAGENET_STD, SIDE)

    @torch.no_grad()
    def compute_features(rgb: Frames) -> Features:
        pixels = _resize_and_crop(_pixels(rgb) / 255, embedder.side, view)
        pixels = pixels - pixels.new_tensor(embedder.mean)[:, None, None]
        pixels = pixels / pixels.new_tensor(embedder.std)[:, None, None]
        return torch.cat([embedder.network(batch).flatten(1).float().cpu() for batch in pixels.split(FRAMES_AT_ONCE)])

    return compute_features


def _resize_and_crop(pixels: Float[Tensor, "T 3 H W"], side: int, view: View) -> Float[Tensor, "T 3 h w"]:
    """Resizes and crops frames to an image encoder's input size `side`, as VBench does.

    `view` selects the method. `squeezed` ignores the aspect ratio, `whole` resizes the shorter side, `middle` also
    crops the central square, and `cropped` keeps 7/8 of that square's side.
    """
    if view == "squeezed":
        return _resize(pixels, (side, side), "bicubic")

    height, width = pixels.shape[2:]
    shorter = round(side * 8 / 7) if view == "cropped" else side
    scale = shorter / min(height, width)
    size = (max(shorter, int(height * scale)), max(shorter, int(width * scale)))
    if view == "whole":
        return _resize(pixels, size, "bilinear")
    top, left = round((size[0] - side) / 2), round((size[1] - side) / 2)
    return _resize(pixels, size, "bicubic")[..., top : top + side, left : left + side]


def _resize(pixels: Float[Tensor, "T 3 H W"], size: tuple[int, int], mode: str) -> Float[Tensor, "T 3 h w"]:
    """Resizes and rounds to 8 bits, as VBench does."""
    return (F.interpolate(pixels, size, mode=mode, antialias=True) * 255).round().clamp(0, 255) / 255


def load_interpolator(source: str | nn.Module) -> Interpolator:
    """Loads a frame interpolation network, and returns a function that predicts the frame between each adjacent pair.

    The network takes two batches N 3 H W in 0..1 and returns one. Its output is rounded down to 8 bits, as in VBench.
    """
    network = source.to(DEVICE) if isinstance(source, nn.Module) else _load_torchscript(source)

    @torch.no_grad()
    def interpolate(rgb: Frames) -> UInt8[np.ndarray, "N H W 3"]:
        frames = (_pixels(rgb) / 255).split(1)
        middles = [network(before, after) for before, after in pairwise(frames)]
        return (torch.cat(middles).clamp(0, 1) * 255).byte().permute(0, 2, 3, 1).cpu().numpy()

    return interpolate


def frame_features(path: str) -> Callable[[Frames], Features]:
    """Loads the feature extractor of FID: a TorchScript Inception that takes uint8 N 3 H W of any size."""
    network = _load_feature_network(path)
    return lambda rgb: torch.cat([network(batch.byte()) for batch in _pixels(rgb).split(FRAMES_AT_ONCE)])


def video_features(path: str) -> Callable[[Frames], Float[Tensor, "1 D"]]:
    """Loads the feature extractor of FVD: a TorchScript I3D that takes 1 3 T 224 224 in -1..1."""
    network = _load_feature_network(path)
    resize = nn.Upsample((SIDE, SIDE), mode="bilinear", align_corners=False)
    return lambda rgb: network(resize(_pixels(rgb) / 127.5 - 1).transpose(0, 1)[None])


def weight_hash(path: str) -> str:
    """Hashes a weight file, or all files of a folder, to record which weights a metric was computed with."""
    hashes = [(Path(uri).name, files.hash_content(uri)) for uri in files.list_files(path)]
    return digest(hashes, 8)


def _pixels(rgb: UInt8[np.ndarray, "T H W 3"]) -> Float[Tensor, "T 3 H W"]:
    return torch.tensor(rgb, device=DEVICE).permute(0, 3, 1, 2).float()


def _load_torchscript(path: str) -> Any:
    """Loads a TorchScript file for inference. Raises InputError if it is missing or cannot be loaded."""
    if not Path(path).is_file():
        raise InputError(
            f"{path}: no such file, expected TorchScript or a `transformers` model folder with its config.json"
        )

    # The networks are published only in this format. torch 2.16 has only a private function to load it.
    load = getattr(torch.jit, "load", None) or getattr(getattr(torch.jit, "_serialization", None), "load", None)
    if load is None:
        raise InputError(
            f"{path}: torch {torch.__version__} cannot load TorchScript; install the version in constraints/cpu.txt"
        )

    try:
        with warnings.catch_warnings(action="ignore"):  # torch calls the format deprecated
            return load(path, map_location=DEVICE).eval()
    except RuntimeError as error:
        raise InputError(f"{path}: not a TorchScript file ({str(error).splitlines()[0]})") from None


def _load_feature_network(path: str) -> Callable[[Tensor], Float[Tensor, "N D"]]:
    """Loads the TorchScript network of FID or FVD, set to return features and to leave its input unscaled."""
    network = _load_torchscript(path)
    wanted = {"return_features": True, "rescale": False, "resize": False}
    options = {
        argument.name: wanted[argument.name] for argument in network.forward.schema.arguments if argument.name in wanted
    }
    return torch.no_grad()(lambda pixels: network(pixels, **options).flatten(1).double().cpu())


def _load_transformers_encoder(folder: Path) -> _Embedder:
    """Loads an image encoder from a local `transformers` model folder, with its input size and normalization.

    The encoder returns the image embedding of a CLIP-like model, and otherwise the class token.
    """
    from transformers import AutoModel

    try:
        network: Any = load_pretrained(AutoModel, str(folder), weights_only=True, local_files_only=True).to(DEVICE)
    except (OSError, ValueError, KeyError) as error:
        raise InputError(
            f"{folder}: the `transformers` library cannot load this model ({str(error).splitlines()[0]})"
        ) from None

    config_file = folder / "preprocessor_config.json"
    config = json.loads(config_file.read_text()) if config_file.is_file() else {}
    vision = getattr(network.config, "vision_config", network.config)
    side = int(getattr(vision, "image_size", SIDE))
    mean = config.get("image_mean", IMAGENET_MEAN)
    std = config.get("image_std", IMAGENET_STD)

    if not hasattr(network, "get_image_features"):
        interpolates = "interpolate_pos_encoding" in inspect.signature(network.forward).parameters
        options = {"interpolate_pos_encoding": True} if interpolates else {}
        return _Embedder(
            lambda pixels: network(pixel_values=pixels, **options).last_hidden_state[:, 0], mean, std, side
        )

    return _Embedder(lambda pixels: network.get_image_features(pixel_values=pixels).pooler_output, mean, std, side)

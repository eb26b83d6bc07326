"""Weights by formula: every tensor follows from its key and shape, so two programs can be filled alike without a file.

The official programs were run with these weights: see `tests.annotate.networks.official`.
"""

import hashlib
import math
import zlib

import numpy as np
import torch
from torch import Tensor, nn

TOKENS = ("cls_token", "pos_embed", "mask_token", "register_tokens")
BLOCK = 2**14
"""So many values are mixed at once: they stay in the processor's cache."""


def unit(name: str, count: int) -> np.ndarray:
    """Returns `count` reproducible float32 values in [-1, 1), by splitmix64 of the name's CRC-32 and the index."""
    first = ((zlib.crc32(name.encode()) << 32) + 0x9E3779B97F4A7C15) % 2**64
    top = np.empty(count, np.float32)
    for start in range(0, count, BLOCK):
        z = np.arange(start, min(start + BLOCK, count), dtype=np.uint64)
        z += first
        z ^= z >> 30
        z *= 0xBF58476D1CE4E5B9
        z ^= z >> 27
        z *= 0x94D049BB133111EB
        z >>= 40  # splitmix64's last step changes none of these 24 bits
        top[start : start + BLOCK] = z.astype(np.int32)
    top *= 2.0**-23
    top -= 1
    return top


def noise(name: str, shape: tuple[int, ...]) -> Tensor:
    """Returns reproducible uniform noise in [-1, 1), seeded by `name`."""
    return torch.from_numpy(unit(name, math.prod(shape)).reshape(shape))


def value(name: str, shape: tuple[int, ...], gain: float = 1.0) -> np.ndarray:
    """Returns reproducible test weights for a state dict key, in a range that suits the kind of parameter."""
    last = name.rsplit(".", 1)[-1]
    if last == "num_batches_tracked":
        return np.zeros(shape, np.int64)
    if last in ("image_mean", "image_std"):
        constants = (0.485, 0.456, 0.406) if last == "image_mean" else (0.229, 0.224, 0.225)
        return np.array(constants, np.float32).reshape(shape)
    v = unit(name, math.prod(shape)).reshape(shape)
    return _offset_and_span(last, shape, gain, v)


def _offset_and_span(last: str, shape: tuple[int, ...], gain: float, v: np.ndarray) -> np.ndarray:
    """Scales uniform noise `v` to a plausible range for a parameter whose key ends in `last`, such as `bias`."""
    f = np.float32
    if last == "running_mean" or last in TOKENS:
        return f(0.1) * v
    if last == "running_var":
        return f(1) + f(0.25) * v
    if last == "mix_factor":
        return v
    if last == "gamma":
        return f(0.5) + f(0.25) * v
    if last == "bias":
        return f(0.05) * v
    if len(shape) == 1:
        return f(1) + f(0.1) * v
    return f(gain * math.sqrt(3 / math.prod(shape[1:]))) * v


def state(net: nn.Module, gain: float = 1.0) -> dict[str, Tensor]:
    """Returns a reproducible state dict for a network. `downsample.1` gets the values of its alias `bn3`."""
    shapes = {key: tuple(tensor.shape) for key, tensor in net.state_dict().items()}
    return {
        key: torch.from_numpy(value(key.replace(".downsample.1.", ".bn3."), shape, gain))
        for key, shape in shapes.items()
    }


def checksum(tensors: dict[str, Tensor]) -> str:
    """Returns the SHA-256 of the sorted keys and the raw bytes of their tensors."""
    digest = hashlib.sha256()
    for key in sorted(tensors):
        digest.update(key.encode())
        digest.update(np.ascontiguousarray(tensors[key].numpy()).data)
    return digest.hexdigest()

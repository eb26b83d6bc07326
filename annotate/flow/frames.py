"""Keeps a clip's frames at the sizes at which stages need them."""

from collections.abc import Sequence

import numpy as np
from jaxtyping import UInt8
from torch import Tensor

from ...shared.geometry import filters, stacks


class ClipFrames:
    """The frames `rgb`, which must not change, and the device for the dense work on them. Each size is made once."""

    def __init__(self, rgb: UInt8[np.ndarray, "T H W 3"], device: str = "cpu") -> None:
        self.rgb = rgb
        self.size = rgb.shape[1], rgb.shape[2]
        self.device = device
        self._arrays: dict[tuple[int, ...], np.ndarray] = {}
        self._tensors: dict[tuple[int, ...], Tensor] = {}

    def at(self, size: Sequence[int]) -> UInt8[np.ndarray, "T h w 3"]:
        if (size := tuple(size)) not in self._arrays:
            self._arrays[size] = stacks.resized(self.rgb, size)
        return self._arrays[size]

    def on_device(self, size: Sequence[int]) -> UInt8[Tensor, "T h w 3"]:
        if (size := tuple(size)) not in self._tensors:
            self._tensors[size] = filters.upload(self.at(size), self.device)
        return self._tensors[size]

    def on_cpu(self) -> "ClipFrames":
        """Returns the same frames for work that stays on the CPU."""
        frames = ClipFrames(self.rgb)
        frames._arrays = self._arrays
        return frames

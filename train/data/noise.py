"""Draws each sample's random numbers as a pure function of (seed, position, purpose), whichever process has it.

`position` is the sample's place in the training stream. So one rank and sixteen ranks draw the same numbers, and a
resumed run needs no saved generator state. Numbers are drawn on the CPU, whose generator is the same on every machine,
and then copied to the device.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass

import torch
from jaxtyping import Float, Int64
from torch import Tensor

from .sample import copy_to_device

GOLDEN_RATIO = 0.6180339887498949


def generator(seed: int, position: int, purpose: str) -> torch.Generator:
    """Returns a CPU random generator that is seeded by a hash of the three arguments."""
    key = hashlib.blake2b(f"{seed}/{position}/{purpose}".encode(), digest_size=8).digest()
    return torch.Generator().manual_seed(int.from_bytes(key, "little", signed=True))


@dataclass(frozen=True, kw_only=True)
class Noise:
    """Draws reproducible random numbers for a batch, seeded separately for each sample.

    A sample's numbers depend only on the seed, on its position in the training stream, and on the name of their
    `purpose`. They do not depend on the other samples.
    """

    seed: int
    positions: tuple[int, ...]

    def normal(self, purpose: str, shape: tuple[int, ...], like: Tensor) -> Float[Tensor, "B ..."]:
        """Draws standard normal float32 numbers of `shape` for each sample, on the device of `like`."""
        return self._draw(purpose, like, lambda generator: torch.randn(shape, generator=generator))

    def uniform(self, purpose: str, like: Tensor) -> Float[Tensor, " B"]:
        """Draws one number in [0, 1) for each sample."""
        return self._draw(purpose, like, lambda generator: torch.rand((), generator=generator))

    def integers(self, purpose: str, high: int, shape: tuple[int, ...], like: Tensor) -> Int64[Tensor, "B ..."]:
        """Draws integers in [0, high) of `shape` for each sample."""
        return self._draw(purpose, like, lambda generator: torch.randint(high, shape, generator=generator))

    def times(self, num: int, like: Tensor, least: float = 0.0) -> Int64[Tensor, " B"]:
        """Draws a diffusion timestep for each sample, uniformly from `least * num` to `num - 1`.

        The timesteps follow a golden-ratio sequence, which spreads them evenly over the samples of any step.
        """
        start = torch.rand((), generator=generator(self.seed, 0, "time"), dtype=torch.float64)
        share = (start + torch.tensor(self.positions, dtype=torch.float64) * GOLDEN_RATIO) % 1
        return copy_to_device(((least + (1 - least) * share) * num).long().clamp_max(num - 1), like.device)

    def _draw(self, purpose: str, like: Tensor, draw: Callable[[torch.Generator], Tensor]) -> Tensor:
        numbers = [draw(generator(self.seed, position, purpose)) for position in self.positions]
        return copy_to_device(torch.stack(numbers), like.device)

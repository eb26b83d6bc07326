"""A CPU filters images with OpenCV, and a GPU with torch. Both must give the same values."""

from collections.abc import Callable

import numpy as np
import pytest
import torch

from worldreel.shared.geometry import filters

_GENERATOR = torch.Generator().manual_seed(0)
IMAGES = torch.rand(3, 12, 17, 3, generator=_GENERATOR)
INDICES = np.array([[2, 0], [1, 1]])
POSITIONS = torch.rand(2, 2, 2, 5, 6, generator=_GENERATOR) * 24 - 4
"""Some lie outside the images."""
HOMOGRAPHIES = torch.eye(3) + torch.randn(2, 2, 3, 3, generator=_GENERATOR) * torch.tensor([[0.1], [0.1], [0.003]])

CALLS = {
    "sample": lambda: filters.sample(IMAGES, INDICES, POSITIONS),
    "warp_by_homographies": lambda: filters.warp_by_homographies(IMAGES, INDICES, HOMOGRAPHIES),
    "median": lambda: filters.median((IMAGES[..., 0] * 256).byte(), 7),
    "mean": lambda: filters.mean(IMAGES.movedim(-1, 1), 5),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_both_branches_agree_also_at_the_border(call: Callable, monkeypatch: pytest.MonkeyPatch) -> None:
    by_opencv = call()

    monkeypatch.setattr(filters, "_has_opencv", lambda _: False)

    torch.testing.assert_close(call(), by_opencv, atol=1e-4, rtol=0)


def test_opencv_samples_two_channels_in_steps_of_a_32nd_pixel(monkeypatch: pytest.MonkeyPatch) -> None:
    """That concerns flow. It bounds how far the labels of a GPU can be from those of a CPU."""
    ramp = torch.stack(torch.meshgrid(torch.arange(17.0), torch.arange(12.0), indexing="xy"), -1).expand(3, -1, -1, -1)
    by_opencv = filters.sample(ramp, INDICES, POSITIONS)

    monkeypatch.setattr(filters, "_has_opencv", lambda _: False)

    torch.testing.assert_close(filters.sample(ramp, INDICES, POSITIONS), by_opencv, atol=1 / 64, rtol=0)

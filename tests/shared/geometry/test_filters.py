"""A CPU filters images with OpenCV, and a GPU with torch. Both must give the same values."""

from collections.abc import Callable

import cv2
import numpy as np
import pytest
import torch

from worldreel.shared.geometry import filters

_GENERATOR = torch.Generator().manual_seed(0)
IMAGES = torch.rand(3, 12, 17, 3, generator=_GENERATOR)
GRAY, BYTES, FLOW = IMAGES[..., 0].contiguous(), (IMAGES * 256).byte(), (IMAGES[..., :2] - 0.5) * 8
WITH_HOLES = IMAGES.where(IMAGES > 0.2, torch.nan)
INDICES = np.array([[2, 0], [1, 1]])
POSITIONS = torch.rand(2, 2, 2, 5, 6, generator=_GENERATOR) * 24 - 4
"""Some lie outside the images."""
HOMOGRAPHIES = torch.eye(3) + torch.randn(2, 2, 3, 3, generator=_GENERATOR) * torch.tensor([[0.1], [0.1], [0.003]])


def mark_highest() -> torch.Tensor:
    ids = torch.zeros(30, 40, dtype=torch.int32)
    filters.mark_highest(ids, {7: GRAY[0] - 0.5, 2: GRAY[1] - 0.5, 4: GRAY[2] - 2})
    assert ids.unique().tolist() == [0, 2, 7]
    return ids


CALLS = {
    "sample": lambda: filters.sample(IMAGES, INDICES, POSITIONS),
    "sample bytes": lambda: filters.sample(BYTES, INDICES, POSITIONS),
    "sample the nearest": lambda: filters.sample(WITH_HOLES, INDICES, POSITIONS, nearest=True),
    "sample_along": lambda: torch.cat(filters.sample_along(FLOW, [2, 0, 0], IMAGES, GRAY[..., None]), -1),
    "warp_by_homographies": lambda: filters.warp_by_homographies(IMAGES, INDICES, HOMOGRAPHIES),
    "enlarge": lambda: filters.resize(GRAY, (31, 40), cv2.INTER_LINEAR),
    "enlarge by the nearest": lambda: filters.resize(WITH_HOLES, (31, 40), cv2.INTER_NEAREST_EXACT),
    "shrink flow slightly": lambda: filters.resize_flow(FLOW, (9, 11)),
    "shrink flow": lambda: filters.resize_flow(FLOW, (5, 7)),
    "mean": lambda: filters.mean(IMAGES.movedim(-1, 1), 5),
    "mean of a window beyond the image": lambda: filters.mean(GRAY, 29),
    "deviation": lambda: filters.deviation(GRAY, 7),
    "median of bytes": lambda: filters.median(BYTES[..., 0], 7),
    "median": lambda: filters.median(GRAY, 5),
    "close": lambda: filters.close(GRAY),
    "gray": lambda: filters.gray(BYTES),
    "length": lambda: filters.length(FLOW),
    "select": lambda: filters.select(GRAY > 0.5, FLOW, -FLOW),
    "mark_highest": mark_highest,
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_both_branches_agree_also_at_the_border(call: Callable, monkeypatch: pytest.MonkeyPatch) -> None:
    by_opencv = call()

    monkeypatch.setattr(filters, "_has_opencv", lambda _: False)

    torch.testing.assert_close(call(), by_opencv, atol=1e-4, rtol=0, equal_nan=True)


def test_opencv_samples_two_channels_in_steps_of_a_32nd_pixel(monkeypatch: pytest.MonkeyPatch) -> None:
    """That concerns flow, and is the main reason why the labels of a GPU differ from those of a CPU."""
    ramp = torch.stack(torch.meshgrid(torch.arange(17.0), torch.arange(12.0), indexing="xy"), -1).expand(3, -1, -1, -1)
    by_opencv = filters.sample(ramp, INDICES, POSITIONS)

    monkeypatch.setattr(filters, "_has_opencv", lambda _: False)

    torch.testing.assert_close(filters.sample(ramp, INDICES, POSITIONS), by_opencv, atol=1 / 64, rtol=0)


@pytest.mark.parametrize("has_opencv", [True, False])
def test_every_sampler_puts_the_first_pixels_center_at_a_half(
    has_opencv: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each pixel holds its own center, so a sample must give back the coordinates at which it was taken."""
    monkeypatch.setattr(filters, "_has_opencv", lambda _: has_opencv)
    centers = torch.tensor([[[[column + 0.5, row + 0.5, 0] for column in range(17)] for row in range(12)]])
    uv = 1 + 10 * torch.rand(1, 2, 5, 6, generator=torch.Generator().manual_seed(1))
    first = np.zeros(1, int)
    halving = torch.diag(torch.tensor([0.5, 0.5, 1]))[None]
    inner = np.s_[:, 1:, 1:]

    assert torch.equal(filters.pixel_grid(12, 17, "cpu"), centers[0, ..., :2])
    torch.testing.assert_close(filters.sample(centers, first, uv)[..., :2], uv.movedim(1, -1))
    assert torch.equal(filters.sample(centers, first, uv, nearest=True)[..., :2], uv.movedim(1, -1).floor() + 0.5)
    torch.testing.assert_close(filters.warp_by_homographies(centers, first, halving)[inner], centers[inner] / 2)


def test_resized_flow_is_scaled_along_each_axis() -> None:
    resized = filters.resize_flow(torch.tensor([8.0, 6.0]).expand(1, 12, 16, 2).contiguous(), (4, 8))
    torch.testing.assert_close(resized, torch.tensor([4.0, 2.0]).expand(1, 4, 8, 2))


@pytest.mark.parametrize(("device", "num_batches"), [("cpu", 48), ("cuda", 1)])
def test_a_gpu_takes_the_frame_pairs_of_a_clip_at_once(device: str, num_batches: int) -> None:
    batches = list(filters.batches(48, 2 * 256 * 384, device))
    assert len(batches) == num_batches
    assert [item for batch in batches for item in range(batch.start, batch.stop)] == list(range(48))

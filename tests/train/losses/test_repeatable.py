"""Gradients on a CPU do not depend on the order in which threads finish."""

import torch

from worldreel.train.losses import regularizers


def test_gradient_of_repeatedly_gathered_frames_does_not_depend_on_the_thread_count() -> None:
    random = torch.Generator().manual_seed(0)
    depth = torch.rand(1, 3, 64, 96, generator=random, requires_grad=True)
    frames = torch.randint(3, (1, 200), generator=random)
    upstream = torch.randn(1, 200, 64, 96, generator=random)

    def gradient(num_threads: int) -> torch.Tensor:
        torch.set_num_threads(num_threads)
        return torch.autograd.grad(regularizers.select(depth, frames), depth, upstream)[0]

    original_threads = torch.get_num_threads()
    try:
        assert torch.equal(gradient(4), gradient(1))
    finally:
        torch.set_num_threads(original_threads)

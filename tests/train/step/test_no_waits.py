"""Tests that computing a loss and its gradient never synchronizes the host with the device, which would stall a GPU.

They run on fake tensors, which have a shape and a device but no data. Every `.item()`, `.tolist()`, `bool()`, `nonzero`
and index by a mask then raises, and so does every operation between that device and the host.
"""

import contextlib
from dataclasses import replace

import pytest
import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode, unset_fake_temporarily

from tests.support.training import examples
from worldreel.train import stages
from worldreel.train.config import Decoder, Generator, Joint, ModelConfig, SelfSupervised
from worldreel.train.data.noise import Noise
from worldreel.train.saved import loading

DEVICE = torch.device("meta")


@pytest.fixture
def mode(monkeypatch):
    """Enables fake tensors, and fails the test on any blocking copy between the host and the device."""
    monkeypatch.setattr(torch, "autocast", lambda *_, **__: contextlib.nullcontext())  # knows no device without numbers
    copy = Tensor.to
    tensor = torch.tensor
    monkeypatch.setattr(Tensor, "to", lambda self, *args, **kwargs: checked_to(copy, self, *args, **kwargs))
    monkeypatch.setattr(torch, "tensor", lambda *args, **kwargs: checked_tensor(tensor, *args, **kwargs))
    monkeypatch.setattr(Tensor, "new_tensor", lambda self, *_, **__: pytest.fail(f"a copy of numbers to {self.device}"))
    with FakeTensorMode(allow_non_fake_inputs=True) as fake:
        yield fake


def checked_to(original, tensor, *args, **kwargs):
    """Calls `Tensor.to`, and fails the test if that is a blocking copy to another device."""
    result = original(tensor, *args, **kwargs)
    if result.device != tensor.device and not kwargs.get("non_blocking"):
        pytest.fail(f"a copy of {tuple(tensor.shape)} to {result.device} that waits")
    return result


def checked_tensor(original, *args, device=None, **kwargs):
    """Calls `torch.tensor`, and fails the test if it targets the device, which would be a blocking copy."""
    if device is not None and torch.device(device) == DEVICE:
        pytest.fail(f"a copy of {args} to {device}")
    return original(*args, **kwargs)


class Text:
    """A stand-in text encoder that returns fixed embeddings on the host, as an embedding cache does."""

    width = 32

    def __init__(self, embeddings):
        self.embeddings = embeddings

    def __call__(self, captions):
        return self.embeddings


class HostNoise(Noise):
    """A noise source whose uniform samples on the CPU are real tensors, even while fake tensors are enabled."""

    def uniform(self, purpose, like):
        if like.device == DEVICE:
            return super().uniform(purpose, like)
        with unset_fake_temporarily():
            return super().uniform(purpose, torch.empty(0))


def move_to_fake_device(module):
    """Replaces a module's parameters and buffers by fake tensors on the simulated device.

    It creates new ones, because converting the real ones would take several times as long.
    """

    def fake_like(tensor):
        return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=DEVICE)

    for part in module.modules():
        for name, value in part._parameters.items():
            if value is not None:
                part._parameters[name] = nn.Parameter(fake_like(value), requires_grad=value.requires_grad)
        for name, value in part._buffers.items():
            if value is not None:
                part._buffers[name] = fake_like(value)


@pytest.mark.slow
@pytest.mark.parametrize("stage", [Generator(), Decoder(), Joint(), SelfSupervised()], ids=lambda stage: stage.kind)
def test_forward_and_backward_pass_need_no_host_device_synchronization(stage, mode):
    """They run on fake tensors, on which reading a value or making a blocking copy fails."""
    with unset_fake_temporarily():
        built = loading.build(ModelConfig())
        batch = examples.batch("orbit", "lateral")
        text = built.text([""] * 2)
    for module in stages.trainable(stage, built).values():
        module.requires_grad_(True)
    for module in (built.vae, built.dit, built.dpt):
        move_to_fake_device(module)
    built = replace(built, text=Text(mode.from_tensor(text)))
    batch = batch.map_tensors(mode.from_tensor).to(DEVICE)

    losses = stages.loss(
        stage, built, batch, HostNoise(seed=0, positions=(3, 4)), torch.ones(()).to(DEVICE, non_blocking=True)
    )
    assert {loss.device for loss in losses.values()} == {DEVICE}

    losses["total"].backward()
    trained = [p for module in stages.trainable(stage, built).values() for p in module.parameters()]
    assert sum(p.grad is not None for p in trained) > 0.9 * len(trained)


@pytest.mark.parametrize("ask", [Tensor.item, Tensor.tolist, bool, lambda x: x[x > 0], Tensor.nonzero, Tensor.numpy])
def test_fake_tensors_raise_on_operations_that_would_synchronize(ask, mode):
    with pytest.raises((RuntimeError, NotImplementedError)):
        ask(mode.from_tensor(torch.ones(1)).to(DEVICE, non_blocking=True))

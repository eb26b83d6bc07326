"""A copy of the tiny networks cannot be told from newly built ones."""

import pytest
import torch

from tests.support.training import built_once, runs
from worldreel.train import bases
from worldreel.train.config import ModelConfig


def build(method, seed):
    """Returns the VAE and the transformer as one module, and the random number that follows their weights."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return torch.nn.ModuleList(method(bases.find("tiny"), "tiny", ModelConfig())), torch.rand(())


@pytest.mark.parametrize("seed", [0, 1])
def test_a_copy_equals_new_networks_even_after_an_earlier_copy_was_changed(seed):
    earlier, _ = build(built_once._build_or_copy, seed)
    for weight in earlier.requires_grad_(False).parameters():
        weight.add_(1)
    earlier[1].register_to_config(in_channels=1)
    earlier[1].proj_out = None

    copied, number_after_copy = build(built_once._build_or_copy, seed)

    built, number_after_build = build(built_once.PLAIN_BUILD, seed)
    runs.assert_equal(copied.state_dict(), built.state_dict())
    assert all(weight.requires_grad for weight in copied.parameters())
    assert copied[1].config == built[1].config
    assert number_after_copy == number_after_build

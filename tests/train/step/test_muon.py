"""Muon updates hidden matrices as torch's does, and leaves the other weights to AdamW."""

import copy

import pytest
import torch
from torch import nn

from tests.support.training import ranks
from worldreel.train.config import Adam, Generator, Phase
from worldreel.train.step.muon import Muon, orthogonalize

OPTIONS = {"lr": 0.01, "weight_decay": 0.1}


@pytest.mark.parametrize("shape", [(16, 16), (24, 96), (96, 24)])
def test_orthogonalize_brings_singular_values_near_one(shape):
    matrix = torch.randn(shape, generator=torch.Generator().manual_seed(0)) * 1e-3
    singular_values = torch.linalg.svdvals(orthogonalize(matrix))
    assert singular_values.min() > 0.6
    assert singular_values.max() < 1.25
    assert not orthogonalize(0 * matrix).any()


def test_muon_matches_torch_muon_on_hidden_matrices_and_adamw_on_other_weights():
    torch.manual_seed(0)
    ours = nn.ModuleDict({"embed": nn.Linear(16, 32), "blocks": nn.ModuleList([nn.Linear(32, 48)])})
    theirs = copy.deepcopy(ours)
    start = ours["blocks"][0].weight.detach().clone()
    *others, hidden, bias = theirs.parameters()
    optimizers = (
        Muon(ours.parameters(), [ours], betas=(0.9, 0.95), **OPTIONS),
        torch.optim.Muon([hidden], momentum=0.9, adjust_lr_fn="match_rms_adamw", **OPTIONS),
        torch.optim.AdamW([*others, bias], betas=(0.9, 0.95), **OPTIONS),
    )

    for _ in range(3):
        for our_weight, their_weight in zip(ours.parameters(), theirs.parameters()):
            our_weight.grad = torch.randn_like(our_weight)
            their_weight.grad = our_weight.grad.clone()
        for optimizer in optimizers:
            optimizer.step()

    # torch iterates in bfloat16
    assert (ours["blocks"][0].weight - hidden).norm() < 0.05 * (hidden - start).norm()
    assert torch.equal(ours["embed"].weight, theirs["embed"].weight)
    assert torch.equal(ours["blocks"][0].bias, bias)


def test_muon_in_8_bits_is_refused():
    with pytest.raises(ValueError, match=r"optimizer=muon works neither with adam\.bits=8"):
        ranks.recipe(phases=(Phase(stage=Generator(), steps=1, optimizer="muon"),), adam=Adam(bits=8))

"""For every registered loss, a target without weight changes neither the loss nor its gradient."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from tests.support.training import examples, unreliable
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.labels.weights import WindowExclusions
from worldreel.train import stages
from worldreel.train.config import (
    Decoding,
    Generator,
    Regularizing,
    Rendering,
    SelfSupervision,
)
from worldreel.train.data import sample
from worldreel.train.data.noise import Noise
from worldreel.train.data.sample import Predicted
from worldreel.train.experiments import self_supervision
from worldreel.train.experiments.motion_branch import losses as branch_losses
from worldreel.train.losses import terms

NOISE = Noise(seed=0, positions=(0,))
FAMILIES = {
    Decoding: terms.decoding,
    Regularizing: lambda config, predicted, batch: terms.regularizing(config, predicted, batch, NOISE),
    SelfSupervision: self_supervision.self_supervising,
}
LOSSES = [(family, name) for family in FAMILIES for name, term in family() if hasattr(term, "weight")]
MIN_CONFIDENCE = 0.2
EXCLUDED_BY_MARK = WindowExclusions(labels=frozenset({"scene_flow"}), pixels=PixelFilter(min_confidence=MIN_CONFIDENCE))


def right_and_wrong(seed: int) -> tuple[sample.Batch, sample.Batch]:
    """Returns a batch, and a copy whose targets are corrupted wherever the losses must ignore them.

    Those pixels are derived from the clip, independently of the batch's loss weights.
    """
    example = unreliable.make(seed)
    clip = example.clip
    right = unreliable.batch(clip, EXCLUDED_BY_MARK)

    def at_keys(mask: np.ndarray) -> torch.Tensor:
        return torch.tensor(mask[None, ::4])

    unknown = at_keys(example.unknown | clip.overlay)
    no_depth = unknown | at_keys(clip.depth.confidence < MIN_CONFIDENCE)
    no_motion = unknown | at_keys(example.holes)
    no_motion[:, -1] = True
    rays = right.points - right.world_from_cam[:, :, None, None, :3, 3]
    wrong = replace(
        right,
        key_depth=right.key_depth + 3 * no_depth,
        dynamic=right.dynamic ^ unknown,
        sky=right.sky ^ at_keys(example.holes | clip.overlay),
        key_flow=right.key_flow + 3 * unknown[:, :-1, ..., None],
        scene_flow=right.scene_flow + no_motion[..., None] + rays * right.dynamic[..., None],
    )
    return right, wrong


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(("family", "name"), LOSSES)
def test_decoder_losses_and_gradients_ignore_targets_with_zero_weight(family, name, seed):
    random = torch.Generator().manual_seed(seed)
    truth = examples.truth(examples.batch("many_moving"))
    leaves = {
        key: value.clamp(-2, 2) + 0.02 * torch.randn(value.shape, generator=random)
        for key, value in truth.tensors().items()
    }
    inputs = [leaf.requires_grad_() for leaf in leaves.values()]

    def loss_and_gradient(batch: sample.Batch) -> tuple[torch.Tensor, ...]:
        loss = FAMILIES[family](family(), Predicted(**leaves), batch)[name]
        return loss, *torch.autograd.grad(loss, inputs, materialize_grads=True)

    right, wrong = map(loss_and_gradient, right_and_wrong(seed))
    assert right[0] > 0
    torch.testing.assert_close(wrong, right, rtol=1e-5, atol=1e-9)


def test_the_flow_loss_of_a_motion_branch_ignores_targets_without_weight():
    right, wrong = (branch_losses.flow(torch.ones_like(batch.key_flow), batch) for batch in right_and_wrong(0))
    assert right > 0
    torch.testing.assert_close(wrong, right, rtol=1e-5, atol=1e-9)


@pytest.mark.slow
def test_the_losses_of_the_renderer_ignore_targets_without_weight():
    models = examples.built(renderer=True)
    with torch.no_grad():
        right, wrong = (stages.loss(Rendering(), models, batch, NOISE) for batch in right_and_wrong(0))
    torch.testing.assert_close(wrong, right, rtol=1e-5, atol=1e-9)


def test_geometry_diffusion_loss_ignores_depth_holes_but_not_the_sky(monkeypatch):
    predicted = torch.zeros(1, 3, 32, 6, 8, requires_grad=True)
    monkeypatch.setattr("worldreel.train.models.dit.predict", lambda *_: predicted)

    stages.loss(Generator(), examples.built(), unreliable.batch(unreliable.make().clip), NOISE)["total"].backward()

    rgb, geometry = predicted.grad[0].chunk(2, dim=1)
    assert not geometry[..., 2, 0].any()  # a hole in all frames
    assert geometry[..., 0, :].all()  # the sky
    assert rgb[..., 2, 0].all()


@pytest.mark.parametrize(
    ("weights", "loss"),
    [
        ("depth", "depth"),
        ("points", "points"),
        ("camera", "cameras"),
        ("dynamic", "mask"),
        ("sky", "sky"),
        ("across along", "scene_flow"),
    ],
)
def test_per_label_weight_scales_only_the_loss_of_that_label(weights, loss):
    batch = examples.batch("orbit")
    predicted = Predicted(**{name: torch.ones_like(value) for name, value in examples.truth(batch).tensors().items()})
    down_weighted = replace(
        batch, **{f"{name}_weight": getattr(batch, f"{name}_weight") / 4 for name in weights.split()}
    )

    full = terms.decoding(Decoding(), predicted, batch)
    torch.testing.assert_close(terms.decoding(Decoding(), predicted, down_weighted), full | {loss: full[loss] / 4})

"""Tests the geometry that is built into the motion branch, and adding the branch to a trained decoder."""

import math

import pytest
import torch
from safetensors.torch import load_file

from tests.support.command import worldreel
from tests.support.training import examples
from worldreel.annotate.datasets.synthetic import rooms
from worldreel.pipelines import recipes
from worldreel.shared import camera
from worldreel.shared.errors import InputError
from worldreel.train import stages
from worldreel.train.config import SIZES, Decoder
from worldreel.train.data.noise import Noise
from worldreel.train.data.sample import Batch, collate
from worldreel.train.data.targets import from_clip
from worldreel.train.experiments.motion_branch import losses as branch_losses
from worldreel.train.experiments.motion_branch import network, subsample
from worldreel.train.models.dpt import TemporalDPT
from worldreel.train.saved import loading


def tour(speed: float = 0.5) -> Batch:
    """A room with moving objects, whose camera turns and shifts."""
    return collate([from_clip(rooms.clip(2, height=32, width=48, path=0, speed=speed), 9, 32, 48)])


def test_camera_fit_to_true_flow_recovers_poses_and_leaves_residuals_on_moving_objects():
    batch = tour()
    log_z = batch.key_depth[:, :-1, ..., None].log()

    fit = network._fit_camera_motion(batch.key_flow, log_z, batch.intrinsics[:, 0, 0], torch.ones_like(log_z))
    world_from_cam = network._chain_poses(fit.steps)

    true_motion = (batch.world_from_cam - torch.eye(4)).abs().max()
    assert true_motion > 0.05
    assert (world_from_cam - batch.world_from_cam).abs().max() < 0.25 * true_motion

    residual = fit.residual.norm(dim=-1)
    dynamic = batch.dynamic[:, :-1]
    assert residual[dynamic].median() > 10 * residual[~dynamic].median()


@pytest.mark.parametrize("scale", [1.0, 2.0, 4.0])
def test_matching_depth_edges_recovers_the_scale_of_optical_flow(scale):
    batch = tour(speed=1.0)
    flow = batch.key_flow[:, :, ::2, ::2] / 2 / scale
    scales = torch.tensor([0.5, 0.7, 1.0, 1.4, 2.0, 2.8, 4.0, 5.6])
    difference, contrast = network._match_edges(flow, batch.key_depth[..., None].log(), scales)
    assert scales[(difference.sum((0, 1, 2, 3)) / contrast.sum((0, 1, 2, 3))).argmin()] == scale


@pytest.mark.parametrize("position", range(4))
def test_halving_a_batchs_resolution_keeps_its_pointmap_and_flow_consistent(position):
    batch = tour()
    halved = subsample.halve(batch, Noise(seed=0, positions=(position,)))
    candidates = [batch.points[:, :, row::2, column::2] for row in (0, 1) for column in (0, 1)]
    assert sum(torch.allclose(halved.points, points, atol=1e-5) for points in candidates) == 1
    assert branch_losses.flow(halved.key_flow, halved) < 0.01


def test_flow_loss_penalizes_a_wrong_direction_more_than_a_wrong_scale():
    batch = tour(speed=1.0)
    assert float(branch_losses.flow(2 * batch.key_flow, batch)) == pytest.approx(math.log(2) / 2, abs=0.03)
    assert branch_losses.flow(-batch.key_flow, batch) > 1


@pytest.mark.slow
@pytest.mark.parametrize(("frames", "height", "width"), [(3, 6, 8), (5, 2, 2)])
def test_motion_branch_gives_float32_outputs_and_finite_nonzero_gradients_under_autocast(frames, height, width):
    torch.manual_seed(0)
    decoder = TemporalDPT(SIZES["tiny"].changed(motion_branch=8))

    with torch.autocast("cpu", torch.bfloat16):
        predicted = decoder(torch.randn(2, frames, 16, height, width))
    assert predicted.scene_flow.shape == (2, frames, 8 * height, 8 * width, 3)
    assert {value.dtype for value in predicted.tensors().values()} == {torch.float32}

    sum((value * torch.randn_like(value)).sum() for value in predicted.tensors().values()).backward()
    gradients = {name: value.grad for name, value in decoder.named_parameters() if name.startswith("motion")}
    assert not [name for name, gradient in gradients.items() if not gradient.isfinite().all() or not gradient.any()]


def test_the_branch_predicts_points_that_agree_with_its_depth_and_cameras():
    torch.manual_seed(0)
    branch = network.MotionBranch(8, 16)
    torch.nn.init.normal_(branch.flow_out.weight, std=0.3)
    predicted = branch(torch.randn(1, 3, 16, 4, 6), (32, 48))
    world_from_cam, intrinsics = network.pose.decode(predicted.camera[0], 32, 48)
    torch.testing.assert_close(predicted.points[0], camera.pointmap(predicted.depth[0], world_from_cam, intrinsics))


def test_training_the_motion_branch_is_rejected_if_the_decoder_has_none():
    with pytest.raises(InputError, match=r"has no motion branch"):
        stages.trainable(Decoder(trains="motion_branch"), examples.built())


def test_paper_recipe_has_no_motion_branch():
    assert recipes.train_recipe("paper", []).model.decoder_config.motion_branch == 0


@pytest.mark.slow
def test_finetuning_adds_and_trains_a_motion_branch_without_changing_existing_decoder_weights(tmp_path):
    small = ["sizes=[{frames: 9, height: 32, width: 48}]", "preflight=false", "logging.num_validation=1"]
    base_options = ["phases=[{stage: {kind: decoder}, steps: 1}]", "model.decoder=tiny", "model.seed=1"]
    worldreel("train", "worlds:1", tmp_path / "base", *(f"--set={option}" for option in small + base_options))

    with_branch = SIZES["tiny"].changed(motion_branch=8).model_dump_json()
    phases = [f"{{stage: {{kind: decoder, trains: {part}}}, steps: 2}}" for part in ("motion_branch", "motion_blend")]
    finetuning_options = [
        f"model.base={tmp_path}/base/model",
        f"model.decoder={with_branch}",
        f"phases=[{', '.join(phases)}]",
    ]
    worldreel(
        "train", "worlds:1", "rooms:1", tmp_path / "run", *(f"--set={option}" for option in small + finetuning_options)
    )

    old, new = (load_file(tmp_path / run / "model" / "decoder" / loading.WEIGHTS) for run in ("base", "run"))
    assert all(torch.equal(new[name], value) for name, value in old.items())
    assert {name.partition(".")[0] for name in new.keys() - old.keys()} == {"motion_branch", "motion_blend"}
    assert new["motion_branch.mask_out.bias"].any()
    assert new["motion_blend.shares.2.bias"].any()
    assert loading.load(tmp_path / "run" / "model").dpt.config.motion_branch == 8

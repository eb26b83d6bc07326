"""Each loss against numbers computed by hand, against the ground truth, and against finite differences."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode

from tests.support.training import examples
from worldreel.train.config import Decoding, Joint, Regularizing, SelfSupervision
from worldreel.train.data import sample, targets
from worldreel.train.data.noise import Noise
from worldreel.train.data.sample import Batch, Predicted
from worldreel.train.experiments import self_supervision
from worldreel.train.losses import reduce, regularizers, supervised, terms
from worldreel.train.models import pose

NOISE = Noise(seed=0, positions=(0,))


def _pairs(batch: Batch) -> torch.Tensor:
    return regularizers.neighbors(batch.key_depth.shape[1], len(batch.ids), batch.key_depth.device)


def _three_valid_pixels() -> tuple[Predicted, Batch]:
    """Returns a perfect prediction and its batch, in which only three pixels are valid. The first of them moves."""
    batch = examples.batch("orbit")
    key_valid = torch.zeros_like(batch.key_valid)
    key_valid[:, 0, 0, :3] = True
    dynamic = torch.zeros_like(batch.dynamic)
    dynamic[:, 0, 0, 0] = True
    batch = replace(
        batch,
        depth_weight=key_valid.float(),
        points_weight=key_valid.float(),
        dynamic=dynamic,
        across_weight=key_valid.float(),
        along_weight=key_valid.float(),
        key_depth=torch.ones_like(batch.key_depth),
        has_stored_points=torch.tensor([True]),
        scene_flow=torch.zeros_like(batch.scene_flow),
    )
    return examples.truth(batch), batch


def _set_first_pixels(values: torch.Tensor, *row: float | tuple[float, ...]) -> torch.Tensor:
    values = values.clone()
    values[0, 0, 0, : len(row)] = torch.tensor(row, dtype=values.dtype)
    return values


def test_depth_loss_is_the_mean_absolute_error_of_valid_pixels():
    predicted, batch = _three_valid_pixels()
    predicted = examples.changed(predicted, depth=_set_first_pixels(predicted.depth, 1.5, 0.0, 1.0, 99.0))
    assert supervised.depth(predicted, batch).tolist() == pytest.approx([0.5])


def test_pointmap_loss_sums_the_absolute_errors_of_the_three_coordinates():
    predicted, batch = _three_valid_pixels()
    predicted = examples.changed(
        predicted, points=_set_first_pixels(predicted.points, (1, -1, 0.5), (0, 0, 0.5), (0, 0, 0))
    )
    assert supervised.points(predicted, batch).tolist() == pytest.approx([1.0])


def test_scene_flow_loss_weights_moving_pixels_ten_times():
    predicted, batch = _three_valid_pixels()
    moved = _set_first_pixels(predicted.scene_flow, (0.3, 0, 0), (0, 0.06, 0), (0, 0, 0))
    predicted = examples.changed(predicted, scene_flow=moved)
    assert supervised.scene_flow(predicted, batch).tolist() == pytest.approx([(10 * 0.3 + 0.06) / 12])


@pytest.mark.parametrize("speed", [0.02, 0.5])
def test_balanced_scene_flow_loss_of_missed_motion_is_independent_of_object_size_and_speed(speed):
    for kind in ("lateral", "many_moving"):
        batch = examples.batch(kind)
        batch = replace(batch, scene_flow=batch.dynamic[..., None] * torch.tensor([speed, 0, 0]))
        still = examples.changed(examples.truth(batch), scene_flow=torch.zeros_like(batch.scene_flow))
        assert float(supervised.balanced_scene_flow(still, batch)) == pytest.approx(supervised.USUAL_SPEED, rel=1e-4)


def test_balanced_scene_flow_loss_is_quadratic_for_small_errors_on_static_pixels():
    predicted, batch = _three_valid_pixels()
    batch = replace(batch, scene_flow=_set_first_pixels(batch.scene_flow, (0.2, 0, 0)))
    predicted = examples.changed(
        predicted, scene_flow=_set_first_pixels(predicted.scene_flow, (0.2, 0, 0), (0, 0.02, 0))
    )
    expected = supervised.USUAL_SPEED * (0.1**2 / (2 * 0.25) + 0) / 2
    assert float(supervised.balanced_scene_flow(predicted, batch)) == pytest.approx(expected, rel=1e-4)


def test_camera_loss_is_quadratic_for_small_errors_and_linear_for_large_ones():
    predicted, batch = _three_valid_pixels()
    error = torch.zeros_like(predicted.camera)
    error[0, 0, 0] = 0.05
    error[0, 1, 8] = 0.5
    predicted = examples.changed(predicted, camera=predicted.camera + error)

    expected = (0.5**2 / 2 + 1 * (5 - 0.5)) / 27  # both errors are divided by a spread of 0.1
    assert supervised.cameras(predicted, batch).tolist() == pytest.approx([expected], rel=1e-4)


def test_mask_loss_of_zero_logits_is_ln_2():
    predicted, batch = _three_valid_pixels()
    predicted = examples.changed(predicted, dynamic_logit=torch.zeros_like(predicted.dynamic_logit))
    assert supervised.mask(predicted, batch).tolist() == pytest.approx([0.693147], rel=1e-5)


def test_smoothness_loss_penalizes_scene_flow_gradients_inside_objects_but_not_at_their_edges():
    predicted, batch = _three_valid_pixels()
    flow = torch.zeros_like(predicted.scene_flow)
    flow[0, 0, :, :, 0] = torch.arange(64.0)
    moving = torch.zeros_like(batch.dynamic)
    moving[0, 0, 5:9, 5:9] = True

    ramp = examples.changed(predicted, scene_flow=flow)
    assert regularizers.smooth_flow(ramp, moving).tolist() == pytest.approx([1.0], rel=1e-4)

    jump = examples.changed(predicted, scene_flow=moving[..., None] * torch.ones(3))
    assert regularizers.smooth_flow(jump, moving).tolist() == [0]


@pytest.mark.parametrize("kind", ["orbit", "lateral", "many_moving", "handheld", "pure_rotation", "static"])
def test_losses_are_near_zero_for_ground_truth_predictions(kind):
    batch = examples.batch(kind)
    truth = examples.truth(batch)

    decoded = terms.decoding(Decoding(), truth, batch)
    assert {name: value.item() for name, value in decoded.items()} == pytest.approx(
        dict.fromkeys(decoded, 0.0), abs=1e-6
    )

    regular = terms.regularizing(Regularizing(), truth, batch, NOISE)
    assert regular["depth_consistency"].item() < 0.012  # bilinear depth across the edges that the 5 % gap lets pass

    flow = self_supervision.reprojection(truth, batch)
    assert flow.item() < 1e-4


@pytest.mark.parametrize("kind", ["orbit", "lateral", "handheld"])
def test_depth_consistency_loss_grows_with_errors_in_depth_translation_or_rotation(kind):
    batch = examples.batch(kind)
    truth = examples.truth(batch)
    flicker = torch.ones(3, 1, 1)
    flicker[1] = 1.1
    translation = torch.zeros(3, 9)
    translation[1, 0] = 0.1
    rotation = torch.zeros(3, 9)
    rotation[2, 4] = 0.05

    def _loss(predicted: Predicted) -> float:
        return regularizers.depth_consistency(predicted, batch, _pairs(batch)).item()

    at_truth = _loss(truth)
    for changed in (
        {"depth": truth.depth * flicker},
        {"depth": truth.depth * 1.2} if kind != "handheld" else {"depth": truth.depth * flicker},
        {"camera": truth.camera + translation},
        {"camera": truth.camera + rotation},
    ):
        assert _loss(examples.changed(truth, **changed)) > 1.1 * at_truth + 1e-4


@pytest.mark.slow
def test_default_regularizer_weight_does_not_reward_flattening_the_predicted_depth():
    """With blurred depth edges, flatter depth is more consistent. The true contrast must still cost least overall."""
    batch = examples.batch("lateral", "orbit", "dolly")
    truth = examples.truth(batch)
    stage = Joint()
    blurred = F.avg_pool2d(batch.key_depth, 5, stride=1, padding=2, count_include_pad=False)
    mean = blurred.mean((1, 2, 3), keepdim=True)
    noise = Noise(seed=0, positions=(0, 1, 2))

    def cost(contrast: float) -> float:
        predicted = examples.changed(truth, depth=mean + contrast * (blurred - mean))
        regular = terms.regularizing(stage.regularizing, predicted, batch, noise)
        depth = terms.decoding(stage.decoding, predicted, batch)["depth"]
        return float(
            (stage.dpt_weight * depth + stage.reg_weight * terms.weighted_sum(stage.regularizing, regular)).sum()
        )

    assert min(np.arange(0.1, 1.6, 0.05), key=cost) == pytest.approx(1, abs=0.1)


def test_self_supervised_loss_grows_with_errors_in_depth_points_cameras_or_scene_flow():
    batch = examples.batch("many_moving")
    truth = examples.truth(batch)

    def _total(predicted: Predicted) -> float:
        losses = self_supervision.self_supervising(SelfSupervision(mask=None), predicted, batch)
        return terms.weighted_sum(SelfSupervision(mask=None), losses).item()

    at_truth = _total(truth)
    bend = torch.linspace(0.8, 1.2, 64)
    tilted = truth.camera.clone()
    tilted[:, 1:, 1] += 0.1

    for changed in (
        {"depth": truth.depth * bend},
        {"points": truth.points * 1.1},
        {"camera": tilted},
        {"scene_flow": torch.zeros_like(truth.scene_flow)},
        {"scene_flow": truth.scene_flow + 0.05},
        {"depth": truth.depth / 2, "points": truth.points / 2},
    ):
        assert _total(examples.changed(truth, **changed)) > at_truth + 0.01


def test_sample_without_labels_gives_zero_losses_and_zero_gradients():
    batch = sample.collate([targets.placeholder(9, 48, 64, id="torn")])
    predicted = examples.truth(batch)
    leaves = {name: (value + 0.1).requires_grad_() for name, value in predicted.tensors().items()}
    predicted = examples.changed(predicted, **leaves)

    losses = terms.decoding(Decoding(), predicted, batch)
    losses |= terms.regularizing(Regularizing(), predicted, batch, NOISE)
    losses |= self_supervision.self_supervising(SelfSupervision(), predicted, batch)
    assert {name: value.item() for name, value in losses.items()} == dict.fromkeys(losses, 0.0)

    torch.stack(list(losses.values())).sum().backward()
    assert all(value.grad is None or not value.grad.any() for value in leaves.values())


class _ForbidHostSync(TorchDispatchMode):
    """Fails on operations that would synchronize the host with a GPU, such as boolean indexing and `item`."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        aten = torch.ops.aten
        picks = func.overloadpacket in (aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_)
        by_mask = picks and any(index is not None and index.dtype == torch.bool for index in args[1])
        if by_mask or func.overloadpacket in (aten.nonzero, aten.masked_select, aten._local_scalar_dense):
            raise AssertionError(f"{func}: the host would wait for the device")
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("family", ["decoding", "regularizing", "self_supervising"])
def test_losses_need_no_host_device_synchronization_in_forward_or_backward(family):
    batch = examples.batch("orbit")
    leaves = {name: (value + 0.1).requires_grad_() for name, value in examples.truth(batch).tensors().items()}
    predicted = examples.changed(examples.truth(batch), **leaves)

    with _ForbidHostSync():
        if family == "decoding":
            losses = terms.decoding(Decoding(), predicted, batch)
        elif family == "regularizing":
            losses = terms.regularizing(Regularizing(), predicted, batch, NOISE)
        else:
            losses = self_supervision.self_supervising(SelfSupervision(), predicted, batch)
        torch.stack(list(losses.values())).sum().backward()

        # As a control, the guard does catch a boolean index.
        with pytest.raises(AssertionError, match="would wait"):
            batch.key_depth[batch.key_valid]

    assert any(value.grad is not None and value.grad.any() for value in leaves.values())


def test_losses_are_unchanged_by_bfloat16_autocast():
    batch = examples.batch("many_moving")

    losses = []
    for half in (False, True):
        with torch.autocast("cpu", torch.bfloat16, enabled=half):
            noise = Noise(seed=0, positions=(0,))
            truth = examples.truth(batch)
            losses.append(terms.decoding(Decoding(), truth, batch))
            losses[-1] |= terms.regularizing(Regularizing(), truth, batch, noise)
            losses[-1] |= self_supervision.self_supervising(SelfSupervision(), truth, batch)

    assert {name: float(value) for name, value in losses[0].items()} == {n: float(v) for n, v in losses[1].items()}


def test_points_behind_the_camera_give_finite_gradients():
    batch = examples.batch("orbit")
    truth = examples.truth(batch)
    camera = truth.camera.clone()
    camera[:, 1, 2] += 5.0
    camera.requires_grad_()
    depth_map = truth.depth.clone().requires_grad_()
    predicted = examples.changed(truth, camera=camera, depth=depth_map)

    losses = terms.regularizing(Regularizing(), predicted, batch, NOISE)
    losses |= self_supervision.self_supervising(SelfSupervision(), predicted, batch)
    torch.stack(list(losses.values())).sum().backward()

    assert torch.isfinite(camera.grad).all()
    assert torch.isfinite(depth_map.grad).all()


def test_reprojection_loss_pulls_points_behind_the_camera_forward():
    batch = examples.batch("orbit")
    truth = examples.truth(batch)
    camera = truth.camera.clone()
    camera[:, 1, 2] += 5.0
    points = truth.points.clone().requires_grad_()
    wrong = examples.changed(truth, camera=camera, points=points)

    (gradient,) = torch.autograd.grad(self_supervision.reprojection(wrong, batch).sum(), points)

    assert (gradient[:, 0, ..., 2][batch.key_flow_valid[:, 0]] < 0).all()  # ahead is where the loss falls


def _small_crop(kind: str = "many_moving") -> tuple[Batch, dict[str, torch.Tensor]]:
    """Returns a batch cropped to 4 x 4 pixels, and float64 predictions near its ground truth that require gradients."""
    batch = examples.batch(kind)
    maps = [name for name, value in vars(batch).items() if isinstance(value, torch.Tensor) and value.ndim > 3]
    cropped = {name: getattr(batch, name)[:, :, 20:24, 28:32] for name in maps if not name.endswith("_from_cam")}
    intrinsics = batch.intrinsics.clone()
    intrinsics[..., 2] -= 28
    intrinsics[..., 3] -= 20
    cropped["key_flow"] = cropped["key_flow"] * 0.1
    batch = replace(batch, **cropped, intrinsics=intrinsics)

    truth = examples.truth(batch, torch.float64)
    rng = torch.Generator().manual_seed(0)
    leaves = {
        name: (value + 0.03 * torch.randn(value.shape, generator=rng, dtype=torch.float64)).requires_grad_()
        for name, value in truth.tensors().items()
        if name != "dynamic_logit"
    }
    leaves["dynamic_logit"] = torch.randn(
        truth.dynamic_logit.shape, generator=rng, dtype=torch.float64
    ).requires_grad_()
    return batch, leaves


@pytest.mark.parametrize("family", ["decoding", "regularizing", "self_supervising"])
def test_loss_gradients_match_finite_differences(family):
    batch, leaves = _small_crop()
    names = sorted(leaves)

    def _total(*values: torch.Tensor) -> torch.Tensor:
        predicted = Predicted(**dict(zip(names, values)))
        if family == "decoding":
            return terms.weighted_sum(Decoding(), terms.decoding(Decoding(), predicted, batch))
        if family == "regularizing":
            losses = terms.regularizing(Regularizing(), predicted, batch, NOISE)
            return terms.weighted_sum(Regularizing(), losses)
        losses = self_supervision.self_supervising(SelfSupervision(), predicted, batch)
        return terms.weighted_sum(SelfSupervision(), losses)

    assert torch.autograd.gradcheck(_total, [leaves[name] for name in names], fast_mode=True, eps=1e-7, atol=1e-5)


def test_loss_reductions_do_not_depend_on_the_resolution():
    values = torch.rand(2, 3, 4, 5)
    weight = torch.rand(2, 3, 4, 5) > 0.3
    large = [x.repeat_interleave(2, -1).repeat_interleave(2, -2) for x in (values, weight)]
    for reduction in (reduce.masked_mean, reduce.root_mean):
        assert torch.allclose(reduction(values, weight), reduction(*large))


def test_masked_mean_ignores_nan_and_infinity_with_zero_weight():
    values = torch.tensor([[1.0, float("nan")], [float("inf"), 3.0]])
    weight = torch.tensor([[True, False], [False, True]])
    assert reduce.masked_mean(values, weight).tolist() == [1, 3]


def test_random_pairs_are_of_different_frames():
    predicted = examples.truth(examples.batch("orbit", "lateral"))
    pairs = terms.sample_frame_pairs(predicted, Noise(seed=1, positions=(0, 1)), 8)
    assert pairs.shape == (2, 10, 2)
    assert (pairs[..., 0] != pairs[..., 1]).all()
    assert pairs.max() == 2


def test_pose_encoding_round_trips_poses_and_intrinsics():
    batch = examples.batch("handheld", "orbit")

    encoded = pose.encode(batch.world_from_cam, batch.intrinsics, 48, 64)
    world_from_cam, intrinsics = pose.decode(encoded, 48, 64)

    assert torch.allclose(world_from_cam, batch.world_from_cam, atol=1e-6)
    assert torch.allclose(intrinsics, batch.intrinsics, rtol=1e-5)
    assert (encoded[..., 6] >= 0).all()
    assert encoded[0, 0, 7].item() == pytest.approx(2 * torch.atan(torch.tensor(24 / 60)).item(), rel=1e-5)


def test_quaternion_conversion_is_correct_for_half_and_quarter_turns():
    turns = torch.stack([torch.diag(torch.tensor(d)) for d in ([1.0, -1, -1], [-1.0, 1, -1], [-1.0, -1, 1])])
    assert pose.quaternion_of(turns).abs().tolist() == [[1, 0, 0, 0], [0, 1, 0, 0], [0, 0, 1, 0]]
    quarter = torch.tensor([[0.0, -1, 0], [1, 0, 0], [0, 0, 1]])  # x to y: a quarter turn about z
    assert pose.quaternion_of(quarter).tolist() == pytest.approx([0, 0, 0.5**0.5, 0.5**0.5])

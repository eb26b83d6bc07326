"""With the options of docs/paper.md, the trainer's loss equals the paper's equations 1 to 4, computed in NumPy.

Only the networks and the random numbers are the trainer's. The noise schedule is that of diffusers.
"""

import itertools
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from diffusers import CogVideoXDDIMScheduler
from scipy.ndimage import map_coordinates
from scipy.spatial.transform import Rotation
from scipy.special import expit, huber

from tests.support import scene
from worldreel.pipelines import recipes
from worldreel.train import stages
from worldreel.train.config import ModelConfig
from worldreel.train.data import sample, targets
from worldreel.train.data.noise import Noise
from worldreel.train.models import dit
from worldreel.train.saved import loading

PAGE = Path(__file__).resolve().parents[3] / "docs" / "paper.md"
HEIGHT, WIDTH = 32, 48


@pytest.fixture(scope="module")
def models():
    """Builds a model with perturbed output layers, because zero-initialized outputs would hide errors."""
    built = loading.build(ModelConfig(seed=3))
    random = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for weight in (*built.dit.proj_out.parameters(), *built.dpt.heads.parameters()):
            weight += 0.05 * torch.randn(weight.shape, generator=random)
    return built


def _arrays(tensors) -> SimpleNamespace:
    """Returns the first sample of a batch as NumPy arrays of float64 or bool."""
    arrays = {name: value[0].numpy() for name, value in vars(tensors).items() if isinstance(value, torch.Tensor)}
    return SimpleNamespace(**{name: a if a.dtype == bool else a.astype(np.float64) for name, a in arrays.items()})


def _equation_2(out, label) -> dict[str, float]:
    """Computes the decoder's supervised losses in NumPy, as equation 2 of the paper states them."""
    rotation = Rotation.from_matrix(label.world_from_cam[:, :3, :3]).as_quat(canonical=True)
    fov = 2 * np.arctan(np.array([HEIGHT, WIDTH]) / 2 / label.intrinsics[:, [1, 0]])
    camera = np.concatenate((label.world_from_cam[:, :3, 3], rotation, fov), axis=1)
    probability = expit(out.dynamic_logit)
    flow_weight = label.scene_flow_valid * np.where(label.dynamic, 10, 1)
    return {
        "depth": np.abs(out.depth - label.key_depth)[label.key_valid].mean(),
        "points": np.abs(out.points - label.points).sum(-1)[label.key_valid].mean(),
        "cameras": huber(1.0, out.camera - camera).mean(),
        "mask": -np.log(np.where(label.dynamic, probability, 1 - probability)).mean(),
        "scene_flow": np.average(np.abs(out.scene_flow - label.scene_flow).sum(-1), weights=flow_weight),
    }


def _equation_3(out, label) -> dict[str, float]:
    """Computes the depth consistency and flow smoothness losses in NumPy, as equation 3 of the paper states them."""
    rotations = Rotation.from_quat(out.camera[:, 3:7]).as_matrix()
    centers = out.camera[:, :3]
    v, u = np.mgrid[:HEIGHT, :WIDTH] + 0.5
    depth = flow = 0.0

    for i, j in itertools.permutations(range(len(centers)), 2):
        fx, fy, cx, cy = label.intrinsics[i]
        in_i = np.stack(((u - cx) / fx, (v - cy) / fy, np.ones_like(u)), -1) * out.depth[i, ..., None]
        x, y, z = np.moveaxis((in_i @ rotations[i].T + centers[i] - centers[j]) @ rotations[j], -1, 0)
        fx, fy, cx, cy = label.intrinsics[j]
        column, row = fx * x / z + cx, fy * y / z + cy
        inside = (z > 0) & (column >= 0) & (column <= WIDTH) & (row >= 0) & (row <= HEIGHT)
        depth_j = map_coordinates(out.depth[j], (row - 0.5, column - 0.5), order=1, mode="nearest")
        depth += np.linalg.norm((depth_j - z)[inside & label.key_valid[i] & ~label.dynamic[i]])

    for vectors, foreground in zip(out.scene_flow, label.dynamic & label.scene_flow_valid):
        flow += np.linalg.norm(np.diff(vectors, axis=1)[foreground[:, 1:] & foreground[:, :-1]])
        flow += np.linalg.norm(np.diff(vectors, axis=0)[foreground[1:] & foreground[:-1]])
    return {"depth_consistency": depth, "smooth_flow": flow}


def _l_dpt(terms: dict[str, float]) -> float:
    return terms["depth"] + terms["points"] + terms["cameras"] + terms["mask"] + 5 * terms["scene_flow"]


@pytest.mark.parametrize(("table", "load"), [("labels", recipes.annotate_recipe), ("training", recipes.train_recipe)])
def test_each_documented_option_for_following_the_paper_changes_the_recipe(table, load):
    options = re.findall(r"`--set '?([^`']+)", PAGE.read_text().partition(f"| {table} |")[2].partition("\n\n")[0])
    assert options
    assert [option for option in options if load("paper", [option]) == load("paper", [])] == []


@pytest.mark.parametrize("position", [1, 2])
@torch.no_grad()
def test_losses_match_a_numpy_version_of_the_papers_equations_with_the_documented_options(
    models, position, monkeypatch
):
    options = re.findall(r"`--set (phases\.[^`]+)`", PAGE.read_text())
    generator, decoder, joint = (phase.stage for phase in recipes.train_recipe("paper", options).phases)
    batch = sample.collate([targets.from_clip(scene.tiny("many_moving"), 9, HEIGHT, WIDTH)])
    weight = batch.depth_weight * (torch.arange(WIDTH) >= 8)
    batch = replace(batch, depth_weight=weight, points_weight=weight)
    batch.world_from_cam[0, -1, 0, 3] += 3  # into the linear part of the Huber loss
    label = _arrays(batch)
    label.points = batch.points[0].double().numpy()
    label.key_valid = label.depth_weight == 1
    label.scene_flow_valid = label.across_weight == 1

    # Compute the trainer's losses, and record the transformer's inputs.
    noise = Noise(seed=0, positions=(position,))
    calls = []
    predict = dit.predict
    monkeypatch.setattr(dit, "predict", lambda *args: calls.append(args) or predict(*args))
    losses = {name: float(loss) for name, loss in stages.loss(joint, models, batch, noise).items()}

    # Compute the reference from the same inputs.
    ((_, _, image, text, t),) = calls
    scheduler = CogVideoXDDIMScheduler(snr_shift_scale=1.0, rescale_betas_zero_snr=True)
    encoded = models.latents(batch)
    z0 = torch.cat([getattr(encoded, name).sample(noise, f"{name}_posterior") for name in ("rgb", "geometry")], dim=2)
    eps = noise.normal("diffusion", z0.shape[1:], z0)
    zt = scheduler.add_noise(z0, eps, t)
    signal = float(scheduler.alphas_cumprod[t])
    velocity = predict(models.dit, zt, image, text, t)
    rgb, geometry = np.split((velocity - scheduler.get_velocity(z0, eps, t)).numpy() ** 2, 2, axis=2)
    l_diff = rgb.mean() + geometry.mean()
    out = _arrays(models.dpt((signal**0.5 * zt - (1 - signal) ** 0.5 * velocity).chunk(2, dim=2)[1]))
    terms = _equation_2(out, label)
    regularizers = _equation_3(out, label)

    assert min(*terms.values(), *regularizers.values()) > 1e-4
    assert {name: losses[name] for name in terms | regularizers} == pytest.approx(terms | regularizers, rel=1e-3)
    assert losses["total"] == pytest.approx(l_diff + 0.1 * _l_dpt(terms) + 0.5 * sum(regularizers.values()), rel=1e-4)
    assert float(stages.loss(generator, models, batch, noise)["total"]) == pytest.approx(l_diff, rel=1e-4)
    from_clean = _equation_2(_arrays(models.dpt(encoded.geometry.mean)), label)
    assert float(stages.loss(decoder, models, batch, noise)["total"]) == pytest.approx(_l_dpt(from_clean), rel=1e-4)

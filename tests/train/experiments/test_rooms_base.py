"""The two versions of the small transformer of rooms."""

import pytest
import torch

from worldreel.train import bases
from worldreel.train.bases import diffusion
from worldreel.train.config import ModelConfig
from worldreel.train.experiments.recipes import ROOMS_TEXT
from worldreel.train.models import dit, world_model
from worldreel.train.saved import loading, saving


def build(base: str) -> world_model.Models:
    return loading.build(ModelConfig(base=base, text=ROOMS_TEXT, geometry_rows="copy"))


@torch.no_grad()
def predict_clean_latents(
    models: world_model.Models, seed: int, t: int, size: tuple[int, int, int] = (3, 8, 12)
) -> torch.Tensor:
    """The predicted clean latents of a plain image."""
    noisy = torch.randn(1, size[0], 32, *size[1:], generator=torch.Generator().manual_seed(seed))
    v = dit.predict(models.dit, noisy, torch.ones_like(noisy[:, :, :16]), models.text(["red ball"]), torch.tensor([t]))
    return diffusion.x0_of(noisy, v, models.alpha_bar[t : t + 1])


@pytest.mark.slow
@pytest.mark.parametrize(("base", "sees_pure_noise"), [("rooms", True), ("rooms2", False)])
def test_small_base_model_keeps_its_variant_and_predictions_after_saving_and_loading(base, sees_pure_noise, tmp_path):
    """The variants differ at the last timestep, where only `rooms` depends on the noise."""
    saving.save(build(base), tmp_path)
    models = loading.load(tmp_path)
    assert models.base is bases.of(models.dit) is bases.find(base)
    assert torch.allclose(predict_clean_latents(models, 0, 999), predict_clean_latents(build(base), 0, 999), atol=1e-5)
    assert (
        torch.allclose(predict_clean_latents(models, 0, 999), predict_clean_latents(models, 1, 999), atol=1e-5)
        != sees_pure_noise
    )
    assert not torch.allclose(predict_clean_latents(models, 0, 500), predict_clean_latents(models, 1, 500), atol=1e-2)


@pytest.mark.parametrize("size", [(3, 8, 12), (5, 4, 6)])
def test_position_embeddings_distinguish_the_frames_of_a_repeated_image(size):
    predicted = predict_clean_latents(build("rooms2"), 0, 999, size)
    assert (predicted[:, 1] - predicted[:, 2]).std() > 0.1 * predicted.std()

"""The shortcuts of the training tests give exactly the results of the libraries."""

import pytest
import torch

from tests.support.training import examples, shortcuts
from worldreel.train.config import Parallel, Size
from worldreel.train.encoding import latents
from worldreel.train.forecast import activations
from worldreel.train.step import parallel


@pytest.fixture(autouse=True)
def installed():
    shortcuts.install()


@pytest.mark.parametrize("num_videos", [1, 2])
def test_the_vae_gives_the_same_latents_and_frames(num_videos, monkeypatch):
    vae = examples.built().vae
    videos = torch.rand(num_videos, 17, 16, 32, 3, generator=torch.Generator().manual_seed(0))
    latent = latents.encode(vae, videos).mean
    frames = latents.decode(vae, latent)

    monkeypatch.setattr(shortcuts.CogVideoXResnetBlock3D, "forward", shortcuts.PLAIN_FORWARD)

    assert torch.equal(latent, latents.encode(vae, videos).mean)
    assert torch.equal(frames, latents.decode(vae, latent))


def train_sharded_layer():
    torch.manual_seed(0)
    layer = torch.nn.Linear(4, 4)
    with parallel.join() as world:
        parallel.prepare_for_training(layer, Parallel(mode="fsdp", activation_checkpointing="none"), world)
        optimizer = torch.optim.AdamW(layer.parameters())
        for _ in range(2):
            layer(torch.rand(2, 4)).square().sum().backward()
            optimizer.step()
        return layer.weight.full_tensor()


def test_adam_gives_the_same_weights(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    weights = train_sharded_layer()

    monkeypatch.setattr(shortcuts.ADAM, "_single_tensor_adam", shortcuts.PLAIN_UPDATE)

    assert torch.equal(weights, train_sharded_layer())


@pytest.mark.slow
def test_cached_shapes_give_the_same_peak_memory():
    arguments = examples.built(), Size(frames=25, height=16, width=32), torch.float32

    with shortcuts.CachedShapes():
        peak = activations.of_vae_encoder(*arguments)

    assert peak == activations.of_vae_encoder(*arguments)

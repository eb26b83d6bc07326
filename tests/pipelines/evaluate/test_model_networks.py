"""The caller's networks, from files in the layouts in which the published ones come."""

import json

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from tests.support.networks import scripted
from worldreel.pipelines.evaluate.model import networks
from worldreel.shared.errors import InputError


class _Mean(nn.Module):
    """Stands for any TorchScript file."""

    def forward(self, x: Tensor) -> Tensor:
        return x.float().mean((-1, -2))


class _Middle(nn.Module):
    def forward(self, a: Tensor, b: Tensor) -> Tensor:
        return (a + b) / 2


class _Published(nn.Module):
    """The signature of the published I3D."""

    def forward(self, x: Tensor, return_features: bool = False, rescale: bool = True, resize: bool = True) -> Tensor:
        if not return_features or rescale or resize:
            raise RuntimeError("wrong switches")
        return torch.stack([x.amin(), x.amax(), torch.tensor(float(x.shape[2]))])[None]


@pytest.fixture
def saved(tmp_path):
    return lambda module: scripted.save(module, tmp_path / f"{type(module).__name__}.pt")


def _rgb(frames: int = 5) -> np.ndarray:
    return np.random.default_rng(0).integers(0, 256, (frames, 24, 32, 3), dtype=np.uint8)


def test_a_transformers_vit_backbone_returns_its_class_token(tmp_path):
    from transformers import ViTConfig, ViTModel

    config = ViTConfig(
        hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16, image_size=32, patch_size=16
    )
    network = ViTModel(config, add_pooling_layer=False).eval()
    network.save_pretrained(tmp_path)
    (tmp_path / "preprocessor_config.json").write_text(json.dumps({"image_mean": [0, 0, 0], "image_std": [1, 1, 1]}))
    rgb = np.full((2, 32, 32, 3), 51, np.uint8)

    features = networks.load_backbone(str(tmp_path))(rgb)

    with torch.no_grad():
        expected = network(pixel_values=torch.full((2, 3, 32, 32), 0.2)).last_hidden_state[:, 0]
    assert torch.allclose(features, expected, atol=1e-5)


class _Size(nn.Module):
    """Height, width and the mean of the columns at both ends of what it is shown."""

    def forward(self, x: Tensor) -> Tensor:
        ends = torch.stack((x[:, 0, :, 0].mean(-1), x[:, 0, :, -1].mean(-1)), -1)
        return torch.cat((torch.tensor([[float(x.shape[2]), float(x.shape[3])]]).expand(len(x), 2), ends), -1)


def test_backbone_inputs_are_resized_and_cropped_as_in_vbench(saved):
    """The frame is black at the left and white at the right. The fake network returns its size and border colors."""
    path = saved(_Size())
    rgb = np.zeros((1, 100, 200, 3), np.uint8)
    rgb[:, :, 40:160] = 127
    rgb[:, :, 160:] = 255

    whole, middle, squeezed = (networks.load_backbone(path, view)(rgb)[0] for view in ("whole", "middle", "squeezed"))

    assert whole[:2].tolist() == [224, 448]
    assert middle[:2].tolist() == squeezed[:2].tolist() == [224, 224]
    assert whole[2] < middle[2] < whole[3]
    assert middle[2].item() == pytest.approx(middle[3].item(), abs=0.02)
    assert squeezed[3] > middle[3]


def test_a_clip_backbone_returns_the_image_embedding_from_safetensors_or_bin_weights(tmp_path):
    from transformers import CLIPConfig, CLIPModel

    tower = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = CLIPConfig(
        text_config={**tower, "vocab_size": 64, "max_position_embeddings": 8},
        vision_config={**tower, "image_size": 32, "patch_size": 16},
        projection_dim=12,
    )
    model = CLIPModel(config)
    model.save_pretrained(tmp_path)

    expected = networks.load_backbone(str(tmp_path), "middle")(_rgb())
    assert expected.shape == (5, 12)

    (tmp_path / "model.safetensors").unlink()  # the published checkpoint is a .bin file
    torch.save(model.state_dict(), tmp_path / "pytorch_model.bin")
    assert torch.equal(networks.load_backbone(str(tmp_path), "middle")(_rgb()), expected)


def test_torchscript_metric_networks_receive_frames_in_their_expected_range_and_layout(saved):
    rgb = _rgb()
    assert networks.load_backbone(saved(_Mean()))(rgb).shape == (5, 3)

    # Inception gets values from 0 to 255.
    whole = torch.tensor(rgb).double().mean((1, 2))
    assert torch.allclose(networks.frame_features(saved(_Mean()))(rgb), whole, atol=1e-3)

    middle = networks.load_interpolator(saved(_Middle()))(rgb)
    assert np.abs(middle.astype(int) - (rgb[:-1].astype(int) + rgb[1:]) / 2).max() <= 1

    # I3D gets the whole video, with values from -1 to 1.
    low, high, frames = networks.video_features(saved(_Published()))(rgb)[0].tolist()
    assert -1 <= low < high <= 1
    assert frames == 5


def test_weight_hash_tells_files_apart_but_ignores_their_folder(tmp_path):
    for name, content in (("a", b"1"), ("b", b"2"), ("again/a", b"1")):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    first, second, again = (networks.weight_hash(str(tmp_path / name)) for name in ("a", "b", "again/a"))
    assert first == again != second


def test_loading_a_missing_or_invalid_network_raises_an_input_error(tmp_path):
    (tmp_path / "x.pt").write_bytes(b"nothing")
    with pytest.raises(InputError, match=r"x\.pt: not a TorchScript"):
        networks.load_backbone(str(tmp_path / "x.pt"))
    with pytest.raises(InputError, match="no such file"):
        networks.frame_features(str(tmp_path / "missing"))
    (tmp_path / "config.json").write_text("{}")
    with pytest.raises(InputError, match="cannot load this model"):
        networks.load_backbone(str(tmp_path))


def test_loading_explains_that_a_torch_version_lacks_torchscript(saved, monkeypatch):
    path = saved(_Middle())
    monkeypatch.delattr(torch.jit, "load", raising=False)
    monkeypatch.delattr(torch.jit, "_serialization")
    with pytest.raises(InputError, match="cannot load TorchScript"):
        networks._load_torchscript(path)

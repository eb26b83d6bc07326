"""Tests the networks of `evaluate model`. The expected numbers come from their official implementations."""

import json
import threading
import zipfile
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from worldreel.pipelines.evaluate.model import amt, dreamsim, judge, networks, vbench_weights
from worldreel.shared.errors import InputError

AMT = 0.569382, 0.022503, 0.229307, 0.595947
DREAMSIM = 0.093620, -0.002962, -0.003072, -0.003109


def make_sine_weights(module: nn.Module) -> dict[str, Tensor]:
    """Makes a deterministic state dict of sine waves, which the official implementation can be given too."""
    state = {}
    for number, (key, value) in enumerate(sorted(module.state_dict().items())):
        waves = torch.sin(torch.arange(value.numel(), dtype=torch.float64) * (1 + 0.01 * number)).view_as(value)
        scale = 0.1 if value.ndim < 2 else 1.5 / max(1, value[0].numel()) ** 0.5
        state[key] = ((value.ndim < 2 and "norm" in key and "weight" in key) + scale * waves).float()
    return state


def pattern(height: int, width: int, phase: float = 0.0) -> Tensor:
    """Between 0 and 1."""
    x, y = torch.arange(width) / 9, torch.arange(height)[:, None] / 7
    return torch.stack([0.5 + 0.5 * torch.sin(x + phase + k) * torch.cos(y - k) for k in range(3)])[None]


@pytest.mark.slow
@torch.no_grad()
def test_amt_interpolation_matches_the_official_implementation(tmp_path: Path) -> None:
    torch.save({"state_dict": make_sine_weights(amt.AMT())}, tmp_path / "amt-s.pth")
    network = vbench_weights.load("interpolator", str(tmp_path / "amt-s.pth"))
    assert isinstance(network, nn.Module)

    frame = network(pattern(136, 150), pattern(136, 150, 0.3)).flatten()
    samples = frame.mean(), frame[100], frame[len(frame) // 2], frame[-100]
    assert [float(value) for value in samples] == pytest.approx(AMT, abs=2e-5)

    with pytest.raises(InputError, match="AMT was given 64x150 pixels, expected at least 128 a side"):
        network(pattern(64, 150), pattern(64, 150))


@pytest.fixture
def dreamsim_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Writes narrow DreamSim weights in the folder layout of the official package."""
    monkeypatch.setattr(dreamsim, "WIDTH", 48)
    folder = tmp_path / "dreamsim"
    (folder / dreamsim.DINO_FILE).parent.mkdir(parents=True)
    (folder / "ensemble_lora").mkdir()
    torch.save(make_sine_weights(dreamsim.ViT()), folder / dreamsim.DINO_FILE)
    for kind, file in dreamsim.PARTS.items():
        to_embedding = torch.sin(torch.arange(48 * 32.0)).view(48, 32) * 0.2
        torch.save({"state_dict": {**make_sine_weights(dreamsim.ViT(kind)), "proj": to_embedding}}, folder / file)

    adapters = {}
    for part in range(3):
        for block in range(12):
            key = f"base_model.model.extractor_list.{part}.model.blocks.{block}.attn.qkv"
            adapters[f"{key}.lora_A.weight"] = torch.sin(torch.arange(96.0)).view(2, 48) * 0.1
            adapters[f"{key}.lora_B.weight"] = torch.cos(torch.arange(288.0)).view(144, 2) * 0.1 * (part + 1)
    torch.save(adapters, folder / "ensemble_lora" / "adapter_model.bin")
    (folder / "ensemble_lora" / "adapter_config.json").write_text(json.dumps({"r": 2, "lora_alpha": 4}))
    return folder


@torch.no_grad()
def test_dreamsim_features_match_the_official_implementation(dreamsim_folder: Path) -> None:
    network = vbench_weights.load("image_background", str(dreamsim_folder))
    assert isinstance(network, nn.Module)
    features = network(pattern(224, 224))[0]
    assert features.shape == (48 + 2 * 32,)
    assert features[[0, 50, 75, 100]].tolist() == pytest.approx(DREAMSIM, abs=1e-5)


def test_downloaded_metric_networks_are_unpacked_and_then_found_automatically(
    dreamsim_folder: Path, server_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch.save({"state_dict": make_sine_weights(amt.AMT())}, tmp_path / "amt-s.pth")
    with zipfile.ZipFile(tmp_path / "pretrained.zip", "w") as archive:
        for path in dreamsim_folder.rglob("*"):
            archive.write(path, path.relative_to(dreamsim_folder))

    served_names = {"dreamsim/pretrained.zip": "pretrained.zip", "amt-s.pth": "amt-s.pth"}
    for option in ("image_background", "interpolator"):
        network = vbench_weights.NETWORKS[option]
        files = {file: f"{server_url}/{served_names[file]}" for file in network.files if file in served_names}
        monkeypatch.setitem(vbench_weights.NETWORKS, option, replace(network, files=files))
        assert vbench_weights.NETWORKS[option].find() is None
        assert vbench_weights.NETWORKS[option].fetch() == vbench_weights.NETWORKS[option].find()

    with pytest.raises(
        InputError, match="CLIP ViT-B/32: not on this machine, run `worldreel tools weights fetch --recipe evaluate`"
    ):
        vbench_weights.check()

    # The server no longer has this file, so fetching it again must use the local copy.
    (tmp_path / "amt-s.pth").unlink()
    paths = judge.MetricNetworkPaths().with_fetched()
    assert paths.background is None
    assert paths.interpolator == vbench_weights.NETWORKS["interpolator"].fetch()
    assert isinstance(vbench_weights.load("image_background", str(paths.image_background)), nn.Module)


def test_a_module_backbone_receives_center_crops_without_normalization() -> None:
    class Corner(nn.Module):
        def forward(self, x: Tensor) -> Tensor:
            return torch.stack((x[:, 0, 0, 0], x[:, 0, -1, -1], torch.full_like(x[:, 0, 0, 0], x.shape[3])), 1)

    rgb = np.zeros((1, 256, 512, 3), np.uint8)
    rgb[:, :, 144:368] = 200  # the middle square of 224
    assert networks.load_backbone(Corner(), "cropped")(rgb)[0].tolist() == pytest.approx([200 / 255, 200 / 255, 224])
    assert networks.load_backbone(Corner(), "middle")(rgb)[0].tolist() == pytest.approx([0, 0, 224], abs=0.05)


class _Downloads(SimpleHTTPRequestHandler):
    """Serves a folder, but ends the download of `truncated.pth` after 100 bytes."""

    def copyfile(self, source, outputfile) -> None:
        outputfile.write(source.read(100 if self.path == "/truncated.pth" else -1))


@pytest.fixture
def server_url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Serves `tmp_path` on this machine, and allows downloads into an empty folder of weights."""
    monkeypatch.setenv("WORLDREEL_WEIGHTS", str(tmp_path / "weights"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    with HTTPServer(("127.0.0.1", 0), partial(_Downloads, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    ("option", "name", "complaint"),
    [("interpolator", "truncated.pth", "900 bytes early.*--recipe evaluate"), ("image_background", "a.zip", "damaged")],
)
def test_a_broken_download_is_refused(option: str, name: str, complaint: str, server_url: str, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(bytes(1000))
    network = replace(vbench_weights.NETWORKS[option], files={name: f"{server_url}/{name}"})

    with pytest.raises(InputError, match=complaint):
        network.fetch()

    assert network.find() is None

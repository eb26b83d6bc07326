"""What users read on machines with a GPU that torch cannot use. A script plays `nvidia-smi`."""

import pytest
import torch

from worldreel.pipelines import recipes
from worldreel.pipelines.annotate import preflight
from worldreel.shared.errors import InputError
from worldreel.shared.process import device


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Yields a function that fakes a GPU machine from nvidia-smi's output and the CUDA version of torch's build."""

    def make(listed, cuda=None, *, starts=False):
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\necho '{listed}'\n")
        (tmp_path / "nvidia-smi").chmod(0o755)
        (tmp_path / "0000:01:00.0").mkdir()
        (tmp_path / "0000:01:00.0/vendor").write_text("0x10de\n")
        (tmp_path / "0000:01:00.0/class").write_text("0x030200\n")
        monkeypatch.setattr(torch.version, "cuda", cuda)
        monkeypatch.setattr(torch.cuda, "is_available", lambda: starts)

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(device, "PCI_DEVICES", tmp_path)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_75", "sm_100", "compute_120"])
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (7, 0))
    device._installed_cards.cache_clear()
    yield make
    device._installed_cards.cache_clear()


@pytest.mark.parametrize(
    ("listed", "cuda", "starts", "said"),
    [
        ("NVIDIA L4, 580.65.06", None, False, r"NVIDIA L4: it is a build without CUDA .*reinstall torch`"),
        ("NVIDIA L4, 550.54.15", None, False, r"without CUDA .*cu126"),
        ("NVIDIA L4, 550.54.15", "13.0", False, r"needs driver 580, found 550"),
        ("Tesla V100-SXM2-16GB, 580.65.06, 7.0", "13.0", True, r"V100-SXM2-16GB: this build has no kernels .*cu126"),
        ("NVIDIA L4, 580.65.06", "13.0", False, r"CUDA does not start"),
        ("NVIDIA-SMI has failed", "13.0", False, r"no driver answers"),
    ],
)
def test_unusable_gpu_stops_large_jobs_with_the_reason_and_small_jobs_fall_back_to_cpu(
    machine, capsys, listed, cuda, starts, said
):
    machine(listed, cuda, starts=starts)
    with pytest.raises(InputError, match=said):
        device.announce(is_large=True)
    with pytest.raises(InputError, match=said):
        preflight.check_device(recipes.annotate_recipe("open", recipes.cpu_fallback_overrides("open")))
    assert device.announce(is_large=False).type == "cpu"
    assert capsys.readouterr().err.startswith("Device: CPU, because torch")


@pytest.mark.parametrize(("listed", "visible"), [("No devices were found", "0"), ("NVIDIA L4, 550.54.15", "-1")])
def test_deliberately_hidden_gpu_lets_a_large_job_run_on_the_cpu(machine, monkeypatch, capsys, listed, visible):
    machine(listed)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert device.announce(is_large=True).type == "cpu"
    assert capsys.readouterr().err == "Device: CPU.\n"


def test_a_recipe_for_the_cpu_mentions_an_idle_gpu(machine, capsys):
    machine("NVIDIA L4, 580.65.06")
    preflight.check_device(recipes.ANNOTATE["light"])
    assert "NVIDIA L4 stays idle; --recipe open" in capsys.readouterr().err


def test_gpu_that_is_newer_than_the_torch_build_is_reported_as_unusable(machine, monkeypatch):
    machine("NVIDIA B200, 570.86.10, 10.0", "12.6", starts=True)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_50", "sm_90"])
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (10, 0))
    with pytest.raises(InputError, match=r"B200: this build has no kernels .*cu129"):
        device.announce(is_large=True)

"""Chooses the device for the networks, and diagnoses a GPU that torch cannot use."""

import logging
import os
import re
import subprocess
import warnings
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from ..errors import InputError
from . import messages, system

if TYPE_CHECKING:  # it takes seconds to import
    import torch

log = logging.getLogger(__name__)


PCI_DEVICES = system.SYS / "bus/pci/devices"
_MIN_DRIVER = {12: 525, 13: 580}
"""The oldest NVIDIA driver for each major version of CUDA."""
_MIN_DEFAULT_CAPABILITY = 7.5
"""The lowest compute capability that torch's default build supports."""
_MAX_CU126_CAPABILITY = 9.0
"""The highest one of the CUDA 12.6 build. `constraints/install.py` repeats both, as it cannot import worldreel."""


class Card(NamedTuple):
    """An NVIDIA GPU as the system reports it, whether or not torch can use it."""

    name: str
    driver: int | None = None
    """The major version of the NVIDIA driver; None if no driver answers."""
    capability: float = _MIN_DEFAULT_CAPABILITY

    def install_command(self) -> str:
        """Returns the pip command that installs a build of torch for this GPU and its driver."""
        command = "pip install --force-reinstall torch"
        if (self.driver or 0) >= _MIN_DRIVER[13] and self.capability >= _MIN_DEFAULT_CAPABILITY:
            return command
        build = "cu129" if self.capability > _MAX_CU126_CAPABILITY else "cu126"
        return f"{command} --index-url https://download.pytorch.org/whl/{build}"


def default() -> "torch.device":
    """Returns this rank's GPU if torch can use one, and otherwise the CPU."""
    import torch

    return torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0))) if _is_usable() else torch.device("cpu")


def announce(*, is_large: bool) -> "torch.device":
    """Chooses the torch device for a command, logs its name on rank 0, and returns it.

    Raises InputError if a large job would run on the CPU only because torch cannot use this machine's GPU.
    """
    import torch

    device = default()
    reason = why_unusable()
    if reason and is_large:
        raise InputError(f"{reason}; to run on the CPU instead, very slowly, set CUDA_VISIBLE_DEVICES=-1")

    if device.type == "cuda":
        card = torch.cuda.get_device_properties(device)
        name = f"GPU, {card.name} with {card.total_memory / 2**30:.0f} GiB"
    else:
        name = f"CPU, because {reason}" if reason else "CPU"
    if messages.is_first_rank():
        log.info(f"Device: {name}.")
    return device


def why_unusable() -> str | None:
    """Explains why torch cannot use this machine's NVIDIA GPU, and what to install.

    Returns None if torch can use the GPU, if there is none, or if CUDA_VISIBLE_DEVICES hides it.
    """
    import torch

    if _is_usable() or not cards():
        return None

    name, driver, _ = cards()[0]
    install = cards()[0].install_command()
    cuda = torch.version.cuda
    if driver is None:
        reason = "no driver answers (install NVIDIA's driver; start a container with --gpus all)"
    elif cuda is None:
        reason = f"it is a build without CUDA (run `{install}`)"
    elif driver < (needed := _MIN_DRIVER.get(int(cuda.partition(".")[0]), 0)):
        reason = f"CUDA {cuda} needs driver {needed}, found {driver} (update the driver, or run `{install}`)"
    elif torch.cuda.is_available():
        reason = f"this build has no kernels for it (run `{install}`)"
    else:
        reason = "CUDA does not start (`python -c 'import torch; torch.cuda.init()'` prints the cause)"
    return f"torch {torch.__version__} cannot use this machine's {name}: {reason}"


def cards() -> tuple[Card, ...]:
    """Returns this machine's NVIDIA GPUs without using torch, or none if CUDA_VISIBLE_DEVICES hides them all."""
    return _installed_cards() if re.match(r"\s*(\d|GPU-|MIG-)", os.environ.get("CUDA_VISIBLE_DEVICES", "0")) else ()


@cache
def _installed_cards() -> tuple[Card, ...]:
    """Detects this machine's NVIDIA GPUs with `nvidia-smi`, or on the PCI bus if no driver answers."""
    query = ["nvidia-smi", "--query-gpu=name,driver_version,compute_cap", "--format=csv,noheader"]
    try:
        output = subprocess.run(query, capture_output=True, text=True, timeout=30).stdout
    except OSError, subprocess.TimeoutExpired:
        output = ""
    rows = re.findall(r"^([^,\n]+), (\d+)\.[\d.]+(?:, (\d+\.\d+))?", output, re.M)
    gpus = tuple(Card(name, int(driver), float(level or _MIN_DEFAULT_CAPABILITY)) for name, driver, level in rows)
    if gpus or "No devices were found" in output:  # as in a Slurm job that was given no GPU
        return gpus

    # 0x10de is NVIDIA's vendor ID, and the class 0x03 holds the display controllers.
    ids = (
        (vendor.read_text() + vendor.with_name("class").read_text()).split() for vendor in PCI_DEVICES.glob("*/vendor")
    )
    return tuple(
        Card("NVIDIA GPU") for vendor, device_class in ids if vendor == "0x10de" and device_class.startswith("0x03")
    )


def _is_usable() -> bool:
    """Tells whether CUDA is available and this build of torch has kernels for the GPU's compute capability."""
    import torch

    with warnings.catch_warnings(action="ignore"):  # `why_unusable` says the same, with the remedy
        if not torch.cuda.is_available():
            return False
        targets = " ".join(torch.cuda.get_arch_list())
        built_capabilities = [divmod(int(number), 10) for number in re.findall(r"sm_(\d+)", targets)]
        if not built_capabilities:
            return True
        capability = torch.cuda.get_device_capability(0)
        has_ptx = "compute_" in targets  # which the driver compiles for newer cards
        return capability >= min(built_capabilities) and (has_ptx or capability[0] <= max(built_capabilities)[0])

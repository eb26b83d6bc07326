"""Which device the networks run on, and why not on the GPU if this machine has one."""

import logging
import os
import re
import subprocess
import warnings
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from ..errors import InputError
from . import system

if TYPE_CHECKING:  # it takes seconds to import
    import torch

log = logging.getLogger(__name__)


PCI_DEVICES = system.SYS / "bus/pci/devices"
_MIN_DRIVER = {12: 525, 13: 580}
"""The oldest NVIDIA driver for each major version of CUDA."""
_MIN_DEFAULT_CAPABILITY = 7.5
_MAX_CU126_CAPABILITY = 9.0
"""Limits of compute capability of torch's builds. `constraints/install.py` has them too: it runs before any import."""


class Card(NamedTuple):
    """An NVIDIA GPU as the system reports it, whether or not torch can use it."""

    name: str
    driver: int | None = None
    """The major version of the NVIDIA driver; None if no driver answers."""
    capability: float = _MIN_DEFAULT_CAPABILITY

    def install_command(self) -> str:
        """The command that installs a build of torch for this card and its driver."""
        command = "pip install --force-reinstall torch"
        if (self.driver or 0) >= _MIN_DRIVER[13] and self.capability >= _MIN_DEFAULT_CAPABILITY:
            return command
        build = "cu129" if self.capability > _MAX_CU126_CAPABILITY else "cu126"
        return f"{command} --index-url https://download.pytorch.org/whl/{build}"


def default() -> "torch.device":
    """This rank's GPU if torch can use one, and otherwise the CPU."""
    import torch

    return torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0))) if _is_usable() else torch.device("cpu")


def announce(*, is_large: bool) -> "torch.device":
    """Returns `default()`, and names it on standard error. Every command that runs a network calls this first.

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
    if os.environ.get("RANK", "0") == "0":
        log.info(f"Device: {name}.")
    return device


def why_unusable() -> str | None:
    """Why torch cannot use this machine's NVIDIA GPU, and what to install. None if it can, or if there is none."""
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
    """This machine's NVIDIA GPUs, found without torch; none if CUDA_VISIBLE_DEVICES hides them all."""
    return _installed_cards() if re.match(r"\s*(\d|GPU-|MIG-)", os.environ.get("CUDA_VISIBLE_DEVICES", "0")) else ()


@cache
def _installed_cards() -> tuple[Card, ...]:
    query = ["nvidia-smi", "--query-gpu=name,driver_version,compute_cap", "--format=csv,noheader"]
    try:
        listed = subprocess.run(query, capture_output=True, text=True, timeout=30).stdout
    except (OSError, subprocess.TimeoutExpired):
        listed = ""
    rows = re.findall(r"^([^,\n]+), (\d+)\.[\d.]+(?:, (\d+\.\d+))?", listed, re.M)
    found = tuple(Card(name, int(driver), float(level or _MIN_DEFAULT_CAPABILITY)) for name, driver, level in rows)
    if found or "No devices were found" in listed:  # as in a Slurm job that was given no GPU
        return found
    ids = (
        (vendor.read_text() + vendor.with_name("class").read_text()).split() for vendor in PCI_DEVICES.glob("*/vendor")
    )
    return tuple(Card("NVIDIA GPU") for vendor, kind in ids if vendor == "0x10de" and kind.startswith("0x03"))


def _is_usable() -> bool:
    """Whether torch can use the GPU. `torch.cuda.is_available` is true even if this build has no kernels for it."""
    import torch

    with warnings.catch_warnings(action="ignore"):  # `why_unusable` says the same, with the remedy
        if not torch.cuda.is_available():
            return False
        targets = " ".join(torch.cuda.get_arch_list())
        built = [divmod(int(number), 10) for number in re.findall(r"sm_(\d+)", targets)]
        if not built:
            return True
        capability = torch.cuda.get_device_capability(0)
        has_ptx = "compute_" in targets  # which the driver compiles for newer cards
        return capability >= min(built) and (has_ptx or capability[0] <= max(built)[0])

"""Runs the first steps of an installation for `make`. It needs only the standard library of Python 3.6 or newer.

python3 constraints/install.py venv FOLDER             creates a virtual environment, if this Python is supported
FOLDER/bin/python constraints/install.py torch INDEX   installs the locked torch, in the build that suits this machine
"""

import importlib.util
import re
import subprocess
import sys
from pathlib import Path

PYTHON = (Path(__file__).resolve().parents[1] / ".python-version").read_text().strip()
LOCK = Path(__file__).with_name("cpu.txt")
TORCH_WITH_CUDA_12 = "2.13.0"  # from 2.15 on, there is no such build
PCI_DEVICES = Path("/sys/bus/pci/devices")
# What torch's default build, with CUDA 13, needs.
MIN_DRIVER = 580
MIN_COMPUTE_CAPABILITY = 7.5
MAX_CU126_CAPABILITY = 9.0


def create_venv(folder: str) -> None:
    """Creates a virtual environment and exits. If this Python is unsuitable, it exits with advice instead."""
    version = ".".join(map(str, sys.version_info[:2]))
    if version != PYTHON:
        sys.exit(
            f"{sys.executable} is Python {version}, expected {PYTHON}; "
            f"name another, as in `make demo PYTHON=/usr/bin/python{PYTHON}`"
        )
    if not all(importlib.util.find_spec(name) for name in ("venv", "ensurepip")):
        sys.exit(
            f"{sys.executable} cannot create virtual environments; "
            f"on Debian or Ubuntu, run `sudo apt install python{version}-venv`"
        )
    sys.exit(subprocess.call([sys.executable, "-m", "venv", folder]))


def install_torch(index: str) -> None:
    """Installs a special build of torch if this machine needs one. The default build comes with the other dependencies.

    `index` is a base URL with a package index for each build, such as `{index}/cpu`. It is used only if the build
    cannot be installed from pip's own sources, and may be empty.
    """
    build = choose_build()
    if build == "default":
        return

    (locked,) = re.findall(r"^torch<=(\S+)", LOCK.read_text(), re.M)
    requirement = f"torch=={locked if build == 'cpu' else TORCH_WITH_CUDA_12}+{build}"
    if try_install(requirement):
        return
    if index and try_install(requirement, "--index-url", f"{index.rstrip('/')}/{build}"):
        return

    missing = f"{requirement} could not be installed from pip's sources or from TORCH_INDEX ({index or 'empty'})"
    if build != "cpu":
        sys.exit(f"{missing}, and this GPU or its driver is too old for the default build; set TORCH_INDEX to a mirror")
    print(f"{missing}; taking the default build, which runs on a CPU too but downloads 2.7 GB.", file=sys.stderr)


def choose_build() -> str:
    """Returns the name of the torch build that suits this machine's GPUs and driver.

    It is `cpu` on Linux without an NVIDIA GPU, `cu126` for an older GPU or driver, `cu129` for a new GPU with an older
    driver, and otherwise `default`.
    """
    if sys.platform != "linux":
        return "default"  # it has no CUDA there
    report = subprocess.getoutput("nvidia-smi --query-gpu=driver_version,compute_cap --format=csv,noheader")
    cards = re.findall(r"^(\d+)\.[\d.]+, (\d+\.\d+)$", report, re.M)
    if any(int(driver) < MIN_DRIVER or float(capability) < MIN_COMPUTE_CAPABILITY for driver, capability in cards):
        return "cu129" if any(float(capability) > MAX_CU126_CAPABILITY for _, capability in cards) else "cu126"
    return "default" if cards or has_nvidia_device() else "cpu"


def has_nvidia_device() -> bool:
    """Returns whether the PCI bus has an NVIDIA device, even if its driver is not installed yet."""
    return any(vendor.read_text().strip() == "0x10de" for vendor in PCI_DEVICES.glob("*/vendor"))


def try_install(*arguments: str) -> bool:
    """Runs `pip install` and returns whether it succeeded. Errors are hidden, as another source may have the build."""
    command = [sys.executable, "-m", "pip", "install", "--no-deps", "--retries=2", *arguments]
    return subprocess.run(command, stderr=subprocess.DEVNULL).returncode == 0


if __name__ == "__main__":
    step, argument = sys.argv[1:]
    steps = {"venv": create_venv, "torch": install_torch}
    steps[step](argument)

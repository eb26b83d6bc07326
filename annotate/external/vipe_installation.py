"""Checks ViPE's environment, so that a broken installation is reported before gigabytes of weights are downloaded."""

import subprocess
from collections.abc import Mapping

from ...shared.errors import InputError
from .process import users_environment
from .vipe_weights import DENSE_DEPTH, KEYFRAME_DEPTH

_ALWAYS = ("vipe.config", "cv2", "torch", "vipe_ext")
_OF_DEPTH_MODEL = {"dav3": "vipe.priors.depth.dav3.model.dinov2", "moge": "moge"}
_REMEDIES = {
    "cv2": "OpenCV needs system libraries: on Debian or Ubuntu, install libgl1, libglib2.0-0 and libxcb1.",
    "vipe_ext": "Install ViPE again with TORCH_CUDA_ARCH_LIST set, so that its CUDA extension is built for this torch.",
    _OF_DEPTH_MODEL["dav3"]: (
        "nvidia-vipe 1.2.0 lacks a part of Depth Anything 3 (dav3). "
        "Choose another cameras.preset, or install ViPE from its repository."
    ),
    "moge": "Install MoGe in ViPE's environment, or choose another cameras.preset.",
}
_PROBE = """
import sys
sys.path = [folder for folder in sys.path if folder]
for module in sys.argv[1:]:
    print(module, flush=True)
    try:
        __import__(module)
    except ImportError as error:
        if module != "vipe_ext":
            raise
        try:
            import vipe.ext  # compiles the extension if it is not installed
        except Exception:
            raise error from None
"""


def check(python: str, settings: Mapping[str, str]) -> None:
    """Raises InputError, with a remedy, if this interpreter cannot import what ViPE needs for these settings."""
    depth_models = {settings[KEYFRAME_DEPTH], *settings[DENSE_DEPTH].split("_")}
    modules = [*_ALWAYS, *(module for model, module in _OF_DEPTH_MODEL.items() if model in depth_models)]

    try:
        probe = [python, "-c", _PROBE, *modules]
        result = subprocess.run(probe, capture_output=True, errors="replace", env=users_environment())
    except OSError as error:
        raise _installation_error(python, "", str(error.strerror)) from None

    # The probe prints each module's name before it imports the module.
    if result.returncode:
        failed_module = next((line for line in reversed(result.stdout.splitlines()) if line in modules), "")
        raise _installation_error(
            python, failed_module, result.stderr.strip().rpartition("\n")[2] or f"status {result.returncode}"
        )


def _installation_error(python: str, module: str, problem: str) -> InputError:
    remedy = _REMEDIES.get(module, "Set cameras.python to the Python of an environment that has nvidia-vipe.")
    return InputError(
        f"cameras.python: {python} cannot import ViPE ({problem}). "
        f"{remedy} The installation steps are in docs/external-models.md."
    )

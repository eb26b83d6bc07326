"""Checks of device, disk and codecs before the first clip is annotated."""

import logging
import os
import shutil
from typing import TYPE_CHECKING

import numpy as np

from ...annotate.networks import weights
from ...shared import files
from ...shared.errors import InputError
from ...shared.process import device

if TYPE_CHECKING:
    from ..recipes import AnnotateRecipe

log = logging.getLogger(__name__)


_DECODERS = ("h264", "hevc", "vp9", "mpeg4", "mpeg2video")
_MIN_FREE_GIB = 1.0


def check_device(recipe: "AnnotateRecipe", *, on_cluster: bool = False) -> None:
    """Names the device of the networks, and GPUs that stay idle. Raises InputError if a needed one is unusable."""
    if any(stage.gpus for stage in recipe.plan.stages):
        if on_cluster:
            log.info("Device: the cluster's GPUs.")
        elif device.cards() or device.default().type == "cuda":
            device.announce(is_large=True)
    elif on_cluster:  # one that grows on demand shows no GPU yet
        log.warning(f"Device: the cluster's CPUs. Any GPU stays idle; {_advise_gpu(recipe)}.")
    elif cards := device.cards():
        log.warning(f"Device: CPU. This machine's {cards[0].name} stays idle; {_advise_gpu(recipe)}.")
    else:
        log.info("Device: CPU.")


def _advise_gpu(recipe: "AnnotateRecipe") -> str:
    advice = "--recipe open uses it for a new OUT"
    options = " ".join(dict.fromkeys(f"--set {option}.gpus=1" for option, _, _ in weights.needed(recipe)))
    return f"{advice}, and the same command with `--redo {options}` for this one" if options else advice


def check_room(folder: str, clip_bytes: int, workers: int) -> None:
    """Raises InputError if the disk has no room for a few finished clips per worker."""
    if files.is_remote(folder):
        return
    with files.explain_errors(folder, "write"):
        os.makedirs(folder, exist_ok=True)
    free = shutil.disk_usage(folder).free / 2**30
    needed = max(_MIN_FREE_GIB, 4 * workers * clip_bytes / 2**30 / 10)
    if free < needed:
        raise InputError(
            f"{folder}: {free:.1f} GiB are free, expected at least {needed:.1f}; set fleet.scratch to a larger disk"
        )


def check_codecs() -> None:
    """Check that videos can be decoded, and that a few encoded frames can be read back. Raises InputError if PyAV cannot do it."""
    import av

    from ...shared.shards import codecs

    advice = "install PyAV's own wheel: pip install av"
    if missing := [name for name in _DECODERS if name not in av.codecs_available]:
        raise InputError(f"this build of PyAV cannot decode {', '.join(missing)}; {advice}")
    rgb = np.zeros((4, 32, 48, 3), np.uint8)
    rgb[:, :, 24:] = 200
    try:
        decoded = codecs.decode_rgb(codecs.encode_rgb(rgb, 8.0))
    except (av.FFmpegError, OSError) as error:
        raise InputError(f"this build of PyAV cannot write H.264 ({error}); {advice}") from None
    if decoded.shape != rgb.shape or np.abs(decoded.astype(int) - rgb).mean() > 8:
        raise InputError(f"this build of PyAV writes H.264 that it cannot read back; {advice}")

"""Checks of device, disk and codecs before the first clip is annotated."""

import logging
import os
import shutil
from collections.abc import Collection

import numpy as np

from ...annotate.annotator import Annotator
from ...annotate.networks import weights
from ...shared import files
from ...shared.errors import InputError
from ...shared.process import device
from ...shared.shards import codecs
from ..recipes import AnnotateRecipe

log = logging.getLogger(__name__)


_DECODERS = ("h264", "hevc", "vp9", "mpeg4", "mpeg2video")
_MIN_FREE_GIB = 1.0


def used_annotators(recipe: AnnotateRecipe, skipped_stages: Collection[str]) -> list[Annotator]:
    """Returns the recipe's annotators, except those that are skipped because the source brings their labels."""
    return [value for key, value in recipe if isinstance(value, Annotator) and key not in skipped_stages]


def check_annotators(recipe: AnnotateRecipe, skipped_stages: Collection[str]) -> None:
    """Raises InputError if the licence terms of an annotator that will run are not accepted."""
    for annotator in used_annotators(recipe, skipped_stages):
        annotator.check()


def check_device(recipe: AnnotateRecipe, skipped_stages: Collection[str] = (), *, on_cluster: bool = False) -> None:
    """Checks before labeling that the recipe suits the hardware, and warns if it leaves the GPUs idle.

    Raises InputError if the recipe needs a local GPU that is present, but that torch cannot use.
    """
    check_geometry_device(recipe)
    if any(stage.gpus for stage in recipe.plan.without(skipped_stages).stages):
        if not on_cluster and (device.cards() or device.default().type == "cuda"):
            device.announce(is_large=True)
    elif on_cluster:  # a cluster that grows on demand shows no GPU yet
        _warn_of_idle_gpu(recipe, "any GPU")
    elif cards := device.cards():
        _warn_of_idle_gpu(recipe, f"this machine's {cards[0].name}")


def check_geometry_device(recipe: AnnotateRecipe) -> None:
    """Raises InputError if the geometry is to run on a GPU, but the workers get none."""
    if recipe.fleet.geometry == "gpu" and not any(stage.gpus for stage in recipe.plan.stages):
        raise InputError(
            "fleet.geometry=gpu: the geometry uses the GPU of the networks, but this recipe runs none on a GPU. "
            "Leave the option out, or label a new dataset folder with `--recipe open` on a machine with a GPU."
        )


def _warn_of_idle_gpu(recipe: AnnotateRecipe, gpu: str) -> None:
    text = f"This recipe uses only CPUs, so {gpu} stays idle; --recipe open labels a new dataset folder on GPUs."
    if options := " ".join(dict.fromkeys(f"--set {option}.gpus=1" for option, _, _ in weights.needed(recipe))):
        text += f" To move the networks of this dataset to the GPU, add `--redo {options}`."
    log.warning(text)


def check_room(folder: str, clip_bytes: int, workers: int) -> None:
    """Creates a local scratch folder, and raises InputError if it has no room for a few labeled clips per worker."""
    if files.is_remote(folder):
        return
    with files.explain_errors(folder, "write"):
        os.makedirs(folder, exist_ok=True)
    free_gib = shutil.disk_usage(folder).free / 2**30
    needed_gib = max(_MIN_FREE_GIB, 4 * workers * clip_bytes / 2**30 / 10)
    if free_gib < needed_gib:
        raise InputError(
            f"{folder}: {free_gib:.1f} GiB are free, expected at least {needed_gib:.1f}; "
            "set fleet.scratch to a larger disk"
        )


def check_codecs() -> None:
    """Raises InputError if PyAV lacks a common video decoder, or cannot write H.264 and read it back."""
    import av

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

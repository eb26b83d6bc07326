"""Divides a clip into windows of the model's own length, and starts generating them.

The paper's model generates one window, of which a shorter clip keeps the first frames. Joining several windows into a
longer clip is an experiment.
"""

import math
from collections.abc import Callable, Sequence

import numpy as np
from jaxtyping import UInt8

from ...shared.clip import KEY_STRIDE, AnnotatedClip
from ...shared.errors import InputError
from ..config import Size
from ..extensions import Slot
from ..models.world_model import Models
from . import sampling
from .sampling import NOTHING, PendingClip, Requested, Sampler

LONG_CLIPS = Slot[Callable[..., PendingClip]]("clips of several windows")
"""The extension that generates and joins several windows. It takes the arguments of `start`."""


def start(
    models: Models,
    image: UInt8[np.ndarray, "H W 3"],
    prompts: Sequence[str],
    size: Size,
    sampler: Sampler,
    *,
    num_windows: int,
    overlap: int,
    conditions: Requested = NOTHING,
) -> PendingClip:
    """Runs the networks for `num_windows` windows of this size, of which neighbors share `overlap` frames.

    Raises InputError for a size that the model cannot generate, and for an overlap that does not end at a latent frame.
    """
    models.check_size(size.frames, size.height, size.width)
    if not 1 <= overlap < size.frames or (overlap - 1) % KEY_STRIDE:
        raise InputError(
            f"windows of {size.frames} frames overlap by {overlap}, but --overlap must be 1, 5, 9, ... "
            f"and less than {size.frames}."
        )

    if num_windows > 1:
        return LONG_CLIPS.get()(
            models, image, prompts, size, sampler, num_windows=num_windows, overlap=overlap, conditions=conditions
        )
    conditions = {name: cut_values(values, 0, size.frames, overlap) for name, values in conditions.items()}
    return sampling.start(models, image, prompts[0], size, sampler, conditions)


def count_windows(frames: int, window: int, overlap: int) -> int:
    """Returns how many overlapping windows cover `frames`. Raises InputError unless `frames` is 4N + 1."""
    if frames < 1 + KEY_STRIDE or (frames - 1) % KEY_STRIDE:
        nearest = 1 + KEY_STRIDE * max(1, round((frames - 1) / KEY_STRIDE))
        raise InputError(f"A video cannot have {frames} frames: expected {KEY_STRIDE}N + 1, the nearest is {nearest}")
    return max(1, math.ceil((frames - overlap) / max(window - overlap, 1)))


def cut_values(values: np.ndarray, window: int, frames: int, overlap: int) -> np.ndarray:
    """Returns a condition's values for the frames of one window. Frames beyond the end repeat the last value."""
    return values.take(window * (frames - overlap) + np.arange(frames), axis=0, mode="clip")


def shorten(clip: AnnotatedClip, frames: int) -> AnnotatedClip:
    """Keeps the first frames of a clip, 4N + 1 of them."""
    return clip.cut(0, frames - 1).with_(scores=clip.scores)

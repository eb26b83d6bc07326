"""`worldreel.generate`."""

import os
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import numpy as np

from ...shared import limits
from ...shared.clip import AnnotatedClip
from ...shared.errors import InputError
from ...shared.process import messages, torch_modes
from ...shared.video import photo
from ...train.config.inputs import registered_conditions
from ...train.generate import lists
from ...train.generate.sampling import Sampler
from ..common import viewer
from ..generate import run as command
from ..generate import test_sets

PathLike = str | os.PathLike[str]


@torch_modes.default_modes()
def generate(
    inputs: PathLike | Iterable[tuple[PathLike | np.ndarray, str]],
    out: PathLike,
    *,
    run: PathLike | None = None,
    test_set: str | None = None,
    step: int | None = None,
    frames: int | None = None,
    pages: bool = False,
    **options: Any,
) -> Iterator[AnnotatedClip]:
    """Generates clips into the folder `out`, as `worldreel generate` does, and returns an iterator over the finished
    clips.

    `inputs` is a table of images and prompts, a curated dataset folder, or a list of (image, prompt) pairs. In a pair,
    the image is a file name or a uint8 RGB array. For a dataset folder, `test_set` chooses `"general"` or `"complex"`.

    `run` is a run folder or a model. By default, the small model that is included with worldreel is used. `step`
    selects a checkpoint of the run, and `frames` sets the length of the videos. With `pages=True`, a 3-D view of each
    clip is written to the subfolders `0`, `1`, ... of `out`.

    The keywords `seed`, `steps`, `guidance`, `negative_prompt`, `fps`, `match_objects`, `render`, `camera`,
    `camera_scale` and `redo` work like the command's options with the same names. `method` is the option `--sampler`,
    and `gate_scene_flow` is `--gate`. A plug-in's condition is passed as a keyword with the condition's name.
    """
    if isinstance(inputs, str | os.PathLike):
        items = test_sets.read(os.fspath(inputs), test_set)
    else:
        items = [
            lists.GenerationInput(read_image=partial(_read_image, image), prompt=prompt) for image, prompt in inputs
        ]

    # The keywords that remain after these are the sampler's.
    condition_values = {name: options.pop(name, None) for name in registered_conditions()}
    conditions = {name: str(value) for name, value in condition_values.items() if value is not None}
    scale = options.pop(lists.CAMERA_SCALE, None)
    redo = options.pop("redo", False)

    out = os.fspath(out)
    run = None if run is None else os.fspath(run)
    clip_ids = command.generate(
        run,
        out,
        items,
        Sampler(**options),
        step=step,
        redo=redo,
        frames=frames,
        conditions=conditions,
        camera_scale=1.0 if scale is None else scale,
    )

    if pages and messages.is_first_rank():
        for number, clip in enumerate(command.read(out, clip_ids)):
            viewer.show(clip, f"{out}/{number}")
    return command.read(out, clip_ids)


def _read_image(image: PathLike | np.ndarray) -> np.ndarray:
    """Returns an image as a uint8 RGB array, by reading a file or by validating an array."""
    if not isinstance(image, np.ndarray):
        return photo.read(os.fspath(image))
    if image.dtype != np.uint8 or image.ndim != 3 or image.shape[2] != 3:
        raise InputError(
            f"an image is {image.dtype} of shape {image.shape}, expected uint8 RGB of shape (height, width, 3)"
        )
    limits.check_image_size("an image", image.shape[0], image.shape[1])
    return image

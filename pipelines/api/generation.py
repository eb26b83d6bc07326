"""`worldreel.generate`."""

import os
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import numpy as np

from ...shared.clip import AnnotatedClip
from ...shared.errors import InputError
from ...shared.video import photo
from ...train.config.inputs import registered_conditions
from ...train.generate.sampling import Sampler
from ..export import viewer
from ..train import generate as command
from ..train import test_sets

PathLike = str | os.PathLike[str]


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
    """Generates clips into `out` as `worldreel generate` does. When all are written, it returns an iterator that reads them.

    `inputs` is what `--list` takes, or pairs of an image (a file, or uint8 RGB) and a prompt. Without `run` the shipped model is
    used. `pages` also writes the 3-D page of each clip to `out`/0, `out`/1, ... The `options` are `seed`, `steps`, `guidance`,
    `negative_prompt`, `fps`, `method`, `gate_scene_flow`, `match_objects` and `render`. An option with the name of a condition,
    such as `camera`, holds for all inputs that do not give it themselves.
    """
    if isinstance(inputs, str | os.PathLike):
        items = test_sets.read(os.fspath(inputs), test_set)
    else:
        items = [test_sets.Item(read_image=partial(_read, image), prompt=prompt) for image, prompt in inputs]
    given = {name: options.pop(name, None) for name in registered_conditions()}
    texts = {name: str(value) for name, value in given.items() if value is not None}
    out = os.fspath(out)
    run = None if run is None else os.fspath(run)
    ids = command.generate(run, out, items, Sampler(**options), step=step, frames=frames, conditions=texts)
    for number, clip in enumerate(command.read(out, ids) if pages and command.is_first_rank() else ()):
        viewer.show(clip, f"{out}/{number}")
    return command.read(out, ids)


def _read(image: PathLike | np.ndarray) -> np.ndarray:
    if not isinstance(image, np.ndarray):
        return photo.read(os.fspath(image))
    if image.dtype != np.uint8 or image.ndim != 3 or image.shape[2] != 3:
        raise InputError(
            f"an image is {image.dtype} of shape {image.shape}, expected uint8 RGB of shape (height, width, 3)"
        )
    return image

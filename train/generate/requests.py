"""Turns the texts that users give for a model's conditions, in a table or as options, into the model's input values."""

import math
import os
from collections.abc import Iterable, Mapping
from numbers import Real
from typing import Any

import numpy as np

from ...shared import files, tables
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.output import checksums
from ..config import Conditions
from ..config.inputs import registered_conditions
from ..inputs.camera import paths as camera_paths
from ..inputs.camera.condition import Camera


def texts_of_row(cells: Mapping[str, Any], table: str) -> dict[str, str]:
    """Extracts the conditioning inputs, such as a camera file's path, from one row of a table of generation requests.

    Returns the non-empty cells by the name of their condition. File paths are resolved relative to the file `table`.
    """
    texts = {}
    for name, condition in registered_conditions().items():
        text = str(cells.get(name, "")).strip()
        if text and condition.names_file and not files.is_remote(text):
            text = os.path.join(os.path.dirname(table), os.path.expanduser(text))
        if text:
            texts[name] = text
    return texts


def has_camera_paths(rows: Iterable[tables.Row], table: str) -> bool:
    """Checks whether the column `camera` of a prompt table names trajectory files, and not notes such as "pan left"."""
    if registered_conditions()["camera"] is not Camera:
        return True  # a plug-in with this name decides what its texts mean
    texts = (texts_of_row(row.cells, table).get("camera", "") for row in rows)
    return any(
        text.lower().endswith((".npz", ".txt")) or files.is_remote(text) or os.path.isfile(text) for text in texts
    )


def check_camera_scale(scale: object, subject: str) -> None:
    """Raises InputError unless the value can multiply the translations of a camera path."""
    if not isinstance(scale, Real) or not 0 <= float(scale) < math.inf:
        raise InputError(f"{subject} is {scale!r}, expected a number that is 0 or more, such as 0.1.")


def takes_camera_paths(conditions: Conditions) -> bool:
    """Whether a model has the built-in condition `camera`, and not a plug-in of that name."""
    return isinstance(conditions.active.get("camera"), Camera)


def scale_camera_path(
    conditions: Conditions, values: Mapping[str, np.ndarray], scale: float | None
) -> Mapping[str, np.ndarray]:
    """Multiplies the translations of the camera path among a clip's conditioning inputs, if there is one."""
    if scale is None or "camera" not in values or not takes_camera_paths(conditions):
        return values
    return {**values, "camera": camera_paths.scale_translations(values["camera"], scale)}


def identify(texts: Mapping[str, str]) -> dict[str, str]:
    """Replaces file names by checksums, so that a moved file is the same request and an edited one is not."""
    with_files = {name for name, condition in registered_conditions().items() if condition.names_file}
    return {name: _identify_file(text) if name in with_files else text for name, text in texts.items()}


def _identify_file(uri: str) -> str:
    if files.is_folder(uri):  # a plug-in's condition may read a folder of frames
        return f"folder {digest([_identify_file(files.join(uri, name)) for name in sorted(files.sizes(uri))], 8)}"
    return f"file with checksum {checksums.of_file(uri)}" if files.exists(uri) else uri


def read(conditions: Conditions, name: str, text: str, frames: int, height: int, width: int) -> np.ndarray:
    """Parses the user's input for a condition, such as the path of a camera file, into one value for each frame.

    Raises InputError if the model was trained without the condition.
    """
    if name not in conditions.active:
        raise InputError(
            f"{files.printable(text)}: the model was trained without the condition `{name}`, "
            "so it cannot use this input. "
            f"Leave it out, or fine-tune the model with `--set 'model.conditions.{name}={{}}'`."
        )
    return conditions.active[name].read(text, frames, height, width)

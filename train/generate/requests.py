"""What users ask of a model's conditions: as texts in a table or in options, and as the values that those stand for."""

import os
from collections.abc import Mapping
from typing import Any

import numpy as np

from ...shared import files
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.output import checksums
from ..config import Conditions
from ..config.inputs import registered_conditions


def texts_of_row(cells: Mapping[str, Any], table: str) -> dict[str, str]:
    """The filled cells of a table's row that belong to conditions, by the names of those."""
    texts = {}
    for name, condition in registered_conditions().items():
        text = str(cells.get(name, "")).strip()
        if text and condition.names_file and not files.is_remote(text):
            text = os.path.join(os.path.dirname(table), os.path.expanduser(text))
        if text:
            texts[name] = text
    return texts


def identify(texts: Mapping[str, str]) -> dict[str, str]:
    """Replaces each file name by a checksum of the file, so that a moved file is the same request and an edited one is not."""
    with_files = {name for name, condition in registered_conditions().items() if condition.names_file}
    return {name: _identify_file(text) if name in with_files else text for name, text in texts.items()}


def _identify_file(uri: str) -> str:
    if files.is_folder(uri):  # a plug-in's condition may read a folder of frames
        return f"folder {digest([_identify_file(files.join(uri, name)) for name in sorted(files.sizes(uri))], 8)}"
    return f"file with checksum {checksums.of_file(uri)}" if files.exists(uri) else uri


def read(conditions: Conditions, name: str, text: str, frames: int, height: int, width: int) -> np.ndarray:
    """The values that a text asks for, in a clip of this size. Raises InputError if the model lacks the condition."""
    if name not in conditions.active:
        raise InputError(
            f"{files.printable(text)}: the model was trained without the condition `{name}`, so it cannot follow this; "
            f"leave it out, or fine-tune the model with --set model.conditions.{name}={{}}"
        )
    return conditions.active[name].read(text, frames, height, width)

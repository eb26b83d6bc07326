"""What users ask of a model's conditions: as texts in a table or in options, and as the values that those stand for."""

import os
from collections.abc import Mapping
from typing import Any

import numpy as np

from ...shared import files
from ...shared.errors import InputError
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


def read(conditions: Conditions, name: str, text: str, frames: int, height: int, width: int) -> np.ndarray:
    """The values that a text asks for, in a clip of this size. Raises InputError if the model lacks the condition."""
    if name not in conditions.active:
        raise InputError(
            f"{files.printable(text)}: the model was trained without the condition `{name}`, so it cannot follow this; "
            f"leave it out, or fine-tune the model with --set model.conditions.{name}={{}}"
        )
    return conditions.active[name].read(text, frames, height, width)

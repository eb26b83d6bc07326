"""Prints clips and their labels in a few lines, with the shapes of their arrays instead of the values."""

import reprlib
from collections.abc import Mapping
from dataclasses import is_dataclass
from typing import Any

import numpy as np

_SHORTENER = reprlib.Repr()
_SHORTENER.maxstring = 60


class ShortRepr:
    """A base class that makes a dataclass print the dtype and shape of its arrays instead of their values.

    Declare each subclass with `repr=False`, so that it inherits this `__repr__`.
    """

    def __repr__(self) -> str:
        """Summarizes the non-empty fields in one line, followed by a line for each nested `ShortRepr`."""
        plain_fields = []
        nested_fields = []
        for name, value in self._shown_values().items():
            if isinstance(value, ShortRepr):
                nested_fields.append(f"{name}={value!r}")
            else:
                plain_fields.append(f"{name}={_summarize(value)}")

        lines = ",\n  ".join([", ".join(plain_fields), *nested_fields])
        return f"{type(self).__name__}({lines})"

    def _shown_values(self) -> dict[str, Any]:
        """Returns the public fields that are not empty."""
        return {name: value for name, value in vars(self).items() if not name.startswith("_") and not _is_empty(value)}


def _is_empty(value: Any) -> bool:
    return value is None or (isinstance(value, str | tuple | list | Mapping) and not value)


def _summarize(value: Any) -> str:
    """Formats a value briefly for a repr, for example an array as `float32[49, 480, 720]`."""
    if isinstance(value, np.ndarray):
        return f"{value.dtype}{list(value.shape)}"
    if isinstance(value, Mapping):
        return f"dict[{len(value)}]"
    if is_dataclass(value):
        return f"{type(value).__name__}(...)"
    return _SHORTENER.repr(value)

"""The registry through which `train/experiments` extends the paper's model, which never imports it.

A module that can be extended declares a `Slot` with the type of what it needs. The package `worldreel` adds the
provider that fills the slots. Training and sampling with the paper's options read no slot, so they load no experiment.
"""

from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

providers: list[Callable[[], None]] = []
"""The functions that fill slots. They are called when an empty slot is read, because they import torch."""


class Slot(Generic[T]):
    """A placeholder for an optional component, through which the trainer uses experimental code without importing it.

    The experimental code registers the component with `fill`. It is loaded on the first call of `get`.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.value: T | None = None

    def fill(self, value: T) -> None:
        self.value = value

    def get(self) -> T:
        """Returns the registered component, loading the extensions if needed. Raises LookupError if there is none."""
        if self.value is None:
            for provide in providers:
                provide()
        if self.value is None:
            raise LookupError(f"no extension provides {self.name}")
        return self.value

"""The registry through which the trainer uses code that it does not import.

That is `train/experiments`, which extends the paper's model, and the search for footage that belongs to `curate`.
A module declares a `Slot` with the type of what it needs, and the package `worldreel` adds the providers that fill the
slots. Training and sampling with the paper's options load no experiment.
"""

from collections.abc import Callable

providers: list[Callable[[], None]] = []
"""The functions that fill slots. They import torch, so reading an empty slot calls them, until one fills it."""


class Slot[T]:
    """A placeholder for a component, through which the trainer uses it without importing it.

    A provider registers the component with `fill`. It is loaded on the first call of `get`.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.value: T | None = None

    def fill(self, value: T) -> None:
        self.value = value

    def get(self) -> T:
        """Returns the registered component, loading the extensions if needed. Raises LookupError if there is none."""
        for provide in providers:
            if self.value is None:
                provide()
        if self.value is None:
            raise LookupError(f"no extension provides {self.name}")
        return self.value

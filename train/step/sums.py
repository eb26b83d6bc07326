"""Adds up the losses of several steps."""

from collections.abc import Mapping

from torch import Tensor


class Sums:
    """Sums of scalars. They stay on their device until `take`, because reading a value would stop a GPU."""

    def __init__(self) -> None:
        self._sums: dict[str, Tensor] = {}

    def add(self, values: Mapping[str, Tensor]) -> None:
        for name, value in values.items():
            value = value.detach().double()
            self._sums[name] = self._sums[name] + value if name in self._sums else value

    def take(self) -> dict[str, float]:
        """The sums since the last call."""
        sums = {name: float(value) for name, value in self._sums.items()}
        self._sums.clear()
        return sums

"""Averages losses over several steps and over all ranks."""

from collections.abc import Mapping

from torch import Tensor

from .parallel import World


class WeightedMeans:
    """Accumulates weighted means of named scalars, such as losses, over steps and ranks.

    The sums stay on the device, because reading a value would stall a GPU.
    """

    def __init__(self) -> None:
        self._sums: dict[tuple[str, str], Tensor] = {}

    def add(self, values: Mapping[str, Tensor], weights: Mapping[str, Tensor]) -> None:
        """Adds values that are already multiplied by their weights. Both mappings have the same names."""
        for name in values:
            for key, value in ((name, "value"), values[name]), ((name, "weight"), weights[name]):
                self._sums[key] = self._sums.get(key, 0.0) + value.detach().double()

    def take_means(self, world: World) -> dict[str, float]:
        """Returns the weighted means since the last call, except those without weight. Every rank must call it."""
        keys = sorted(self._sums)
        totals = dict(zip(keys, world.sum([float(self._sums.pop(key)) for key in keys])))
        return {name: totals[name, "value"] / totals[name, "weight"] for name, _ in keys if totals[name, "weight"] > 0}

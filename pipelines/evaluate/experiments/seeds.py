"""Tables and plots of an experiment whose variants are each trained with several seeds."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure  # not pyplot: it keeps global state and looks for a display

from ....shared import files

Measures = dict[str, float]
PANELS_ACROSS = 5


def format_mean(runs: Sequence[Measures], name: str) -> str:
    """The mean of a measure over seeds ± half of their range; for one seed ± its standard error, where that is measured."""
    values = [run[name] for run in runs if name in run]
    if not values:
        return "-"
    spread = (max(values) - min(values)) / 2 if len(values) > 1 else runs[0].get(f"{name} error")
    return f"{np.mean(values):.4g}" + ("" if spread is None else f" ± {spread:.2g}")


def plot(path: Path, variants: Mapping[str, Sequence[Measures]], titles: Mapping[str, str]) -> None:
    """Draws a panel for each measure of `titles` (title -> name), with a bar for each variant's mean and a dot for each seed."""
    panels = {
        title: values
        for title, name in titles.items()
        if any(values := [[run[name] for run in runs if name in run] for runs in variants.values()])
    }
    down = max(1, math.ceil(len(panels) / PANELS_ACROSS))
    figure = Figure(figsize=(3 * PANELS_ACROSS, max(2.5, 0.2 * len(variants)) * down), dpi=80, layout="constrained")
    for number, (title, values) in enumerate(panels.items()):
        axis = figure.add_subplot(down, PANELS_ACROSS, number + 1)
        axis.set_title(title, fontsize=9)
        for row, of_variant in enumerate(values):
            if of_variant:
                axis.barh(row, np.mean(of_variant), alpha=0.5, color=f"C{row % 10}")
                axis.plot(of_variant, [row] * len(of_variant), "k.")
        is_first = number % PANELS_ACROSS == 0
        axis.set_yticks(range(len(variants)), list(variants) if is_first else [""] * len(variants), fontsize=7)
        axis.set_ylim(len(variants) - 0.4, -0.6)  # all rows of the table, also those of variants without a value
        axis.set_xlim(left=0)
    files.write_whole(str(path), figure.savefig)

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
    """Formats a metric as its mean over seeds ± half of their range. One seed shows its standard error, if known."""
    values = [run[name] for run in runs if name in run]
    if not values:
        return "-"
    spread = (max(values) - min(values)) / 2 if len(values) > 1 else runs[0].get(f"{name} error")
    return f"{np.mean(values):.4g}" + ("" if spread is None else f" ± {spread:.2g}")


def plot(path: Path, variants: Mapping[str, Sequence[Measures]], titles: Mapping[str, str]) -> None:
    """Saves a bar chart for each metric, with a bar for each variant's mean and a dot for each of its seeds.

    `titles` maps the title of each chart to the name of its metric. Metrics without any value are left out.
    """
    panels = {}
    for title, name in titles.items():
        values = [[run[name] for run in runs if name in run] for runs in variants.values()]
        if any(values):
            panels[title] = values

    num_rows = max(1, math.ceil(len(panels) / PANELS_ACROSS))
    figure = Figure(figsize=(3 * PANELS_ACROSS, max(2.5, 0.2 * len(variants)) * num_rows), dpi=80, layout="constrained")
    for number, (title, values) in enumerate(panels.items()):
        axis = figure.add_subplot(num_rows, PANELS_ACROSS, number + 1)
        axis.set_title(title, fontsize=9)
        for row, seed_values in enumerate(values):
            if seed_values:
                axis.barh(row, np.mean(seed_values), alpha=0.5, color=f"C{row % 10}")
                axis.plot(seed_values, [row] * len(seed_values), "k.")

        is_first_column = number % PANELS_ACROSS == 0
        axis.set_yticks(range(len(variants)), list(variants) if is_first_column else [""] * len(variants), fontsize=7)
        axis.set_ylim(len(variants) - 0.4, -0.6)  # all rows of the table, also those of variants without a value
        axis.set_xlim(left=0)
    files.write_whole(str(path), figure.savefig)

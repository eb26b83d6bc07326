"""Presents the gain of curation as a table for the terminal, and as a plot of sparsification curves."""

import math
from collections.abc import Mapping
from functools import partial
from typing import Any

from .....shared import files, output
from .....shared.errors import InputError
from .....shared.process import messages
from ... import tables
from .errors import LABELS
from .gain import MIN_CLIPS_FOR_INTERVALS

Gains = Mapping[str, Mapping[str, Any]]
"""The figures of each label, as `CurationGain.summarize` returns them."""

_PLOT_TITLE = "worldreel sparsification curves"
_PANELS_ACROSS = 3


def format_table(gains: Gains) -> list[str]:
    """Formats each label's error before and after curation as terminal lines, with a heading and a legend."""
    rows: list[tuple[str, ...]] = [("label (error)", "clips", "all labels", "curated", "change", "weight that remains")]
    for name, gain in gains.items():
        label = LABELS[name]
        errors = tables.cells(gain, ("all", "curated"))
        change = _format_with_interval(gain, "change", "+z.3f")
        share = _format_with_interval(gain, "share", ".0%")
        rows.append((f"{label.title} ({label.unit})", str(gain["clips"]), *errors, change, share))

    return [
        "What curation gains:",
        *messages.table(rows),
        "`curated` is the mean error with the weights that training gives to each clip and pixel.",
        f"Labels with at least {MIN_CLIPS_FOR_INTERVALS} clips get 95% intervals in brackets, "
        "from resampling the clips.",
    ]


def _format_with_interval(gain: Mapping[str, Any], figure: str, spec: str) -> str:
    (cell,) = tables.cells(gain, [figure], spec)
    if figure not in gain["intervals"]:
        return cell
    low, high = gain["intervals"][figure]
    return f"{cell} [{low:{spec}}, {high:{spec}}]"


def check_plot_file(uri: str) -> None:
    """Raises InputError unless the file is a PNG file that is new, or that holds an earlier plot."""
    if not uri.lower().endswith(".png"):
        raise InputError(f"--plot {uri}: the plot is a PNG image, so give a file name that ends with .png")
    output.check_file(uri, rb"(?s)\x89PNG.*" + _PLOT_TITLE.encode())


def write_plot(uri: str, gains: Gains) -> None:
    """Saves each label's sparsification curve (error against share kept), beside a random and a perfect filter."""
    from matplotlib.figure import Figure  # imported late, because it takes a second

    num_columns = min(len(gains), _PANELS_ACROSS)
    num_rows = math.ceil(len(gains) / num_columns)
    figure = Figure(figsize=(max(7, 3.8 * num_columns), 3 * num_rows + 0.6), dpi=100, layout="constrained")

    legend = {}
    for number, (name, gain) in enumerate(gains.items(), 1):
        axis = figure.add_subplot(num_rows, num_columns, number)
        curves = gain["curves"]
        axis.axhline(gain["all"], color="gray", linestyle="--", label="random filter (error of all labels)")
        axis.plot(curves["share"], curves["perfect"], "C2:", label="perfect filter (smallest errors first)")
        axis.plot(curves["share"], curves["curated"], "C0", label="curation (highest weights first)")
        if "curated" in gain:
            axis.plot(gain["share"], gain["curated"], "C1o", clip_on=False, label="what training gets")
        if interval := gain["intervals"].get("curated"):
            axis.vlines(gain["share"], *interval, color="C1", label="its 95% interval")

        axis.set(xlabel="share kept", ylabel=f"error ({LABELS[name].unit})", xlim=(0, 1), ylim=(0, None))
        axis.set_title(f"{LABELS[name].title} (clips: {gain['clips']})", fontsize=10)
        axis.xaxis.set_major_formatter("{x:.0%}")
        legend |= {text: handle for handle, text in zip(*axis.get_legend_handles_labels())}

    figure.legend(legend.values(), legend.keys(), loc="outside lower center", ncols=2, frameon=False)
    files.write_whole(uri, partial(figure.savefig, format="png", metadata={"Title": _PLOT_TITLE}))

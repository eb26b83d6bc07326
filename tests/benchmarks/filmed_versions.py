"""Compares the results of two versions on the same real clips, clip by clip."""

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
from scipy import stats

from tests.benchmarks.filmed_report import COLUMNS, RESULTS, Scored
from worldreel.annotate.datasets import reading
from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.ground_truth import layouts

TITLES = (*COLUMNS, "right", "kept")
HIGHER_IS_BETTER = ("coverage", "J", "near", "right", "kept")
MIN_RECORDINGS = 5
"""With fewer, chance alone moves all of them in one direction in more than a tenth of the comparisons."""

Pairs = dict[str, tuple[float, float]]
"""A clip's figures before and after, by their titles."""


def name_recordings(names: Sequence[str], patterns: Sequence[str]) -> dict[str, str]:
    """Maps each sequence to the name of its recording: the pattern that matches it, or else its own name."""
    shared = {name: pattern for pattern in patterns for name in layouts.match_names(names, [pattern])}
    return {name: shared.get(name, name) for name in names}


def read_results(folder: Path) -> list[Scored]:
    path = folder / RESULTS
    with reading.expect(str(path), "the results of an earlier call of this benchmark"):
        return [Scored(**clip) for clip in json.loads(path.read_bytes())["clips"]]


def tabulate(before: Sequence[Scored], after: Sequence[Scored], recordings: Mapping[str, str]) -> str:
    """Formats how the benchmark's metrics changed between two versions, per clip and on average.

    Clips are paired by sequence and first frame, and unpaired ones are listed. Sequences that are not in `recordings`
    are left out.
    """
    old = {clip.name: _figures(clip) for clip in before if clip.sequence in recordings}
    new = {clip.name: _figures(clip) for clip in after if clip.sequence in recordings}

    rows = []
    by_recording = defaultdict[str, list[Pairs]](list)
    for clip in after:
        if (name := clip.name) in old:
            pairs = {title: (old[name][title], value) for title, value in new[name].items() if title in old[name]}
            by_recording[recordings[clip.sequence]].append(pairs)
            rows.append([name, *(_format_change(*pairs[title]) if title in pairs else "-" for title in TITLES)])

    means = [row for title in TITLES if (row := _summarize(title, list(by_recording.values())))]
    lines = [
        tables.text(["change of", *TITLES], rows),
        "",
        tables.text(["mean of", "recordings", "before", "after", "change", "95 % interval", ""], means),
        *_list_unpaired(old, new, "before"),
        *_list_unpaired(new, old, "after"),
    ]
    return "\n".join(lines)


def _figures(clip: Scored) -> dict[str, float]:
    """Returns a clip's metrics by column title. Errors are absolute, so that opposite signs cannot cancel."""
    figures = {title: abs(clip.errors[key]) for title, key in COLUMNS.items() if key in clip.errors}
    if clip.wrong is not None:
        figures["right"] = float(not clip.wrong)
    return figures | {"kept": float(clip.kept)}


def _summarize(title: str, recordings: Sequence[Sequence[Pairs]]) -> list[object]:
    """Returns the table row with a metric's mean change and its bootstrap interval, or [] if no clip has the metric.

    Each recording counts once, because the errors of its clips are correlated.
    """
    values = [[pairs[title] for pairs in clips if title in pairs] for clips in recordings]
    if not any(values):
        return []

    before, after = np.transpose([np.mean(pairs, axis=0) for pairs in values if pairs])
    change = _format_change(before.mean(), after.mean())
    row = [title, len(before), f"{before.mean():.3f}", f"{after.mean():.3f}", change]
    if len(before) < MIN_RECORDINGS:
        return [*row, "too few", ""]

    low, high = stats.bootstrap([after - before], np.mean, method="percentile", rng=0).confidence_interval
    verdict = "better" if (low > 0) == (title in HIGHER_IS_BETTER) else "worse"
    return [*row, f"{low:+.3f} to {high:+.3f}", "" if low <= 0 <= high else verdict]


def _format_change(before: float, after: float) -> str:
    return "0" if before == after else f"{after - before:+.3f}"


def _list_unpaired(ours: Mapping[str, dict], theirs: Mapping[str, dict], when: str) -> list[str]:
    """Returns a note for each clip that `theirs` lacks, or for which it lacks some of the metrics in `ours`."""
    lines = []
    for name, figures in ours.items():
        if name not in theirs:
            lines.append(f"Only {when}, so not compared: {name}")
        elif titles := [title for title in figures if title not in theirs[name]]:
            lines.append(f"Only {when}, so not compared: {', '.join(titles)} of {name}")
    return lines

"""Reads the published figures in published.yaml, and formats ours beside them."""

import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.labels.by_protocol import COLUMNS
from worldreel.shared.config import Config


class Benchmark(Config):
    """A table of published figures, and how to measure our row of it."""

    title: str
    description: str
    """The protocol in words, and how the sources depart from it."""
    recognized_by: str
    """A path that the download has, for the message that it was not found."""
    nesting: int
    """How many folders lie between the frames and the folder that also holds their ground truth."""
    protocol: str
    """The value of `evaluate labels --protocol`."""
    step: int = 1
    """The distance between the frames that are labeled and scored."""
    sequences: dict[str, int | None]
    """The names of the sequences, and their numbers of frames where we know them."""
    metrics: list[str]
    """The titles of the evaluator's columns for which there are published figures."""
    by_sequence: bool = False
    """Whether the table has a column for each sequence. Otherwise, it has one for the mean of each metric."""
    published: dict[str, dict[str, list[float | None]]]
    """The rows of the table, by source and method."""

    @property
    def labels(self) -> set[str]:
        """Which of `depth`, `cameras` and `masks` are scored."""
        return {COLUMNS[metric].partition(".")[0] for metric in self.metrics}


def read_benchmarks() -> dict[str, Benchmark]:
    entries = yaml.safe_load(Path(__file__).with_name("published.yaml").read_bytes())
    return {name: Benchmark(**entry) for name, entry in entries.items()}


def format_result(benchmark: Benchmark, result: Mapping[str, Any]) -> str:
    """Formats a benchmark's table, followed by how our row was measured and what it lacks."""
    ours = _format_sequences(benchmark, result) if benchmark.by_sequence else _format_means(benchmark, result)
    rows = [["worldreel", *ours.values(), ""]]
    for source, methods in benchmark.published.items():
        rows += [[method, *map(_format_figure, figures), source] for method, figures in methods.items()]

    lines = [
        tables.text(["method", *ours, "source"], rows),
        "",
        textwrap.fill(benchmark.description, 120),
        f"Recipe: {result['recipe']}",
        f"Depth from: {result['depth_network']}",
        f"Input: {result['frames']} frames, labeled by worldreel {result['labeling']['version']} in {result['folder']}",
        *(f"Time: {seconds / 60:.1f} min on {setup}" for setup, seconds in result["labeling"]["seconds"].items()),
        *(f"Partial: {reason}" for reason in result["partial"]),
        *(f"Left out ({reason}): {', '.join(names)}" for reason, names in result["left_out"].items()),
    ]
    return "\n".join(lines)


def _format_means(benchmark: Benchmark, result: Mapping[str, Any]) -> dict[str, str]:
    return {
        metric: _format_figure(result["total"].get(COLUMNS[metric]), is_partial=bool(result["partial"]))
        for metric in benchmark.metrics
    }


def _format_sequences(benchmark: Benchmark, result: Mapping[str, Any]) -> dict[str, str]:
    """Formats our figure for each sequence, under its short name. Other sequences cannot make a figure partial."""
    label, metric = COLUMNS[benchmark.metrics[0]].split(".")
    cells = {}
    for name in benchmark.sequences:
        figure = result["sequences"].get(name, {}).get(label, {}).get(metric)
        is_partial = any(reason.startswith(f"{name}:") for reason in result["partial"])
        cells[name.removesuffix("_seq-01").rpartition("_")[2]] = _format_figure(figure, is_partial=is_partial)
    return cells


def _format_figure(figure: float | None, *, is_partial: bool = False) -> str:
    if figure is None:
        return "-"
    return f"{figure:.3f} (partial)" if is_partial else f"{figure:.3f}"

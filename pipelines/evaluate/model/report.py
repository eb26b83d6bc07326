"""Prints the results of `worldreel evaluate model`: the paper's tables, their baselines and any missing metrics."""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ....shared.process import messages
from ....shared.process.terminal import number
from ...recipes import AnnotateRecipe
from .. import tables
from . import baselines, measures, vbench_weights
from .judge import MetricNetworkPaths

QUALITY = ("dynamic", "object dynamic", "m.s.", "i2v-s", "i2v-b", "s.c.", "b.c.", "FVD", "FID")
"""The columns of the paper's Tables 1 and 3, with two that it does not have: `object dynamic` and `b.c.`."""
GEOMETRY = ("log_rmse", "delta_1.25", "ate", "rte", "rre_deg", "length", "rotation_deg")
"""The columns of the paper's Table 2."""

Result = dict[str, Any]
"""The measures of a set of clips: `clips` holds those of each clip by its ID, and `total` their means."""
Results = Mapping[str, Result]


def format_table(rows: Mapping[str, Mapping[str, float]], columns: Sequence[str]) -> str:
    """Returns a Markdown table with a row for each model, as in the paper."""
    return tables.markdown(("method", *columns), ((name, *tables.cells(row, columns)) for name, row in rows.items()))


def count_measured(clips: Sequence[Mapping[str, float]], prefix: str = "") -> dict[str, int]:
    """Counts the clips whose motion, objects and geometry the annotators could measure."""
    columns = {"motion": "dynamic", "objects": "object dynamic", "geometry": "log_rmse"}
    return {name: sum(prefix + column in clip for clip in clips) for name, column in columns.items()}


def print_results(results: Results, references: Mapping[str, Results]) -> None:
    """Prints the metric tables of the evaluated models and their baselines, followed by warnings and caveats.

    Both arguments are keyed by the folder of a model's clips. `references` holds the results of its baselines.
    """
    is_unique = len({Path(folder).name for folder in results}) == len(results)
    models = {Path(folder).name if is_unique else folder: result for folder, result in results.items()}
    baseline_rows = _name_baselines(dict(zip(models, references.values())))
    _print_tables(models, baseline_rows)
    _print_counts(models | {name: row for name, row in baseline_rows.items() if name.startswith(baselines.TRUE)})

    for folder, result in results.items():
        repeated = references[folder][baselines.REPEATED]["total"]
        baselines.warn_if_worse_than_baseline(folder, baselines.describe_worse_metrics(result["total"], repeated))
        if not repeated.keys() & {"PSNR", "FVD"}:
            messages.note(
                f"These figures cannot tell whether {folder} beats a repeated first frame, "
                "because the metric `dynamic` also counts noise as motion. "
                "To find out, pass --real with the true clips, named like the generated ones."
            )

    _report_missing_measures(results)
    rates = sorted({round(clip["fps"], 2) for result in results.values() for clip in result["clips"].values()})
    steps = ", ".join(f"{measures.frame_step(fps)} at {fps:g} fps" for fps in rates)
    messages.note(
        "Compare the metric `dynamic` only between videos of the same frame rate. "
        f"It measures motion with a frame stride of {steps}."
    )


def _name_baselines(references: Mapping[str, Results]) -> Results:
    """Names the table rows of the baselines, such as the repeated first frame, given their results for each model.

    A baseline gets one row if its mean metrics are the same for all models, and otherwise one row per model.
    """
    rows = {}
    for baseline in (baselines.REPEATED, baselines.TRUE):
        by_model = {f"{baseline} of {model}": own[baseline] for model, own in references.items() if baseline in own}
        if not by_model:
            continue

        first = next(iter(by_model.values()))
        is_shared = all(result["total"] == first["total"] for result in by_model.values())
        rows |= {baseline: first} if is_shared else by_model
    return rows


def _print_tables(models: Results, baseline_rows: Results) -> None:
    """Prints the quality, geometry and failure tables, with a row per model, or per clip if there is only one model."""
    rows = {name: result["total"] for name, result in models.items()}
    if len(models) == 1:
        (result,) = models.values()
        rows = {name: clip["measures"] for name, clip in result["clips"].items()} | {"mean": result["total"]}
    rows |= {name: result["total"] for name, result in baseline_rows.items()}

    sections = {
        "Motion and image quality:": (*QUALITY, "PSNR"),
        "Geometry, against estimates from the frames (delta_1.25 in percent, lengths in median depths):": GEOMETRY,
        "Share of the clips whose own labels show a known failure:": measures.SIGNATURES,
    }
    for title, columns in sections.items():
        messages.result(title, *format_table(rows, columns).splitlines(), "")


def _print_counts(results: Results) -> None:
    """Prints, for each model, on how many of its clips each group of metrics could be computed."""
    rows = []
    for name, result in results.items():
        clips = [clip["measures"] for clip in result["clips"].values()]
        counts = count_measured(clips) | {"PSNR": sum("PSNR" in clip for clip in clips)}
        cells = {kind: f"{kind} {count} of {len(clips)}" for kind, count in counts.items()}
        if name.startswith(baselines.TRUE):  # a true clip has no PSNR against itself
            cells["PSNR"] = ""
        rows.append((name, *cells.values()))
    messages.result("Clips that could be measured:", *messages.table(rows))


def _report_missing_measures(results: Results) -> None:
    """Prints each reason why some metrics could not be computed, with the number of clips that it affects."""
    clips = (clip for result in results.values() for clip in result["clips"].values())
    causes = Counter((kind, why.partition(": ")[2] or why) for clip in clips for kind, why in clip["refused"].items())
    for (kind, why), count in causes.most_common():
        messages.warning(f"The {kind} of {number(count, 'clip')} could not be measured: {why}.")


def print_setup(options: MetricNetworkPaths, recipe: AnnotateRecipe) -> None:
    """Prints which annotators and networks computed the metrics, and how to enable the metrics that were skipped."""
    plan = recipe.plan
    kinds = {label: stage.kind for stage in reversed(plan.stages) for label in plan.outputs(stage)}
    used = []
    for option, weights in options.hashes().items():
        frames = f", on the first {options.fvd_frames} frames (--fvd-frames)" if option == "fvd" else ""
        used.append(f"{option}: {Path(getattr(options, option)).name}, weights {weights}{frames}")
    annotators = f"{kinds['cameras']} cameras, {kinds['raw_depth']} depth and {kinds['flow']} flow"
    messages.note(
        f"The reference labels for these metrics were estimated from the clips' frames, with {annotators}.", *used
    )

    absent = [network for option, network in vbench_weights.NETWORKS.items() if getattr(options, option) is None]
    if absent:
        columns = (f"{network.columns}: {network.name}" for network in absent)
        messages.note(f"These metrics need networks that `{vbench_weights.FETCH}` downloads:", *columns)
    if missing := [name for name in ("fvd", "fid") if getattr(options, name) is None]:
        flags = ", ".join(f"--{name}" for name in missing)
        messages.note(f"To measure {' and '.join(map(str.upper, missing))}, pass {flags} and --real.")

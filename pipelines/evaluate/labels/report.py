"""Scores a curated run against filmed ground truth, and writes the figures and the contact sheets."""

import itertools
import json
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from pyarrow import parquet

from curate.verdicts import explain
from pipelines.evaluate.ground_truth.filmed import Filmed, GroundTruth
from pipelines.evaluate.labels import errors, sheet
from pipelines.evaluate.labels.protocol_evaluation import text_table
from shared import files, shards
from shared.clip import AnnotatedClip
from shared.errors import InputError

COLUMNS = {
    "ATE cm": "ate_cm",
    "ATE %": "ate_percent",
    "rotation °": "rotation_error_deg",
    "focal %": "focal_error_percent",
    "AbsRel": "abs_rel",
    "coverage": "coverage",
    "J": "jaccard",
    "false dynamic": "false_dynamic",
}
AGGREGATES: dict[str, tuple[str, Callable[[list[float]], Any], str]] = {
    "median_ate_percent": ("median ATE, % of the path", np.median, "ate_percent"),
    "mean_abs_rel": ("mean AbsRel", np.mean, "abs_rel"),
    "median_coverage": ("median depth coverage", np.median, "coverage"),
    "least_coverage": ("least depth coverage", min, "coverage"),
    "mean_jaccard": ("mean J", np.mean, "jaccard"),
    "worst_false_dynamic": ("worst share marked dynamic in a static scene", max, "false_dynamic"),
}
"""By the name in the JSON file: the printed name, and which function of which error it is."""


@dataclass(frozen=True, kw_only=True)
class Scored:
    """The result of one clip."""

    sequence: str
    first_frame: int
    clip_id: str
    kept: bool
    reasons: Sequence[str]
    """What `worldreel curate` objects to."""
    camera_flags: str
    errors: Mapping[str, float]
    wrong: Sequence[str] | None
    """The labels that are wrong; None without ground truth."""

    @property
    def name(self) -> str:
        return f"{self.sequence}@{self.first_frame}"

    @property
    def verdict(self) -> str:
        judged = "" if self.wrong is None else f", WRONG {'+'.join(self.wrong)}" if self.wrong else ", right"
        return ("kept" if self.kept else "dropped") + judged


def write(run: Path, sequences: Mapping[str, Filmed], out: Path, static: Collection[str] = ()) -> str:
    """Writes `results.json` and `sheet-NN.png` to `out`, and returns the table. `static` names further static sequences."""
    selection = {row["clip_id"]: row for row in parquet.read_table(run / "selection.parquet").to_pylist()}
    rows, omitted = index_rows(run, sequences)
    out.mkdir(parents=True, exist_ok=True)
    for stale in out.glob("sheet-[0-9][0-9].png"):
        stale.unlink()
    results, page = list[Scored](), []
    for name, clip, truth in clips_with_truth(run, rows, sequences, static):
        results.append(result := _score(name, clip, truth, selection[clip.id]))
        figures = [f"{title} {result.errors[key]:.3g}" for title, key in COLUMNS.items() if key in result.errors]
        title = (
            "   ".join((result.name, result.verdict, *figures, result.camera_flags)) + "\n" + "; ".join(result.reasons)
        )
        color = "white" if result.wrong is None else "salmon" if result.wrong else "lightgreen"
        page.append(sheet.row(clip, truth, title, color))
        if len(page) == sheet.CLIPS_PER_PAGE or len(results) == len(rows):
            sheet.page(page).save(out / f"sheet-{math.ceil(len(results) / sheet.CLIPS_PER_PAGE):02}.png")
            page = []
    summary = summarize(results)
    clips = [asdict(r) | {"errors": {k: v if math.isfinite(v) else None for k, v in r.errors.items()}} for r in results]
    document = {"summary": summary, "clips": clips, "omitted": omitted}
    files.write_whole(out / "results.json", json.dumps(document, indent=1, allow_nan=False).encode() + b"\n")
    return "\n".join((_table(results), "", *_summary_lines(summary), *omitted))


def index_rows(run: Path, sequences: Mapping[str, Filmed]) -> tuple[list[tuple[str, dict[str, Any]]], list[str]]:
    """The annotated clips of these sequences in order, each with its sequence's name, and a sentence for each omission.

    A clip belongs to the sequence whose video is its source, or else to the one that its source is named after.
    """
    by_video = {sequence.video.resolve(): name for name, sequence in sequences.items() if sequence.video}
    rows, omitted, seen, others = [], [], set(), 0
    for row in itertools.chain.from_iterable(table.to_pylist() for table in shards.iter_index(run)):
        source = Path(row["source"])
        seen.add(name := by_video.get(source.resolve(), source.stem))
        if name not in sequences:
            others += 1
        elif row["status"] == "annotated":
            rows.append((name, row))
        else:
            omitted.append(f"Not annotated: {name}, {row['status']}: {row['reason']}")
    if seen.isdisjoint(sequences):
        raise InputError(f"{run}: has no clip of these sequences, expected videos named like {next(iter(sequences))}")
    omitted += [f"Not in the run: {name}" for name in sequences if name not in seen]
    if others:
        omitted.append(f"Clips of other videos, which are not scored: {others}")
    return sorted(rows, key=lambda entry: (entry[0], entry[1]["first_frame"])), omitted


def clips_with_truth(
    run: Path, rows: Sequence[tuple[str, dict[str, Any]]], sequences: Mapping[str, Filmed], static: Collection[str] = ()
) -> Iterator[tuple[str, AnnotatedClip, GroundTruth | None]]:
    """The clips of `index_rows` with their sequence's name and ground truth. One sequence at a time is in memory."""
    for name, group in itertools.groupby(rows, key=lambda entry: entry[0]):
        truth = read() if (read := sequences[name].ground_truth) else None
        for _, row in group:
            clip = shards.read_clip(shards.folder_of(run), row)
            if name in static:
                truth = replace(truth or GroundTruth(height=clip.shape[1], width=clip.shape[2]), static=True)
            yield name, clip, truth


def summarize(results: Sequence[Scored]) -> dict[str, int | float | None]:
    """Counts, and the `AGGREGATES` over the clips that have each error; None where no clip has."""
    summary: dict[str, int | float | None] = {
        "clips": len(results),
        "with_ground_truth": sum(result.wrong is not None for result in results),
        "right": sum(result.wrong == [] for result in results),
        "kept": sum(result.kept for result in results),
        "kept_and_wrong": sum(result.kept and bool(result.wrong) for result in results),
    }
    for name, (_, aggregate, key) in AGGREGATES.items():
        values = [value for result in results if math.isfinite(value := result.errors.get(key, math.nan))]
        summary[name] = float(aggregate(values)) if values else None
    return summary


def _score(name: str, clip: AnnotatedClip, truth: GroundTruth | None, selected: Mapping[str, Any]) -> Scored:
    measured = errors.measure(clip, truth)
    return Scored(
        sequence=name,
        first_frame=int(clip.frames[0]),
        clip_id=clip.id,
        kept=selected["keep"],
        reasons=list(explain.plain_reasons(selected["reasons"])),
        camera_flags=(clip.cameras and clip.cameras.degenerate) or "",
        errors=measured,
        wrong=errors.wrong_labels(measured) if errors.has_ground_truth(measured) else None,
    )


def _table(results: Sequence[Scored]) -> str:
    cells = [[result.name, *(_cell(result.errors.get(key)) for key in COLUMNS.values())] for result in results]
    notes = [result.verdict + f" [{result.camera_flags}]" * bool(result.camera_flags) for result in results]
    lines = text_table([["clip", *COLUMNS], *cells]).splitlines()
    return "\n".join(f"{line}  {note}" for line, note in zip(lines, ["verdict [camera flags]", *notes]))


def _summary_lines(summary: Mapping[str, int | float | None]) -> Iterator[str]:
    for name, value in summary.items():
        title = AGGREGATES[name][0] if name in AGGREGATES else name.replace("_", " ")
        yield f"{title:<45}{_cell(value) if name in AGGREGATES else value}"
    if summary["worst_false_dynamic"] is None:
        yield "No sequence is known to be static; name those in which nothing moves with STATIC= or --static."


def _cell(value: float | None) -> str:
    return "-" if value is None else f"{value:.3f}" if abs(value) < 10 else f"{value:.1f}"

"""Scores a curated run against real ground truth, and writes the figures and the contact sheets."""

import json
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np

from tests.benchmarks import filmed_sheet
from tests.benchmarks.track_errors import compare_tracks
from worldreel.curate.verdicts import explain
from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.ground_truth import filmed
from worldreel.pipelines.evaluate.ground_truth.filmed import RealSequence
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth
from worldreel.pipelines.evaluate.labels.compare import compare
from worldreel.pipelines.evaluate.labels.criteria import REAL
from worldreel.shared import files
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.shards.selection import read_selection

RESULTS = "results.json"
ERRORS = {
    "coverage": "coverage",
    "ate_cm": "cameras.ate_cm",
    "ate_percent": "cameras.ate_percent",
    "ate_of_spread": "cameras.ate_of_spread",
    "rotation_deg": "cameras.largest_rotation_deg",
    "rotation_error_deg": "cameras.drift_deg",
    "abs_rel": "depth.median.abs_rel",
    "focal_error_percent": "cameras.focal_bias_percent",
    "mean_focal_error_percent": "cameras.focal_error_percent",
    "false_zoom_percent": "cameras.false_zoom_percent",
    "jaccard": "dynamic.jaccard",
    "false_dynamic": "dynamic.false_share",
    "track_error": "track.error",
    "scene_flow_error": "track.scene_flow_error",
    "taught_still": "dynamic.taught_still",
    "points_scene_flow_error": "tracks.scene_flow_error",
    "key_scene_flow_error": "track.key_scene_flow_error",
    "points_key_scene_flow_error": "tracks.key_scene_flow_error",
    "tracks_near": "tracks.near",
    "tracks_astray": "tracks.astray",
    "tracks_moved": "tracks.moved",
}
"""The errors of `compare` and `compare_tracks` that the benchmark reports, by their names in the JSON file."""
COLUMNS = {
    "ATE cm": "ate_cm",
    "ATE %": "ate_percent",
    "rotation °": "rotation_error_deg",
    "focal %": "focal_error_percent",
    "zoom %": "false_zoom_percent",
    "AbsRel": "abs_rel",
    "coverage": "coverage",
    "J": "jaccard",
    "false dynamic": "false_dynamic",
    "track": "track_error",
    "scene flow": "scene_flow_error",
    "false static": "taught_still",
    "scene flow of points": "points_scene_flow_error",
    "key scene flow": "key_scene_flow_error",
    "key scene flow of points": "points_key_scene_flow_error",
    "near": "tracks_near",
    "astray": "tracks_astray",
    "moved": "tracks_moved",
}
AGGREGATES: dict[str, tuple[str, Callable[[list[float]], Any], str]] = {
    "median_ate_percent": ("median ATE, % of the path", np.median, "ate_percent"),
    "median_focal_error_percent": ("median error of the focal length, %", np.median, "mean_focal_error_percent"),
    "mean_abs_rel": ("mean AbsRel", np.mean, "abs_rel"),
    "median_coverage": ("median depth coverage", np.median, "coverage"),
    "least_coverage": ("least depth coverage", min, "coverage"),
    "mean_jaccard": ("mean J", np.mean, "jaccard"),
    "worst_false_dynamic": ("worst share marked dynamic in a static scene", max, "false_dynamic"),
    "mean_track_error": ("mean track error, of the true motion", np.mean, "track_error"),
    "mean_scene_flow_error": ("mean scene flow error, of the true motion", np.mean, "scene_flow_error"),
    "mean_taught_still": ("mean share of moving pixels labeled as static", np.mean, "taught_still"),
    "mean_points_scene_flow_error": ("mean scene flow error of several points", np.mean, "points_scene_flow_error"),
    "mean_tracks_near": ("point tracks: mean share near", np.mean, "tracks_near"),
    "mean_tracks_astray": ("point tracks: mean share astray", np.mean, "tracks_astray"),
    "mean_tracks_moved": ("point tracks: mean error of the displacement", np.mean, "tracks_moved"),
}
"""The summary's figures by their names in the JSON file: the printed name, the aggregate function, and its error."""


@dataclass(frozen=True, kw_only=True)
class Scored:
    """One clip's benchmark result: its label errors against ground truth, and whether curation kept it."""

    sequence: str
    first_frame: int
    clip_id: str
    kept: bool
    reasons: Sequence[str]
    """The objections of `worldreel curate`."""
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
        return ("kept" if self.kept else "not kept") + judged


def write(run: Path, sequences: Mapping[str, RealSequence], out: Path, static: Collection[str] = ()) -> str:
    """Scores the curated dataset `run` against ground truth, and returns the table of results.

    It also writes `results.json` and the contact sheets `sheet-NN.png` to `out`. `static` names further sequences in
    which nothing moves.
    """
    selection = {row["clip_id"]: row for row in read_selection(run).to_pylist()}
    rows, omitted = filmed.match_rows(run, sequences)
    out.mkdir(parents=True, exist_ok=True)
    for stale in out.glob("sheet-[0-9][0-9].png"):
        stale.unlink()

    results = list[Scored]()
    page = []
    for name, clip, truth in filmed.read_clips(run, rows, sequences, static):
        results.append(result := _score(name, clip, truth, selection[clip.id]))
        figures = [f"{title} {result.errors[key]:.3g}" for title, key in COLUMNS.items() if key in result.errors]
        title = (
            "   ".join((result.name, result.verdict, *figures, result.camera_flags)) + "\n" + "; ".join(result.reasons)
        )
        color = "white" if result.wrong is None else "salmon" if result.wrong else "lightgreen"
        page.append(filmed_sheet.draw_row(clip, truth, title, color))
        if len(page) == filmed_sheet.CLIPS_PER_PAGE or len(results) == len(rows):
            filmed_sheet.join_rows(page).save(
                out / f"sheet-{math.ceil(len(results) / filmed_sheet.CLIPS_PER_PAGE):02}.png"
            )
            page = []

    summary = summarize(results)
    document = {"summary": summary, "clips": list(map(asdict, results)), "omitted": omitted}
    files.write_whole(out / RESULTS, json.dumps(document, indent=1, allow_nan=False).encode() + b"\n")
    return "\n".join((_table(results), "", *_summary_lines(summary), *omitted))


def summarize(results: Sequence[Scored]) -> dict[str, int | float | None]:
    """Counts the right and the kept clips, and aggregates each error over the clips. An unmeasured error is None."""
    summary: dict[str, int | float | None] = {
        "clips": len(results),
        "with_ground_truth": sum(result.wrong is not None for result in results),
        "right": sum(result.wrong == [] for result in results),
        "kept": sum(result.kept for result in results),
        "kept_and_wrong": sum(result.kept and bool(result.wrong) for result in results),
        "false_zooms": sum("zoom" in (result.wrong or ()) for result in results),
    }
    for name, (_, aggregate, key) in AGGREGATES.items():
        values = [result.errors[key] for result in results if key in result.errors]
        summary[name] = float(aggregate(values)) if values else None
    return summary


def _score(name: str, clip: AnnotatedClip, truth: GroundTruth | None, selected: Mapping[str, Any]) -> Scored:
    """Measures a clip's label errors, and combines them with the curation verdict in its selection row `selected`."""
    measured = compare(clip, truth) | compare_tracks(clip, truth)
    return Scored(
        sequence=name,
        first_frame=int(clip.frames[0]),
        clip_id=clip.id,
        kept=selected["keep"],
        reasons=list(explain.plain_reasons(selected["reasons"])),
        camera_flags=(clip.cameras and clip.cameras.degenerate) or "",
        errors={name: measured[metric] for name, metric in ERRORS.items() if metric in measured},
        wrong=REAL.failures(measured) if REAL.has_ground_truth(measured) else None,
    )


def _table(results: Sequence[Scored]) -> str:
    cells = [[result.name, *(_cell(result.errors.get(key)) for key in COLUMNS.values())] for result in results]
    notes = [
        f"{result.verdict} [{result.camera_flags}]" if result.camera_flags else result.verdict for result in results
    ]
    lines = tables.text(["clip", *COLUMNS], cells).splitlines()
    return "\n".join(f"{line}  {note}" for line, note in zip(lines, ["verdict [camera flags]", *notes]))


def _summary_lines(summary: Mapping[str, int | float | None]) -> Iterator[str]:
    for name, value in summary.items():
        title = AGGREGATES[name][0] if name in AGGREGATES else name.replace("_", " ")
        yield f"{title:<45} {_cell(value) if name in AGGREGATES else value}"
    if summary["worst_false_dynamic"] is None:
        yield "No sequence is known to be static; name those in which nothing moves with STATIC= or --static."


def _cell(value: float | None) -> str:
    return "-" if value is None else f"{value:.3f}" if abs(value) < 10 else f"{value:.1f}"

"""`worldreel evaluate labels`: errors of an OUT's labels against ground truth, per clip and in total."""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ....shared import files, output, shards
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.geometry import metrics
from .. import tables
from ..ground_truth import sources
from ..ground_truth.truth import GroundTruth, video_name
from . import by_protocol
from .compare import compare

COLUMNS = {
    "ATE %": "cameras.ate_percent",
    "RRE °": "cameras.rpe_rotation_deg",
    "focal %": "cameras.focal_error_percent",
    "AbsRel": "static_depth.abs_rel",
    "cover": "static_depth.coverage",
    "AbsRel all": "depth.median.abs_rel",
    "δ1": "depth.median.delta_1",
    "points": "points.rel",
    "EPE": "flow.epe",
    "1px": "flow.px1",
    "Fl": "flow.fl",
    "EPE3D": "scene_flow.epe3d",
    "kept": "scene_flow.kept",
    "IoU": "dynamic.iou",
}
"""Columns of the printed table. The JSON file has all metrics."""
_JSON_BEGINNING = rb'\{\s*"(clips": \{|[\w-]+": \{\s*"rules")'
"""How the JSON files of this command begin, without and with a protocol."""


def print_labels(
    pred: str, truth: str, json_: str | None = None, *, protocol: str | None = None, overrides: Sequence[str] = ()
) -> None:
    """Prints the table of `evaluate_labels`, or of a published protocol; with `json_`, also writes every number there."""
    if json_ is not None:
        output.check_file(json_, _JSON_BEGINNING)
    if protocol is not None:
        table, result = by_protocol.evaluate(pred, truth, protocol, overrides)
    elif overrides:
        raise InputError(f"--set {overrides[0]}: options belong to a protocol, name it with --protocol")
    else:
        table, result = evaluate_labels(pred, truth)
    print(table)
    if json_ is not None:
        files.write_whole(json_, (json.dumps(result, indent=1, allow_nan=False) + "\n").encode())


def evaluate_labels(run: str, truth_uri: str) -> tuple[str, dict[str, Any]]:
    """Compares an OUT with ground truth from shards or .npz files. Raises InputError if no clip can be compared.

    Returns a table, and {clips: {clip id: errors}, total, unmatched, unused_truth, matched_by}. A clip is compared with the
    ground truth that has the name of its source and all its frames. If no name matches and the numbers of clips are equal, they are
    compared in order.
    """
    readers = sources.find_files_or_run(truth_uri)
    names = (video_name(source) for table in shards.iter_index(run) for source in table["source"].to_pylist())
    by_name = any(name in readers for name in names)
    clips = {}
    errors = []
    unmatched = []
    named = ((clip, sources.read_covering(readers, clip)) for clip in shards.read_clips(run))
    for clip, truth in named if by_name else _match_in_order(run, readers):
        if truth is None:
            unmatched.append(clip.id)
        else:
            errors.append(compare(clip, truth))
            degenerate = clip.cameras.degenerate if clip.cameras else None
            clips[clip.id] = {"source": clip.source, "degenerate": degenerate, **errors[-1]}
    if not clips:
        raise InputError(f"{run}: none of {len(unmatched)} clips has its source and frames in {truth_uri}")
    total = {"clips": float(len(clips)), **metrics.average(errors, _weigh)}
    unused = sorted(readers.keys() - {video_name(clip["source"]) for clip in clips.values()}) if by_name else []
    result = {"clips": clips, "total": total, "unmatched": unmatched, "unused_truth": unused}
    result["matched_by"] = "name" if by_name else "order"
    return _format_table(result), result


def _weigh(errors: Mapping[str, float], name: str) -> float:
    """The weight of a clip in the mean of an error: for errors of depth its number of pixels, otherwise 1."""
    by_pixels = "depth" in name.split(".")[0] and not name.endswith(("coverage", "pixels"))
    return errors["depth.pixels"] if by_pixels else 1.0


def _match_in_order(run: str, readers: sources.Readers) -> Iterator[tuple[AnnotatedClip, GroundTruth | None]]:
    in_order = [read for of_video in readers.values() for read in of_video]
    if sum(1 for _ in sources.annotated_rows(run)) != len(in_order):
        yield from ((clip, None) for clip in shards.read_clips(run, ()))
        return
    for clip, read in zip(shards.read_clips(run), in_order):
        truth = read()
        yield clip, truth if len(truth.frames) == len(clip.frames) and truth.covers(clip) else None


def _format_table(result: dict[str, Any]) -> str:
    rows = []
    for clip in result["clips"].values():
        flags = (clip["degenerate"], "near_still" if clip.get("cameras.near_still") else None)
        rows.append([video_name(clip["source"]), *_format_cells(clip), ",".join(filter(None, flags))])
    rows.append([f"total of {len(result['clips'])}", *_format_cells(result["total"]), ""])
    lines = [tables.text(["clip", *COLUMNS, "flags"], rows)]
    if result["matched_by"] == "order":
        lines.append("no file names match, so clips were compared in order")
    if result["unmatched"]:
        lines.append(f"without ground truth: {', '.join(result['unmatched'])}")
    if result["unused_truth"]:
        lines.append(f"ground truth without an annotated clip: {', '.join(result['unused_truth'])}")
    return "\n".join(lines)


def _format_cells(values: Mapping[str, Any]) -> list[str]:
    shown = (values.get(name) for name in COLUMNS.values())
    return ["-" if value is None else f"{value:.3g}" if abs(value) >= 1e-6 else "0" for value in shown]

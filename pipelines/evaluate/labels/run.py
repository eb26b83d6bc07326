"""`worldreel evaluate labels`: errors of a dataset's labels against ground truth, and what curation gains."""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ....shared import files, output, shards
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.geometry import metrics
from ....shared.process import messages
from ....shared.process.terminal import number
from ....shared.shards import current, selection
from .. import tables
from ..ground_truth import sources
from ..ground_truth.frame_check import shows_same_frames
from ..ground_truth.truth import GroundTruth
from . import by_protocol, imported
from .compare import compare
from .curation import report
from .curation.gain import CurationGain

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
    "key EPE3D": "key_scene_flow.epe3d",
    "key kept": "key_scene_flow.kept",
    "IoU": "dynamic.iou",
}
"""Columns of the printed table. The JSON file has all metrics."""
_JSON_BEGINNING = rb'\{\s*"(clips": \{|[\w-]+": \{\s*"rules")'
"""How the JSON files of this command begin, without and with a protocol."""


def print_labels(
    pred: str,
    truth: str,
    json_: str | None = None,
    *,
    protocol: str | None = None,
    overrides: Sequence[str] = (),
    plot: str | None = None,
) -> None:
    """Runs `evaluate labels`: prints the errors of labels against ground truth, and how much curation lowers them.

    Args:
        json_: A file to which all numbers are written.
        protocol: A published evaluation protocol, such as `monst3r`, whose table is printed instead.
        overrides: `path=value` changes to that protocol.
        plot: A PNG file for the sparsification curves.
    """
    if protocol is None and overrides:
        raise InputError(f"--set {overrides[0]}: --set changes the rules of a protocol, so choose one with --protocol")
    if protocol is not None and plot is not None:
        raise InputError(
            "--plot shows how curation changes the label errors, which --protocol does not measure. "
            "Pass only one of them."
        )
    if json_ is not None:
        output.check_file(json_, _JSON_BEGINNING)
    if plot is not None:
        report.check_plot_file(plot)
        selection.check_current(_find_dataset_folder(pred))

    with messages.warnings_last():
        if protocol is None:
            result = _print_errors_and_gain(pred, truth, plot)
        else:
            table, result = by_protocol.evaluate(pred, truth, protocol, overrides)
            messages.result(*table.splitlines())
    if json_ is not None:
        files.write_whole(json_, (json.dumps(result, indent=1, allow_nan=False) + "\n").encode())


def _find_dataset_folder(pred: str) -> str:
    """Returns the folder that holds the selection for `pred`, which may also be its subfolder `shards` or one tar."""
    if selection.has_selection(pred) or files.exists(files.join(pred, "shards")):
        return pred
    dataset_folder, _ = current.locate(shards.folder_of(pred))
    return dataset_folder


def _print_errors_and_gain(pred: str, truth: str, plot: str | None) -> dict[str, Any]:
    """Prints each clip's label errors and, for a curated dataset, the mean errors before and after curation.

    Returns all numbers, for the JSON file. `plot` is a PNG file for the sparsification curves.
    """
    dataset_folder = _find_dataset_folder(pred)
    gain = CurationGain(dataset_folder) if selection.is_current(dataset_folder) else None
    table, result = evaluate_labels(pred, truth, gain)
    messages.result(*table.splitlines())

    curate_command = messages.command("curate", dataset_folder)
    if gain is None:
        messages.next_step(f"run {curate_command} and repeat this command, to see what curation gains")
        return result
    if gain.num_uncurated:
        left_out = number(gain.num_uncurated, "clip")
        messages.warning(
            f"The comparison of errors before and after curation leaves out {left_out} that `curate` has not seen. "
            f"Run {curate_command} again."
        )
    if not (gains := gain.summarize()):
        problem = "no curated label has ground truth, so the effect of curation cannot be measured"
        if plot is not None:
            raise InputError(f"--plot {plot}: {problem}. Curate clips that have ground truth, or leave out --plot.")
        messages.warning(f"{dataset_folder}: {problem}.")
        return result

    messages.result("", *report.format_table(gains))
    if plot is None:
        messages.next_step("add `--plot gain.png` to plot each label's error against the share that is kept")
    else:
        report.write_plot(plot, gains)
        messages.result(f"Plot: {plot}")
    return result | {"curation": gains}


def evaluate_labels(
    dataset_folder: str, truth_uri: str, gain: CurationGain | None = None
) -> tuple[str, dict[str, Any]]:
    """Compares the labels of every clip in a dataset folder with ground truth.

    A clip is matched with the ground truth that is named like its video and covers its frames. If no name matches and
    both sides show the same clips, they are matched in order. Each match is also added to `gain`.

    Returns a text table, and {clips: {clip id: errors}, total, unmatched, unused_truth, matched_by}. Raises InputError
    if no clip has ground truth.
    """
    readers = sources.find_ground_truth(truth_uri)
    imported.check(dataset_folder, readers, refuse_truth=False)
    videos = {source for table in shards.iter_index(dataset_folder) for source in table["source"].to_pylist()}
    names = {source: sources.match_name(readers, source) for source in videos}
    by_name = any(name in readers for name in names.values())
    if by_name:
        matches = ((clip, sources.read_covering(readers, clip)) for clip in shards.read_clips(dataset_folder))
    else:
        matches = _match_in_order(dataset_folder, readers)

    clips = {}
    errors = []
    unmatched = []
    incomplete = set[str]()
    for clip, truth in matches:
        if truth is None:
            unmatched.append(clip.id)
            continue
        incomplete.update(f"{names[clip.source]}: {message}" for message in truth.describe_missing())
        errors.append(compare(clip, truth))
        degenerate = clip.cameras.degenerate if clip.cameras else None
        clips[clip.id] = {"source": clip.source, "degenerate": degenerate, **errors[-1]}
        if gain is not None:
            gain.add(clip, truth)
    if not clips:
        raise InputError(
            f"{dataset_folder}: none of {len(unmatched)} clips has ground truth in {truth_uri}. "
            "Ground truth must be named like the clip's video, and cover all frames of the clip."
        )

    total = {"clips": float(len(clips)), **metrics.average(errors, _weigh)}
    unused = sorted(readers.keys() - {names[clip["source"]] for clip in clips.values()}) if by_name else []
    result = {"clips": clips, "total": total, "unmatched": unmatched, "unused_truth": unused}
    result["matched_by"] = "name" if by_name else "order"
    _report_matching(result)
    for message in sorted(incomplete):
        messages.warning(message)
    return _format_table(result, names), result


def _weigh(errors: Mapping[str, float], name: str) -> float:
    """Returns a clip's weight in the mean of a metric: its number of pixels for depth errors, and otherwise 1."""
    by_pixels = "depth" in name.split(".")[0] and not name.endswith(("coverage", "pixels"))
    return errors["depth.pixels"] if by_pixels else 1.0


def _match_in_order(
    dataset_folder: str, readers: sources.Readers
) -> Iterator[tuple[AnnotatedClip, GroundTruth | None]]:
    """Pairs the n-th clip with the n-th ground truth, as a fallback when their names do not match.

    A clip is paired with None unless that ground truth has the same images. If there are more or fewer clips than
    ground truths, every clip is paired with None.
    """
    in_order = [read for video_readers in readers.values() for read in video_readers]
    if sum(1 for _ in sources.annotated_rows(dataset_folder)) != len(in_order):
        yield from ((clip, None) for clip in shards.read_clips(dataset_folder, ()))
        return

    for clip, read in zip(shards.read_clips(dataset_folder), in_order):
        truth = read()
        yield clip, truth if shows_same_frames(clip, truth) else None


def _format_table(result: dict[str, Any], names: Mapping[str, str]) -> str:
    """Formats a table of each clip's label errors and their means, and flags degenerate or nearly static cameras."""
    rows = []
    for clip in result["clips"].values():
        flags = (clip["degenerate"], "near_still" if clip.get("cameras.near_still") else None)
        rows.append([names[clip["source"]], *_format_cells(clip), ",".join(filter(None, flags))])
    rows.append([f"total of {len(result['clips'])}", *_format_cells(result["total"]), ""])
    return tables.text(["clip", *COLUMNS, "flags"], rows)


def _report_matching(result: dict[str, Any]) -> None:
    """Tells the user if clips were matched with ground truth by order, or if some on either side have no match."""
    if result["matched_by"] == "order":
        messages.note("No video is named like its ground truth, so clips with the same frames were paired in order.")
    if result["unmatched"]:
        messages.warning(f"These clips have no ground truth, and were not measured: {', '.join(result['unmatched'])}")
    if result["unused_truth"]:
        messages.warning(f"These videos have ground truth, but no labeled clip: {', '.join(result['unused_truth'])}")


def _format_cells(values: Mapping[str, Any]) -> list[str]:
    """Formats one clip's metrics, or their means, as table cells. A missing metric becomes a dash."""
    measured = values.keys() & COLUMNS.values()
    without_noise = {name: values[name] if abs(values[name]) >= 1e-6 else 0 for name in measured}
    return tables.cells(without_noise, COLUMNS.values(), ".3g")

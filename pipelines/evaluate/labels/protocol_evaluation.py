"""`worldreel evaluate labels --protocol NAME`: errors of whole videos, measured as in published tables."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from pipelines.evaluate.ground_truth import sequences, truth
from pipelines.evaluate.ground_truth.sequences import Labels
from pipelines.evaluate.labels import protocols
from pipelines.evaluate.labels.protocols import Protocol
from shared.config import Config, load
from shared.errors import InputError
from shared.geometry import metrics

COLUMNS = {
    "AbsRel": "depth.abs_rel",
    "δ<1.25": "depth.delta_1",
    "log-RMSE": "depth.log_rmse",
    "coverage": "depth.coverage",
    "ATE": "cameras.ate",
    "RPE t": "cameras.rpe_translation",
    "RPE r°": "cameras.rpe_rotation_deg",
    "AUC@3": "cameras.auc3",
    "AUC@30": "cameras.auc30",
    "J": "masks.J",
    "F": "masks.F",
    "J&F": "masks.J&F",
}


class FileOptions(Config):
    """What the protocol does not say about the files. Set with `files.NAME=VALUE`."""

    disparity: bool = False
    """The predicted depth is disparity."""
    predicted_png: float = 1000.0
    """For predicted depth in 16-bit PNG files: the stored value of one ground-truth unit."""
    true_png: float = 1000.0
    """For ground-truth depth in 16-bit PNG files: the stored value of one unit. It is 256 for KITTI, 5000 for TUM and Bonn."""


def evaluate(pred: str, true: str, name: str, overrides: Sequence[str] = ()) -> tuple[str, dict[str, Any]]:
    """Compare all videos that have both a prediction and ground truth.

    Returns a table with one row per protocol, and {protocol: {rules, sequences, total}}. `name` is one of
    `PROTOCOLS`, or `all`; `overrides` are `path=value` for options of the protocol or, after `files.`, of `FileOptions`.
    """
    if name != "all" and name not in protocols.PROTOCOLS:
        raise InputError(f"--protocol {name}: expected {', '.join(protocols.PROTOCOLS)}, or all")
    options = load(FileOptions, FileOptions(), [o.removeprefix("files.") for o in overrides if o.startswith("files.")])
    rules = [override for override in overrides if not override.startswith("files.")]
    names = protocols.PROTOCOLS if name == "all" else [name]
    chosen = {each: load(Protocol, protocols.PROTOCOLS[each], rules) for each in names}
    results = {each: _evaluate_protocol(pred, true, protocol, options) for each, protocol in chosen.items()}
    if not any(result["total"] for result in results.values()):
        raise InputError(f"{pred}: has no label that --protocol {name} measures and for which {true} has ground truth")
    return _table(results), results


def _evaluate_protocol(pred: str, true: str, protocol: Protocol, options: FileOptions) -> dict[str, Any]:
    videos = {
        labels.name: _measure(labels, true_labels, protocol, options)
        for labels, true_labels in _pairs(pred, true, protocol, options)
    }
    total: dict[str, float] = {}
    for kind in ("depth", "cameras", "masks"):
        having = [video[kind] for video in videos.values() if kind in video]
        if having and kind == "depth" and protocol.depth is not None:
            mean = protocols.depth_total(protocol.depth, having)
        else:
            mean = {name: float(np.mean([video[name] for video in having])) for name in (having[0] if having else ())}
        total |= {f"{kind}.{name}": value for name, value in mean.items()}
    return {"rules": protocol.model_dump(mode="json"), "sequences": videos, "total": total}


def _pairs(pred: str, true: str, protocol: Protocol, options: FileOptions) -> Iterator[tuple[Labels, Labels]]:
    """Predicted and ground-truth labels of each video, frame for frame. Raises InputError if no video has both."""
    predicted = sequences.find_videos(pred, options.predicted_png)
    truth_set = truth.TruthSet(true) if sequences.is_run_or_truth_files(true) else None
    true_videos = {} if truth_set else sequences.find_videos(true, options.true_png)
    of_protocol = set(protocol.sequences) & set(truth_set.names if truth_set else true_videos)
    is_any_matched = False
    for video, read_labels in predicted.items():
        labels = read_labels()
        clip = labels.clip
        name = video if clip is None else truth.stem(clip.source)
        if of_protocol and name not in of_protocol:
            continue
        true_labels = None
        if truth_set is None:
            true_labels = true_videos[name]() if name in true_videos else None
        elif whole := next((t for t in truth_set.named(name) if clip is None or t.covers(clip)), None):
            true_labels = sequences.from_truth(whole if clip is None else whole.for_clip(clip))
        if true_labels is not None:
            is_any_matched = True
            yield _select_frames(labels, true_labels, protocol)
    if not is_any_matched:
        raise InputError(f"{pred}: none of its videos ({', '.join([*predicted][:3])}, ...) has ground truth in {true}")


def _select_frames(labels: Labels, true: Labels, protocol: Protocol) -> tuple[Labels, Labels]:
    """The frames that the protocol measures. A prediction has either all frames of the video or just these."""
    frames = np.arange(true.num_frames)
    if labels.clip is None:
        frames = np.array(protocol.frames.get(true.name, frames))[: protocol.max_frames]
        if frames.max() >= true.num_frames:
            raise InputError(
                f"{true.name}: the ground truth has {true.num_frames} frames, but the protocol needs frame {frames.max()}"
            )
    if labels.num_frames == true.num_frames:
        labels = labels.select(frames)
    if labels.num_frames != len(frames):
        expected = f"all {true.num_frames} or the protocol's {len(frames)}"
        raise InputError(f"{labels.name}: the prediction has {labels.num_frames} frames, expected {expected}")
    return labels, true.select(frames)


def _measure(labels: Labels, true: Labels, protocol: Protocol, options: FileOptions) -> dict[str, dict[str, float]]:
    values = {}
    if protocol.depth is not None and labels.depth is not None and true.depth is not None:
        score = protocols.DepthScore(protocol.depth)
        for t in range(true.num_frames):
            (z, valid), (true_z, true_valid) = labels.depth(t), true.depth(t)
            true_z = true_z if true_valid is None else np.where(true_valid, true_z, np.float32(0))
            score.add(z, true_z, valid, disparity=options.disparity)
        values["depth"] = score.numbers()
    if protocol.cameras is not None and labels.world_from_cam is not None and true.world_from_cam is not None:
        values["cameras"] = _cameras(
            torch.tensor(labels.world_from_cam), torch.tensor(true.world_from_cam), protocol.cameras
        )
    if protocol.masks is not None and labels.mask is not None and true.mask is not None:
        masks = [[one.mask(t) for t in range(true.num_frames)] for one in (labels, true) if one.mask is not None]
        values["masks"] = protocols.region_and_boundary(protocol.masks, *masks)
    return values


def _cameras(predicted: torch.Tensor, reference: torch.Tensor, rule: protocols.CameraRule) -> dict[str, float]:
    values = metrics.cameras(predicted, reference, scene_depth=0.0)
    pairs = {
        f"auc{threshold}": metrics.pairwise_auc(predicted, reference, threshold, fold=rule.fold_direction)
        for threshold in rule.auc_deg
    }
    return {name: values[name] for name in ("ate", "rpe_translation", "rpe_rotation_deg")} | pairs


def _table(results: Mapping[str, dict[str, Any]]) -> str:
    totals = {name: result["total"] for name, result in results.items()}
    columns = {title: metric for title, metric in COLUMNS.items() if any(metric in total for total in totals.values())}
    rows = [["protocol", "videos", *columns]]
    for name, total in totals.items():
        cells = [f"{total[metric]:.4g}" if metric in total else "-" for metric in columns.values()]
        rows.append([name, str(len(results[name]["sequences"])), *cells])
    return text_table(rows)


def text_table(rows: Sequence[Sequence[str]]) -> str:
    """Rows of cells as lines, with columns aligned on the right."""
    widths = [max(map(len, column)) for column in zip(*rows)]
    return "\n".join("  ".join(cell.rjust(width) for cell, width in zip(row, widths)).rstrip() for row in rows)

"""`worldreel evaluate labels`: errors of a run's labels against ground truth, per clip and in total."""

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from pipelines.evaluate.ground_truth import truth as truths
from pipelines.evaluate.ground_truth.truth import Truth
from pipelines.evaluate.labels import protocol_evaluation
from shared import camera, files, shards
from shared.clip import AnnotatedClip
from shared.errors import InputError
from shared.geometry import align, metrics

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

AFFINE_PIXELS = 1 << 18
"""Scale and shift are fitted on at most this many evenly spaced pixels."""


def print_labels(
    pred: str, truth: str, json_: str | None = None, *, protocol: str | None = None, overrides: Sequence[str] = ()
) -> None:
    """Print the table of `evaluate_labels`, or of a published protocol; with `json_`, also write every number there."""
    if protocol is not None:
        table, result = protocol_evaluation.evaluate(pred, truth, protocol, overrides)
    elif overrides:
        raise InputError(f"--set {overrides[0]}: options belong to a protocol, name it with --protocol")
    else:
        table, result = evaluate_labels(pred, truth)
    print(table)
    if json_ is not None:
        files.write_whole(json_, (json.dumps(result, indent=1, allow_nan=False) + "\n").encode())


def evaluate_labels(pred_uri: str, truth_uri: str) -> tuple[str, dict[str, Any]]:
    """Compare annotated shards with ground truth from shards or .npz files.

    Returns a table, and {clips: {clip id: metrics}, total, unmatched, matched_by}.

    A clip is compared with the ground truth of the source that has the same file name and all its frames (`matched_by`
    name). If no name matches and both sides have the same number of clips, they are compared in order. Raises InputError if
    no clip can be compared.
    """
    clips: dict[str, dict[str, Any]] = {}
    unmatched: list[str] = []
    truth_set = truths.TruthSet(truth_uri)
    sources = (source for table in shards.iter_index(pred_uri) for source in table["source"].to_pylist())
    by_name = any(truths.stem(source) in truth_set.names for source in sources)
    for clip, truth in (_match_by_name if by_name else _match_in_order)(pred_uri, truth_set):
        if truth is None:
            unmatched.append(clip.id)
        else:
            degenerate = clip.cameras.degenerate if clip.cameras else None
            clips[clip.id] = {"source": clip.source, "degenerate": degenerate, **evaluate_clip(clip, truth)}
    if not clips:
        raise InputError(f"{pred_uri}: none of {len(unmatched)} clips has its source and frames in {truth_uri}")
    result = {
        "clips": clips,
        "total": average(list(clips.values())),
        "unmatched": unmatched,
        "matched_by": "name" if by_name else "order",
    }
    return _table(result), result


def evaluate_clip(clip: AnnotatedClip, truth: Truth) -> dict[str, float]:
    """Compute every metric that the labels and the ground truth allow, with names such as `depth.median.abs_rel`."""
    truth = truth.for_clip(clip)
    values: dict[str, float] = {}
    for measure in (_depth, _cameras, _points, _flow, _dynamic, _scene_flow):
        values |= measure(clip, truth)
    return values


def average(clips: list[dict[str, Any]]) -> dict[str, float]:
    """The mean of each metric over the clips that have it. Errors of depth are weighted by the number of pixels."""
    names = dict.fromkeys(name for clip in clips for name, value in clip.items() if isinstance(value, float))
    means = {"clips": float(len(clips))}
    for name in names:
        having = [clip for clip in clips if name in clip]
        by_pixels = "depth" in name.split(".")[0] and not name.endswith(("coverage", "pixels"))
        weights = [clip["depth.pixels"] if by_pixels else 1.0 for clip in having]
        means[name] = float(np.average([clip[name] for clip in having], weights=weights))
    return means


def _match_by_name(pred_uri: str, truth_set: truths.TruthSet) -> Iterator[tuple[AnnotatedClip, Truth | None]]:
    for clip in shards.read_clips(pred_uri):
        yield clip, next((t for t in truth_set.named(truths.stem(clip.source)) if t.covers(clip)), None)


def _match_in_order(pred_uri: str, truth_set: truths.TruthSet) -> Iterator[tuple[AnnotatedClip, Truth | None]]:
    statuses = (status for table in shards.iter_index(pred_uri) for status in table["status"].to_pylist())
    if sum(status == "annotated" for status in statuses) != len(truth_set):
        yield from ((clip, None) for clip in shards.read_clips(pred_uri, ()))
        return
    for clip, truth in zip(shards.read_clips(pred_uri), truth_set.in_order()):
        yield clip, truth if len(truth.frames) == len(clip.frames) and truth.covers(clip) else None


def _depth(clip: AnnotatedClip, truth: Truth) -> dict[str, float]:
    pair = _depth_pair(clip, truth)
    if pair is None or truth.valid is None:
        return {}
    z, true_z, both = pair
    values = {"depth.coverage": _fraction(both, truth.valid), "depth.pixels": float(both.sum())}
    if both.any():
        p, g = _tensor(z[both]), _tensor(true_z[both])
        values |= _prefixed("depth.median", metrics.depth(align.median_scale(p, g) * p, g))
        values |= _prefixed("depth.lad", metrics.depth(align.lad_scale(p, g) * p, g))
        step = max(1, len(p) // AFFINE_PIXELS)
        scale, shift = align.lad_scale_shift(p[::step], g[::step])
        values |= _prefixed("depth.affine", metrics.depth(scale * p + shift, g))
    if truth.dynamic is not None:
        static = both & ~truth.dynamic
        values["static_depth.coverage"] = _fraction(static, truth.valid & ~truth.dynamic)
        if static.any():
            p, g = _tensor(z[static]), _tensor(true_z[static])
            values |= _prefixed("static_depth", metrics.depth(align.median_scale(p, g) * p, g))
    return values


def _cameras(clip: AnnotatedClip, truth: Truth) -> dict[str, float]:
    if clip.cameras is None or truth.world_from_cam is None or len(truth.frames) < 2:
        return {}
    predicted, reference = _tensor(clip.cameras.world_from_cam), _tensor(truth.world_from_cam)
    depths = _depth_pair(clip, truth)
    if depths is not None and (both := depths[2]).any():  # depth gives the scale, even for a static camera
        predicted[:, :3, 3] *= align.median_scale(_tensor(depths[0][both]), _tensor(depths[1][both]))
    scene_depth = metrics.path_length(reference)
    if truth.z is not None and truth.valid is not None and truth.valid.any():
        scene_depth = float(np.median(truth.z[truth.valid]))
    values = metrics.cameras(predicted, reference, scene_depth=scene_depth)
    if not values["near_still"]:  # a static camera has no direction of travel
        values["auc30"] = metrics.pairwise_auc(predicted, reference)
    if truth.intrinsics is not None:
        ratio = clip.cameras.intrinsics[:, :2].mean(1) / truth.intrinsics[:, :2].mean(1)
        values["focal_error_percent"] = 100 * float(np.abs(ratio - 1).mean())
    return _prefixed("cameras", values)


def _points(clip: AnnotatedClip, truth: Truth) -> dict[str, float]:
    pair = _point_pair(clip, truth)
    if pair is None:
        return {}
    p, g = pair
    return _prefixed("points", metrics.points(p * align.least_squares_scale(p, g), g))


def _flow(clip: AnnotatedClip, truth: Truth) -> dict[str, float]:
    if clip.flow is None or truth.flow is None or not len(truth.pairs):
        return {}
    predicted, reference = _tensor(clip.flow.forward[_pair_numbers(clip, truth)]), _tensor(truth.flow)
    values = _prefixed("flow", metrics.flow(predicted.reshape(-1, 2), reference.reshape(-1, 2)))
    if truth.visible is not None:
        visible = _tensor(truth.visible)
        values |= _prefixed("flow.visible", metrics.flow(predicted[visible], reference[visible]))
    return values


def _dynamic(clip: AnnotatedClip, truth: Truth) -> dict[str, float]:
    if clip.motion is None or truth.dynamic is None:
        return {}
    return _prefixed("dynamic", metrics.mask(_tensor(clip.motion.dynamic), _tensor(truth.dynamic)))


def _scene_flow(clip: AnnotatedClip, truth: Truth) -> dict[str, float]:
    if clip.motion is None or truth.scene_flow is None or truth.dynamic is None or not len(truth.pairs):
        return {}
    numbers = _pair_numbers(clip, truth)
    points = _point_pair(clip, truth)
    scale = align.least_squares_scale(*points) if points is not None else 1.0
    predicted, reference = scale * _tensor(clip.motion.scene_flow[numbers]), _tensor(truth.scene_flow)
    known = np.ones(reference.shape[:3], bool) if truth.scene_flow_valid is None else truth.scene_flow_valid
    moving = truth.dynamic[np.searchsorted(truth.frames, truth.pairs[:, 0])]
    valid = clip.motion.scene_flow_valid[numbers] & known
    values = {"kept": _fraction(valid & moving, known & moving)}
    if (valid & moving).any():
        values |= metrics.scene_flow(predicted[_tensor(valid & moving)], reference[_tensor(valid & moving)])
    static = _tensor(valid & ~moving)
    if static.any():
        length = predicted[static].norm(dim=-1)
        values |= {"static_epe3d": float(length.mean()), "static_zero": float((length == 0).double().mean())}
    return _prefixed("scene_flow", values)


def _depth_pair(clip: AnnotatedClip, truth: Truth) -> tuple[np.ndarray, np.ndarray, np.ndarray] | None:
    """Predicted depth, true depth, and where both are valid."""
    if clip.depth is not None:
        z, valid = clip.depth.z, clip.depth.valid
    elif clip.points is not None:
        z = clip.points.p_cam[..., 2]
        valid = clip.points.valid & (z > 0)
    else:
        return None
    return None if truth.z is None or truth.valid is None else (z, truth.z, valid & truth.valid)


def _point_pair(clip: AnnotatedClip, truth: Truth) -> tuple[Tensor, Tensor] | None:
    """Predicted and true points of the pixels that are valid in both, each in the world of its first camera."""
    depths = _depth_pair(clip, truth)
    if depths is None or clip.cameras is None or truth.world_from_cam is None or truth.intrinsics is None:
        return None
    _, true_z, both = depths
    if not both.any():
        return None
    z, poses, intrinsics = (_tensor(x).double() for x in (true_z, truth.world_from_cam, truth.intrinsics))
    return _tensor(clip.pointmap()[both]), camera.pointmap(z, poses, intrinsics).float()[_tensor(both)]


def _pair_numbers(clip: AnnotatedClip, truth: Truth) -> np.ndarray:
    """The indices of the ground truth's pairs among the clip's pairs of adjacent frames."""
    return np.searchsorted(clip.frames[:-1], truth.pairs[:, 0])


def _tensor(array: np.ndarray) -> Tensor:
    return torch.tensor(array)  # a copy: arrays of clips may be read-only


def _fraction(part: np.ndarray, whole: np.ndarray) -> float:
    return float(part.sum() / max(whole.sum(), 1))


def _prefixed(prefix: str, values: Mapping[str, float]) -> dict[str, float]:
    """Finite values, with the prefix before their names."""
    return {f"{prefix}.{name}": value for name, value in values.items() if math.isfinite(value)}


def _table(result: dict[str, Any]) -> str:
    rows = [["clip", *COLUMNS, "flags"]]
    for clip in result["clips"].values():
        flags = [flag for flag in (clip["degenerate"], "near_still" * int(clip.get("cameras.near_still", 0))) if flag]
        rows.append([truths.stem(clip["source"]), *_cells(clip), ",".join(flags)])
    rows.append([f"total of {len(result['clips'])}", *_cells(result["total"]), ""])
    lines = [protocol_evaluation.text_table(rows)]
    if result["matched_by"] == "order":
        lines.append("no file names match, so clips were compared in order")
    if result["unmatched"]:
        lines.append(f"without ground truth: {', '.join(result['unmatched'])}")
    return "\n".join(lines)


def _cells(values: Mapping[str, Any]) -> list[str]:
    shown = (values.get(name) for name in COLUMNS.values())
    return ["-" if value is None else f"{value:.3g}" if abs(value) >= 1e-6 else "0" for value in shown]

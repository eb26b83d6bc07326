"""`worldreel evaluate labels --protocol NAME`: errors of whole videos, measured as in published tables."""

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from ....shared import shards
from ....shared.clip import AnnotatedClip
from ....shared.config import Config, load
from ....shared.errors import InputError
from ....shared.geometry import metrics
from .. import tables
from ..ground_truth import sources
from ..ground_truth.truth import GroundTruth, stack, video_name
from . import protocols
from .protocols import Protocol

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
    """Whether the prediction is disparity instead of depth."""
    predicted_png: float = 1000.0
    """For predicted depth in 16-bit PNG files: the stored value of one ground-truth unit."""
    true_png: float = 1000.0
    """For ground-truth depth in 16-bit PNG files: the stored value of one unit. It is 256 for KITTI, 5000 for TUM and Bonn."""


class _Prediction(NamedTuple):
    """The predicted labels of one video, in the type of the ground truth."""

    name: str
    labels: GroundTruth
    clip: AnnotatedClip | None = None
    """The annotated clip, if the prediction is one. Its frames are cut and resized, and its depth may be invalid."""


def evaluate(pred: str, true: str, name: str, overrides: Sequence[str] = ()) -> tuple[str, dict[str, Any]]:
    """Compares all videos that have both a prediction and ground truth.

    Returns a table with one row per protocol, and {protocol: {rules, sequences, total, left_out}}. `name` is one of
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
    return _format_table(results), results


def _evaluate_protocol(pred: str, true: str, protocol: Protocol, options: FileOptions) -> dict[str, Any]:
    videos = {}
    left_out = defaultdict[str, list[str]](list)
    for prediction, truth in _match_videos(pred, true, protocol, options, left_out):
        name = prediction.name if prediction.name not in videos else f"{prediction.name}@{prediction.labels.frames[0]}"
        videos[name] = _score_video(prediction, truth, protocol, options)
    if not videos:
        raise InputError(f"{pred}: none of its videos has ground truth of the same name in {true}")
    total: dict[str, float] = {}
    for kind in ("depth", "cameras", "masks"):
        scores = [video[kind] for video in videos.values() if kind in video]
        if scores and len(scores) < len(videos):
            left_out[f"{kind} missing on one side"] = [name for name, video in videos.items() if kind not in video]
        rule = protocol.depth if kind == "depth" else None
        means = metrics.average(scores, rule.weigh) if rule else metrics.average(scores)
        total |= metrics.prefixed(f"{kind}.", means)
    rules = json.loads(protocol.model_dump_json())  # JSON has no infinity, so such a bound becomes null
    return {"rules": rules, "sequences": videos, "total": total, "left_out": dict(left_out)}


def _read_predictions(uri: str, options: FileOptions) -> Iterator[_Prediction]:
    if sources.is_run(uri):
        for clip in shards.read_clips(uri):
            yield _Prediction(video_name(clip.source), GroundTruth.from_clip(clip), clip)
    else:
        for name, (read,) in sources.find_published(uri, options.predicted_png).items():
            yield _Prediction(name, read())


def _match_videos(
    pred: str, true: str, protocol: Protocol, options: FileOptions, left_out: defaultdict[str, list[str]]
) -> Iterator[tuple[_Prediction, GroundTruth]]:
    """Each prediction that the protocol scores, with its ground truth. Published ground truth is never resized.

    The names of all other videos are added to `left_out`, under the reason.
    """
    is_published = not sources.is_files_or_run(true)
    readers = sources.find_published(true, options.true_png) if is_published else sources.find_files_or_run(true)
    names = set(protocol.sequences) if readers.keys() & set(protocol.sequences) else set(readers)
    predicted = set()
    for prediction in _read_predictions(pred, options):
        predicted.add(name := prediction.name)
        if name not in readers or name not in names:
            left_out["not a sequence of the protocol" if name in readers else "no ground truth"].append(name)
        elif is_published or prediction.clip is None:
            if len(readers[name]) > 1:
                raise InputError(
                    f"{true}: has {len(readers[name])} clips of {name}, expected one clip that covers the whole video"
                )
            yield prediction, readers[name][0]()
        elif truth := sources.read_covering(readers, prediction.clip):
            yield prediction, truth.for_clip(prediction.clip)
        else:
            left_out["no ground truth"].append(f"{name}@{prediction.clip.frames[0]}")
    for name in sorted(names - predicted):
        left_out["no prediction"].append(name)


def _select_frames(prediction: _Prediction, truth: GroundTruth, protocol: Protocol) -> tuple[list[int], list[int]]:
    """The predicted and the true frames that the protocol scores. A prediction has all frames of the video, or just these."""
    name = prediction.name
    predicted = prediction.labels.frames
    count = len(truth.frames)
    chosen = range(count) if prediction.clip else protocol.frames.get(name, range(count))[: protocol.max_frames]
    if max(chosen) >= count:
        raise InputError(f"{name}: the ground truth has {count} frames, but the protocol needs frame {max(chosen)}")
    if len(predicted) == count:
        predicted = [predicted[t] for t in chosen]
    if len(predicted) != len(chosen):
        expected = f"all {count} or the protocol's {len(chosen)}"
        raise InputError(f"{name}: the prediction has {len(predicted)} frames, expected {expected}")
    return list(predicted), [truth.frames[t] for t in chosen]


def _score_video(
    prediction: _Prediction, truth: GroundTruth, protocol: Protocol, options: FileOptions
) -> dict[str, dict[str, float]]:
    frames, true_frames = _select_frames(prediction, truth, protocol)
    labels = prediction.labels
    scores = {}
    if protocol.depth is not None and labels.depth and truth.depth:
        score = protocols.DepthScore(protocol.depth)
        for frame, true_frame in zip(frames, true_frames):
            z = labels.depth[frame]
            score.add(z, truth.depth[true_frame], z > 0 if prediction.clip else None, disparity=options.disparity)
        scores["depth"] = score.numbers()
    if protocol.cameras is not None and labels.world_from_cam and truth.world_from_cam:
        poses = stack(labels.world_from_cam, frames), stack(truth.world_from_cam, true_frames)
        scores["cameras"] = protocols.score_cameras(protocol.cameras, *map(torch.from_numpy, poses))
    if protocol.masks is not None and labels.dynamic and truth.dynamic:
        masks = [labels.dynamic[frame] for frame in frames], [truth.dynamic[frame] for frame in true_frames]
        scores["masks"] = protocols.score_masks(protocol.masks, *masks)
    return scores


def _format_table(results: Mapping[str, dict[str, Any]]) -> str:
    measured = {metric for result in results.values() for metric in result["total"]}
    columns = {title: metric for title, metric in COLUMNS.items() if metric in measured}
    rows = (
        [name, len(result["sequences"]), *tables.cells(result["total"], columns.values(), ".4g")]
        for name, result in results.items()
    )
    left_out = [
        f"{name}: {len(videos)} left out ({', '.join(videos)}): {reason}"
        for name, result in results.items()
        for reason, videos in result["left_out"].items()
    ]
    return "\n".join([tables.text(["protocol", "videos", *columns], rows), *left_out])

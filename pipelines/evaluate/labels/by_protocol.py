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
    """Says how the values in predicted and ground-truth depth files are encoded. Set with `files.NAME=VALUE`."""

    disparity: bool = False
    """Whether the prediction is disparity instead of depth."""
    predicted_png: float = 1000.0
    """For predicted depth in 16-bit PNG files: the stored value of one ground-truth unit."""
    true_png: float = 1000.0
    """For ground-truth depth in 16-bit PNG files: the stored value of one unit (KITTI: 256; TUM and Bonn: 5000)."""


class _Prediction(NamedTuple):
    """The predicted labels of one video. They use the `GroundTruth` container, so that both sides are read alike."""

    name: str
    labels: GroundTruth
    clip: AnnotatedClip | None = None
    """The annotated clip, if the prediction is one. Its frames are cut and resized, and its depth may be invalid."""


def evaluate(pred: str, true: str, name: str, overrides: Sequence[str] = ()) -> tuple[str, dict[str, Any]]:
    """Scores predicted labels against ground truth with a published evaluation protocol, such as MonST3R's.

    Args:
        name: A key of `PROTOCOLS`, or `all`.
        overrides: `path=value` for options of the protocol or, after `files.`, of `FileOptions`.

    Returns:
        A text table with one row for each protocol, and {protocol: {rules, sequences, total, left_out}}.
    """
    if name != "all" and name not in protocols.PROTOCOLS:
        raise InputError(f"--protocol {name}: expected {', '.join(protocols.PROTOCOLS)}, or all")

    options = load(FileOptions, FileOptions(), [o.removeprefix("files.") for o in overrides if o.startswith("files.")])
    rules = [override for override in overrides if not override.startswith("files.")]
    names = protocols.PROTOCOLS if name == "all" else [name]
    chosen = {key: load(Protocol, protocols.PROTOCOLS[key], rules) for key in names}

    results = {key: _evaluate_protocol(pred, true, protocol, options) for key, protocol in chosen.items()}
    if not any(result["total"] for result in results.values()):
        raise InputError(f"{pred}: has no label that --protocol {name} measures and for which {true} has ground truth")
    return _format_table(results), results


def _evaluate_protocol(pred: str, true: str, protocol: Protocol, options: FileOptions) -> dict[str, Any]:
    """Scores every video that has a prediction and ground truth under one protocol, and averages the metrics.

    Returns the protocol's `rules`, the metrics of the `sequences`, their `total`, and the videos `left_out` by reason.
    """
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
    """Yields the predicted labels of each clip of a dataset folder, or of each video in a third-party format."""
    if sources.is_dataset_folder(uri):
        for clip in shards.read_clips(uri):
            yield _Prediction(video_name(clip.source), GroundTruth.from_clip(clip), clip)
    else:
        for name, (read,) in sources.find_published(uri, options.predicted_png).items():
            yield _Prediction(name, read())


def _match_videos(
    pred: str, true: str, protocol: Protocol, options: FileOptions, left_out: defaultdict[str, list[str]]
) -> Iterator[tuple[_Prediction, GroundTruth]]:
    """Pairs each predicted video that the protocol covers with the ground truth of the same name.

    The names of all other videos are added to `left_out`, under the reason. Ground truth in third-party formats is
    not cropped or resized to match a predicted clip.
    """
    is_published = not sources.is_npz_or_dataset_folder(true)
    readers = sources.find_published(true, options.true_png) if is_published else sources.find_ground_truth(true)
    scored_names = set(protocol.sequences) if readers.keys() & set(protocol.sequences) else set(readers)

    predicted_names = set()
    for prediction in _read_predictions(pred, options):
        name = prediction.name
        predicted_names.add(name)
        if name not in readers or name not in scored_names:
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

    for name in sorted(scored_names - predicted_names):
        left_out["no prediction"].append(name)


def _select_frames(prediction: _Prediction, truth: GroundTruth, protocol: Protocol) -> tuple[list[int], list[int]]:
    """Returns two matching lists of the frame numbers to score: those of the prediction, and of the ground truth.

    An annotated clip is scored on all its frames, and any other prediction on those that the protocol chooses. Raises
    InputError if the lengths of the prediction, the ground truth and the protocol do not fit together.
    """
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
    """Computes one video's depth, camera and mask metrics, as far as the protocol and the available labels allow."""
    frames, true_frames = _select_frames(prediction, truth, protocol)
    labels = prediction.labels
    scores = {}
    if protocol.depth is not None and labels.depth and truth.depth:
        score = protocols.DepthScore(protocol.depth)
        for frame, true_frame in zip(frames, true_frames):
            z = labels.depth[frame]
            score.add(z, truth.depth[true_frame], z > 0 if prediction.clip else None, disparity=options.disparity)
        scores["depth"] = score.compute_metrics()

    if protocol.cameras is not None and labels.world_from_cam and truth.world_from_cam:
        poses = stack(labels.world_from_cam, frames), stack(truth.world_from_cam, true_frames)
        scores["cameras"] = protocols.score_cameras(protocol.cameras, *map(torch.from_numpy, poses))

    if protocol.masks is not None and labels.dynamic and truth.dynamic:
        masks = [labels.dynamic[frame] for frame in frames], [truth.dynamic[frame] for frame in true_frames]
        scores["masks"] = protocols.score_masks(protocol.masks, *masks)
    return scores


def _format_table(results: Mapping[str, dict[str, Any]]) -> str:
    """Formats a table with the mean metrics under each protocol, followed by the videos that were left out."""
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

"""`worldreel evaluate labels --protocol NAME`: errors of whole videos, measured as in published tables."""

import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from pydantic import field_validator

from ....shared import shards
from ....shared.config import Config, load
from ....shared.errors import InputError
from ....shared.geometry import metrics
from ....shared.label_files import conventions
from .. import tables
from ..ground_truth import sources
from ..ground_truth.truth import GroundTruth, match_name, stack
from . import imported, predictions, protocols
from .convention_check import check_conventions
from .predictions import Prediction
from .protocols import DepthRule, Protocol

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
_PARTS = {"depth": "depth", "cameras": "cameras", "masks": "motion.dynamic"}
"""The part of a stored clip that each rule of a protocol scores."""
_MILLIMETERS = 1000.0
_NO_BENCHMARK = (
    " If this is a benchmark, it lacks the files by which it is recognized: camdata_left/ from Sintel's depth archive, "
    "rgb.txt of TUM RGB-D or Bonn, JPEGImages/480p/ of DAVIS, or the unpacked frame-*.color.png of 7-Scenes."
)


class FileOptions(Config):
    """Says how the values in predicted and ground-truth label files are encoded. Set with `files.NAME=VALUE`."""

    disparity: bool = False
    """Whether the prediction is disparity instead of depth."""
    predicted_png: float = _MILLIMETERS
    """For predicted depth in 16-bit PNG files: the stored value of one ground-truth unit."""
    true_png: float | None = None
    """For ground-truth depth in 16-bit PNG files: the stored value of one unit (KITTI: 256; TUM and Bonn: 5000).
    With null, it is 1000. A downloaded benchmark has its own unit."""
    poses_convention: str = ""
    """How predicted trajectories differ from their format, in the importer's words, such as `opengl wxyz`."""
    true_poses_convention: str = ""
    """The same for ground-truth trajectories. A downloaded benchmark has its own convention."""

    @field_validator("poses_convention", "true_poses_convention")
    @classmethod
    def _check_words(cls, words: str) -> str:
        conventions.parse_words(words)
        return words


@dataclass
class _Scores:
    """The results under one protocol, which are collected video by video."""

    protocol: Protocol
    videos: dict[str, dict[str, dict[str, float]]] = field(default_factory=dict)
    depth_only: set[str] = field(default_factory=set)
    """The names of the videos that count for depth, but not for cameras and masks."""
    left_out: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    """The names of the videos that are not scored, by reason."""
    partial: list[str] = field(default_factory=list)
    """The reasons why the figures cover only a part of the benchmark."""


def evaluate(pred: str, true: str, name: str, overrides: Sequence[str] = ()) -> tuple[str, dict[str, Any]]:
    """Scores predicted labels against ground truth with a published evaluation protocol, such as MonST3R's.

    Args:
        name: A key of `PROTOCOLS`, or `all`.
        overrides: `path=value` for options of the protocol or, after `files.`, of `FileOptions`.

    Returns:
        A text table with one row for each protocol, and {protocol: {rules, sequences, total, left_out, partial}}.
    """
    if name != "all" and name not in protocols.PROTOCOLS:
        raise InputError(f"--protocol {name}: expected {', '.join(protocols.PROTOCOLS)}, or all")

    options = load(FileOptions, FileOptions(), [o.removeprefix("files.") for o in overrides if o.startswith("files.")])
    rules = [override for override in overrides if not override.startswith("files.")]
    if any(rule.startswith("sequences=") for rule in rules):
        rules.insert(0, "depth_only=[]")
    names = protocols.PROTOCOLS if name == "all" else [name]
    scores = _score_videos(pred, true, options, names, rules)
    results = {key: _summarize(protocol_scores) for key, protocol_scores in scores.items()}
    if not any(result["total"] for result in results.values()):
        problem = f"{pred}: has no label that --protocol {name} measures and for which {true} has ground truth"
        raise InputError("\n".join([problem, *_list_omissions(results)]))
    return _format_table(results), results


def _score_videos(
    pred: str, true: str, options: FileOptions, protocol_names: Collection[str], rules: Sequence[str]
) -> dict[str, _Scores]:
    """Scores each predicted video under all protocols that cover it, so that its clips are joined only once."""
    general = [load(Protocol, protocols.PROTOCOLS[key], rules) for key in protocol_names]
    parts = [part for kind, part in _PARTS.items() if any(getattr(protocol, kind) for protocol in general)]

    if is_published := not sources.is_npz_or_dataset_folder(true):
        true_png = options.true_png or _MILLIMETERS
        convention = options.true_poses_convention
        prepared = sources.find_prepared(true, true_png, convention, is_unit_given=options.true_png is not None)
        benchmark = sources.find_benchmark(true, skip=prepared)
        readers = (benchmark | prepared) if benchmark else sources.find_published(true, true_png, convention)
    else:
        benchmark = {}
        readers = sources.find_ground_truth(true)
    if has_clips := sources.is_dataset_folder(pred):
        imported.check(pred, readers, refuse_truth=is_published)  # a dataset folder serves to test an import

    videos = predictions.find(pred, true, options.predicted_png, options.poses_convention, parts)
    names = {match_name(readers, source) for source in videos}
    if names.isdisjoint(readers):
        raise InputError(
            f"{pred}: none of its videos has ground truth of the same name in {true}. "
            f"Found {min(names, default='no video')}, expected a name such as {min(readers)}."
            + (_NO_BENCHMARK if is_published and not benchmark else "")
        )

    # Only a download is known to hold whole sequences. Other ground truth may already be cut to a paper's frames.
    downloaded = names.intersection(benchmark)
    all_scores = [_Scores(load(Protocol, protocols.for_benchmark(key, downloaded), rules)) for key in protocol_names]
    covered = [_choose_videos(scores, names, readers) for scores in all_scores]
    wanted = {name: readers[name] for name in set[str]().union(*covered)}
    pairs = _pair_clips(pred, wanted) if has_clips and not is_published else _pair_videos(videos, wanted, true)
    for name, prediction, truth in pairs:
        clip_name = f"{name}@{prediction.labels.frames[0]}"
        for scores in (scores for scores, chosen in zip(all_scores, covered) if name in chosen):
            if truth is None:
                scores.left_out["no ground truth"].append(clip_name)
                continue
            protocol = (
                scores.protocol.changed(cameras=None, masks=None) if name in scores.depth_only else scores.protocol
            )
            video_scores, gaps = _score_video(name, prediction, truth, protocol, options)
            key = clip_name if name in scores.videos else name
            scores.videos[key] = video_scores
            scores.partial += [f"{key}: {gap}" for gap in gaps]
    return dict(zip(protocol_names, all_scores))


def _choose_videos(scores: _Scores, predicted: set[str], true: Collection[str]) -> set[str]:
    """Returns the names of the videos that a protocol scores, and records why the others are left out."""
    expected = scores.protocol.list_expected(true)
    chosen = predicted.intersection(expected, true)
    if scores.protocol.depth is not None and expected == set(scores.protocol.sequences):
        scores.depth_only = set(scores.protocol.depth_only) - expected
    chosen_for_depth = predicted.intersection(scores.depth_only, true)
    for name in sorted((predicted | expected) - chosen - chosen_for_depth):
        if name not in true:
            scores.left_out["no ground truth"].append(name)
        else:
            scores.left_out["no prediction" if name in expected else "not a sequence of the protocol"].append(name)
    if chosen != expected:
        scores.partial.append(f"{len(chosen)} of {len(expected)} sequences are scored")
    return chosen | chosen_for_depth


def _pair_clips(dataset_folder: str, readers: sources.Readers) -> Iterator[tuple[str, Prediction, GroundTruth | None]]:
    """Pairs each clip with ground truth that is itself stored as clips, whose frames and worlds are their own."""
    for clip in shards.read_clips(dataset_folder):
        if (name := match_name(readers, clip.source)) in readers:
            truth = sources.read_covering(readers, clip)
            yield name, Prediction(GroundTruth.from_clip(clip), is_clip=True), truth and truth.for_clip(clip)


def _pair_videos(
    videos: predictions.Readers, readers: sources.Readers, true: str
) -> Iterator[tuple[str, Prediction, GroundTruth]]:
    """Pairs each whole video with its ground truth. Raises InputError if either is ambiguous."""
    source_by_name = dict[str, str]()
    for source in videos:
        name = match_name(readers, source)
        if name in readers and source_by_name.setdefault(name, source) != source:
            raise InputError(
                f"{source}: matches the sequence {name}, as {source_by_name[name]} does. "
                "Label and evaluate the two videos separately."
            )

    for name, source in source_by_name.items():
        if len(readers[name]) > 1:
            raise InputError(
                f"{true}: has {len(readers[name])} clips of {name}, expected one clip that covers the whole video"
            )
        truth = readers[name][0]()
        yield name, videos[source](truth), truth


def _summarize(scores: _Scores) -> dict[str, Any]:
    """Averages the metrics of the videos, and returns the protocol's entry in the JSON file."""
    videos = scores.videos
    total: dict[str, float] = {}
    for kind in ("depth", "cameras", "masks"):
        values = [video[kind] for video in videos.values() if kind in video]
        names = [name for name in videos if name.partition("@")[0] not in scores.depth_only]
        if kind == "depth":
            names = [*videos, *sorted(scores.depth_only - videos.keys())]
        elif values and len(names) < len(videos):
            scores.left_out["a sequence of the protocol only for depth"] = sorted(videos.keys() - names)
        if values and len(values) < len(names):
            scores.left_out[f"{kind} missing on one side"] = [
                name for name in names if kind not in videos.get(name, ())
            ]
            scores.partial.append(f"the figures for {kind} cover {len(values)} of {len(names)} videos")
        rule = scores.protocol.depth if kind == "depth" else None
        means = metrics.average(values, rule.weigh) if rule else metrics.average(values)
        total |= metrics.prefixed(f"{kind}.", means)

    rules = json.loads(scores.protocol.model_dump_json())  # JSON has no infinity, so such a bound becomes null
    left_out = dict(scores.left_out)
    return {"rules": rules, "sequences": videos, "total": total, "left_out": left_out, "partial": scores.partial}


def choose_frames(name: str, truth: GroundTruth, protocol: Protocol) -> list[int]:
    """Returns the numbers of the frames that the protocol scores. Raises InputError if the sequence is too short."""
    if protocol.posed_step and name not in protocol.frames:
        return sorted(truth.world_from_cam or truth.frames)[:: protocol.posed_step][: protocol.max_frames]

    count = len(truth.frames)
    chosen = protocol.frames.get(name, range(count))[: protocol.max_frames]
    if max(chosen) >= count:
        raise InputError(f"{name}: the ground truth has {count} frames, but the protocol needs frame {max(chosen)}")
    return [truth.frames[t] for t in chosen]


def _score_video(
    name: str, prediction: Prediction, truth: GroundTruth, protocol: Protocol, options: FileOptions
) -> tuple[dict[str, dict[str, float]], list[str]]:
    """Computes one video's depth, camera and mask metrics. Also returns messages about what they do not cover."""
    chosen = list(truth.frames) if prediction.is_clip else choose_frames(name, truth, protocol)
    if not prediction.views:
        numbers = predictions.match_rows(name, prediction.labels, truth, chosen)
        prediction = replace(prediction, labels=prediction.labels.renumbered(numbers))
    labels = prediction.labels
    scores = {}
    gaps = [*truth.describe_missing(), *prediction.notes]
    if protocol.posed_step and name not in protocol.frames and len(chosen) < (protocol.max_frames or 0):
        gaps.append(f"the ground truth has {len(chosen)} of the protocol's {protocol.max_frames} frames")

    frames = [frame for frame in chosen if frame in truth.depth]
    if protocol.depth is not None and labels.depth and frames:
        if depth := _score_depth(protocol.depth, prediction, truth, frames, options):
            scores["depth"] = depth
        if (percent := round(100 * depth.get("coverage", 0))) < 100:
            gaps.append(f"depth is scored on {percent}% of the pixels with ground truth")

    true_poses = truth.published_poses or truth.world_from_cam
    frames = [frame for frame in chosen if frame in true_poses]
    if protocol.cameras is not None and labels.world_from_cam and frames:
        posed = [frame for frame in frames if frame in labels.world_from_cam]
        if len(posed) > 1:
            check_conventions(name, labels, truth, posed, (options.poses_convention, options.true_poses_convention))
            poses = (torch.from_numpy(stack(side, posed)).double() for side in (labels.world_from_cam, true_poses))
            scores["cameras"] = protocols.score_cameras(protocol.cameras, *poses)
            scores["cameras"]["coverage"] = len(posed) / len(frames)
        if len(posed) < len(frames):
            gaps.append(f"cameras are scored on {len(posed)} of {len(frames)} frames")

    frames = [frame for frame in chosen if frame in truth.dynamic]
    if protocol.masks is not None and labels.dynamic and frames:
        true_masks = [truth.dynamic[frame] for frame in frames]
        masks = [prediction.mask(frame, true.shape) for frame, true in zip(frames, true_masks)]
        scores["masks"] = protocols.score_masks(protocol.masks, masks, true_masks)

        frames = frames[1:-1] if protocol.masks.skip_ends else frames
        num_unlabeled = sum(frame not in labels.dynamic for frame in frames)
        scores["masks"]["coverage"] = 1 - num_unlabeled / len(frames)
        if num_unlabeled:
            gaps.append(f"{num_unlabeled} of {len(frames)} frames have no mask, and count as static")
        if percent := round(100 * prediction.measure_cropping(true_masks[0].shape)):
            gaps.append(f"{percent}% of the image was cropped, and counts as static")
    return scores, gaps


def _score_depth(
    rule: DepthRule, prediction: Prediction, truth: GroundTruth, frames: Sequence[int], options: FileOptions
) -> dict[str, float]:
    """Computes a video's depth metrics, if it has any depth. Frames and pixels without one lower the `coverage`."""
    score = protocols.DepthScore(rule)
    for frame in frames:
        true_z = np.asarray(truth.depth[frame], np.float32)
        z, valid = prediction.depth(frame, true_z.shape, cubic=rule.resize == "cubic")
        score.add(z, true_z, valid, disparity=options.disparity)
    return score.compute_metrics()


def _format_table(results: Mapping[str, dict[str, Any]]) -> str:
    """Formats a table with the mean metrics under each protocol, followed by what they do not cover."""
    measured = {metric for result in results.values() for metric in result["total"]}
    columns = {title: metric for title, metric in COLUMNS.items() if metric in measured}
    rows = (
        [
            name,
            len(result["sequences"]),
            *tables.cells(result["total"], columns.values(), ".4g"),
            "partial" if result["partial"] else "",
        ]
        for name, result in results.items()
    )
    return "\n".join([tables.text(["protocol", "videos", *columns, ""], rows), *_list_omissions(results)])


def _list_omissions(results: Mapping[str, dict[str, Any]]) -> Iterator[str]:
    for name, result in results.items():
        for reason, videos in result["left_out"].items():
            yield f"{name}: {len(videos)} left out ({', '.join(videos)}): {reason}"
        for reason in result["partial"]:
            yield f"{name}: {reason}"

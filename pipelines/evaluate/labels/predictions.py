"""Reads the predicted labels of whole videos, and relates them to the frames and pixels of the ground truth."""

import functools
import io
import json
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import cv2
import numpy as np

from ....annotate.datasets import reading
from ....shared import camera, files, privacy, shards
from ....shared.clip import Clip
from ....shared.errors import InputError
from ....shared.process import messages
from ....shared.shards.row_types import IndexRow
from ....shared.source_map import Size, SourceMap
from ...common.clip_filter import ClipFilter
from ...export import shots
from ...export.descriptions import DESCRIPTIONS
from ...export.shots.lens import Undistortion, sample_image
from ...sources import VIDEO_SUFFIXES, parse_dataset, place
from ..ground_truth import layouts, sources
from ..ground_truth.frame_check import check_frames
from ..ground_truth.truth import GroundTruth
from . import imported


class View(NamedTuple):
    """The size of a frame's labels, and where they lie in the source frame. Without a map, it is a center crop."""

    size: Size
    source_map: SourceMap | None


@dataclass(frozen=True)
class Prediction:
    """The predicted labels of one video. They use the `GroundTruth` container, so that both sides are read alike."""

    labels: GroundTruth
    views: Mapping[int, View] = field(default_factory=dict)
    """The view of each frame of joined clips. Other predictions show the whole frame, and are numbered by row."""
    is_clip: bool = False
    """Whether this is a single clip, to which the ground truth has been cut and cropped."""
    notes: Sequence[str] = ()
    """Messages about labels that cannot be scored."""

    def mask(self, frame: int, true_size: tuple[int, ...]) -> np.ndarray:
        """Returns the motion mask of a whole source frame. Whatever has no label is static."""
        if frame not in self.labels.dynamic:
            return np.zeros(true_size, bool)
        if not self.views:
            return self.labels.dynamic[frame]
        uv, is_inside = _locate_pixels(self.views[frame], true_size)
        return sample_image(self.labels.dynamic[frame], uv, cv2.INTER_NEAREST) & is_inside

    def depth(self, frame: int, true_size: tuple[int, ...], *, cubic: bool) -> tuple[np.ndarray, np.ndarray | None]:
        """Returns the depth of a whole source frame, and the pixels that have one, or None if all do."""
        if frame not in self.labels.depth:
            return np.zeros(true_size, np.float32), np.zeros(true_size, bool)
        z = np.asarray(self.labels.depth[frame], np.float32)
        if not self.views:
            return z, z > 0 if self.is_clip else None

        # Interpolation reaches two pixels far. That close to a hole, it would mix the hole's zeros into the depth.
        uv, is_inside = _locate_pixels(self.views[frame], true_size)
        near_hole = cv2.dilate((z <= 0).astype(np.uint8), np.ones((5, 5), np.uint8))
        nearest = sample_image(z, uv, cv2.INTER_NEAREST)
        smooth = sample_image(z, uv, cv2.INTER_CUBIC if cubic else cv2.INTER_LINEAR)
        return np.where(sample_image(near_hole, uv, cv2.INTER_NEAREST), nearest, smooth), is_inside & (nearest > 0)

    def measure_cropping(self, true_size: tuple[int, ...]) -> float:
        """Returns the largest share of a source frame that the labels do not show."""
        shown = (float(_locate_pixels(view, true_size)[1].mean()) for view in set(self.views.values()))
        return 1 - min(shown, default=1.0)


Readers = dict[str, Callable[[GroundTruth], Prediction]]
"""Maps the source of each video to a function that loads its prediction, given its ground truth."""


class _Segment(NamedTuple):
    """The labels of consecutive frames. Segments with the same `world` share a coordinate frame."""

    world: str
    labels: GroundTruth
    view: View


def find(uri: str, truth_uri: str, values_per_unit: float, convention: str, parts: Collection[str]) -> Readers:
    """Finds the videos of a dataset folder, of an export, or of another method's output.

    `parts` names the labels to read from clips. Joining is slow and changes no mask, so masks alone are not joined.
    An export names no folders, which may name the sequences, so its videos are looked up below `truth_uri`.
    """
    by_source = defaultdict[str, list[Any]](list)
    if sources.is_dataset_folder(uri):
        for row in ClipFilter().rows(uri, Counter()):
            by_source[row["source"]].append(row)
        read = functools.partial(_read_clips, uri, parts)
    elif not parse_dataset(uri) and files.exists(files.join(uri, "export.json")):
        originals = _list_by_public_name(place(truth_uri))
        for path in files.list_files(files.join(uri, DESCRIPTIONS), (".json",)):
            with reading.expect(path, "the description of an exported sequence"):
                for sequence in json.loads(files.read_bytes(path))["sequences"]:
                    source: str = originals.get(sequence["source"]) or sequence["source"]
                    by_source[source].append(sequence | {"source": source})
        read = functools.partial(_read_export, uri, _check_export(uri))
    else:
        published = sources.find_published(uri, values_per_unit, convention)
        return {name: lambda _, load=load: Prediction(load()) for name, (load,) in published.items()}
    return {source: functools.partial(read, entries) for source, entries in by_source.items()}


def _list_by_public_name(root: str) -> dict[str, str]:
    """Returns the paths of the folders and videos in a folder tree, by the names that an export gives them."""
    paths = []
    for folder, _, names in os.walk(root, followlinks=True):
        paths += [folder, *(os.path.join(folder, name) for name in names if name.lower().endswith(VIDEO_SUFFIXES))]
    return {privacy.public_name(path): path for path in paths}


def match_rows(name: str, labels: GroundTruth, truth: GroundTruth, chosen: Sequence[int]) -> dict[int, int]:
    """Maps frames of the ground truth to the rows of another method's output. Raises InputError if that is unclear.

    The output has either all frames, or the frames that the protocol has `chosen`, or a time for each of its rows.
    """
    rows = labels.frames
    if len(rows) == len(truth.frames):
        return dict(zip(truth.frames, rows))

    by_time = _match_by_time(np.array(labels.seconds), truth)
    has_recorded_times = by_time and truth.images and truth.seconds
    if len(rows) == len(chosen) and not has_recorded_times:
        return dict(zip(chosen, rows))
    if not by_time:
        raise InputError(
            f"{name}: the prediction has {len(rows)} frames, expected all {len(truth.frames)} or the protocol's "
            f"{len(chosen)}. To score other frames, give a TUM trajectory with their timestamps or frame numbers."
        )
    return by_time


def _match_by_time(times: np.ndarray, truth: GroundTruth) -> dict[int, int]:
    """Maps frames of the ground truth to the rows of a trajectory, whose times are timestamps or frame numbers."""
    is_whole = not (times % 1).any()
    if not times.size or (is_whole and times[0] <= 1 and (np.diff(times) == 1).all()):
        return {}  # many tools only count their rows, whichever frames they were given

    true_times = np.array(truth.seconds)
    has_numbered_truth = true_times.size and not (true_times % 1).any()
    if is_whole and times.max() < len(truth.frames) and not has_numbered_truth:
        true_times = np.arange(len(truth.frames))
    matches = layouts.match_times(times, true_times) if true_times.size else {}
    if 2 * len(matches) <= len(times):
        return {}  # the times of another clock can match a few frames by chance

    # If several rows are close to one frame, the closest comes last and wins.
    rows = sorted(matches, key=lambda row: -abs(times[row] - true_times[matches[row]]))
    return {truth.frames[matches[row]]: row for row in rows}


def _read_clips(
    dataset_folder: str, parts: Collection[str], rows: Sequence[IndexRow], truth: GroundTruth
) -> Prediction:
    """Reads all clips of a video, and joins them as `export --shot` does. Curation is ignored."""
    if len({row["source_sha256"] for row in rows} - {None}) > 1:
        raise InputError(
            f"{dataset_folder}: has several videos with the path {rows[0]['source']}. Evaluate them before merging."
        )

    read = functools.partial(shards.read_clip, shards.folder_of(dataset_folder))
    if ("depth" in parts and truth.depth) or ("cameras" in parts and truth.world_from_cam):
        joined = (shot for group in shots.group_consecutive_clips(rows) for shot in shots.join_clips(group, read))
    else:
        joined = (shots.Shot.of_clip(row, read) for row in rows)
        parts = set(parts) - {"depth", "cameras"}

    def read_segments() -> Iterator[_Segment]:
        for shot in joined:
            for warning in shot.warnings:
                messages.warning(warning)
            for clip in shot.clips(parts, undistort=False):
                yield _Segment(shot.world.name, GroundTruth.from_clip(clip), View(clip.shape[1:], clip.source_map))

    return _combine(rows[0]["source"], list(read_segments()), truth, (read(row, ("rgb",)) for row in rows))


def _check_export(folder: str) -> bool:
    """Raises InputError unless an export consists of npz files. Returns whether they have the size of the clips."""
    path = files.join(folder, "export.json")
    with reading.expect(path, "the options of an export"):
        options = json.loads(files.read_bytes(path))
        format_name = options["format"]
    if format_name != "npz":
        raise InputError(f"{folder}: is an export as {format_name}, expected npz. Evaluate its dataset folder instead.")
    messages.warning(
        "An export does not record whether its labels were imported, or where its frames were cropped, so a center "
        "crop is assumed. Evaluate the dataset folder before you publish these figures."
    )
    return options.get("size") == "stored"


def _read_export(folder: str, is_stored_size: bool, sequences: Sequence[Any], truth: GroundTruth) -> Prediction:
    """Reads the exported npz files of one video. At another size than the clips', only the cameras can be scored."""
    source = sequences[0]["source"]
    if any(sequence.get("scale_source") == "measured" or sequence.get("has_measured_depth") for sequence in sequences):
        raise InputError(f"{folder}: the labels of {source} are imported measurements. {imported.REMEDY}")

    source_size = truth.find_size() if is_stored_size else None
    segments = [_read_npz(folder, sequence, source_size) for sequence in sequences]
    prediction = _combine(source, segments, truth, (_read_exported_frames(folder, sequence) for sequence in sequences))
    if is_stored_size:
        return prediction
    return replace(prediction, notes=[*prediction.notes, "depth and masks need an export with `--size stored`"])


def _read_npz(folder: str, sequence: Mapping[str, Any], source_size: Size | None) -> _Segment:
    """Reads the cameras of an exported sequence and, if the size of its source is given, its depth and masks."""
    path = files.join(folder, f"{sequence['name']}.npz")
    names = {"world_from_cam": "poses"} | ({"depth": "depth", "dynamic": "masks"} if source_size else {})
    with reading.expect(path, "the arrays of an export"), np.load(io.BytesIO(files.read_bytes(path))) as arrays:
        frames = arrays["source_frames"].tolist()
        labels: dict[str, Any] = {label: dict(zip(frames, arrays[name])) for label, name in names.items()}
        intrinsics = arrays["intrinsics"][0]

    size = (sequence["height"], sequence["width"])
    source_map = SourceMap.centered(source_size or size, size)
    world = sequence.get("world") or {"name": sequence["name"]}
    if source_size and world.get("undistorted"):
        source_map = _recover_lens(intrinsics, world["lens_k1"], size).extend_source_map(source_map)
    return _Segment(world["name"], GroundTruth(frames=frames, **labels), View(size, source_map))


def _read_exported_frames(folder: str, sequence: Mapping[str, Any]) -> Clip:
    path = files.join(folder, f"{sequence['name']}.npz")
    with reading.expect(path, "the arrays of an export"), np.load(io.BytesIO(files.read_bytes(path))) as arrays:
        rgb, frames = arrays["video"], arrays["source_frames"].astype(np.int64)
    return Clip(id=sequence["name"], rgb=rgb, fps=sequence["fps"], source=sequence["source"], frames=frames)


def _recover_lens(exported_intrinsics: np.ndarray, k1: float, size: Size) -> Undistortion:
    """Finds the undistortion that gave these intrinsics. Its zoom hardly depends on them, so a few steps suffice."""
    intrinsics = exported_intrinsics
    for _ in range(3):
        intrinsics = intrinsics * exported_intrinsics / Undistortion(intrinsics, k1, size).intrinsics
    return Undistortion(intrinsics, k1, size)


def _combine(source: str, segments: Sequence[_Segment], truth: GroundTruth, footage: Iterable[Clip]) -> Prediction:
    """Collects the segments of a video under the frame numbers of its ground truth.

    If they lie in several worlds, only the longest camera path is kept. Aligning each separately would hide errors.
    The `footage` of the segments shows whether they have the frames of the ground truth.
    """
    labeled = sorted({frame for segment in segments for frame in segment.labels.frames})
    true_numbers = _match_frames(source, labeled, truth)
    check_frames(source, footage, truth, labeled)

    depth = {}
    masks = {}
    views = {}
    paths = defaultdict[str, dict[int, np.ndarray]](dict)
    for segment in segments:
        labels = segment.labels.renumbered({true_numbers.get(frame, frame): frame for frame in segment.labels.frames})
        depth.update(labels.depth)
        masks.update(labels.dynamic)
        views.update(dict.fromkeys(labels.frames, _adapt_view(segment.view, truth)))
        if labels.world_from_cam:
            paths[segment.world].update(labels.world_from_cam)

    poses = max(paths.values(), key=len, default={})
    notes = [f"the camera path has {len(paths)} unjoined pieces, and the longest is scored"] if len(paths) > 1 else []
    labels = GroundTruth(frames=sorted(views), world_from_cam=poses, depth=depth, dynamic=masks)
    return Prediction(labels, views, notes=notes)


def _match_frames(source: str, labeled: Sequence[int], truth: GroundTruth) -> dict[int, int]:
    """Maps the frame numbers of a video to those of its ground truth. Raises InputError if that is unclear."""
    true_numbers = truth.match_images(source) or dict(zip(truth.frames, truth.frames))
    unknown = [frame for frame in labeled if frame not in true_numbers]
    if unknown and truth.images:
        reasons = truth.describe_missing() or [f"only {len(true_numbers)} frames match {truth.images[0].parent}"]
        raise InputError(
            f"{source}: frame {unknown[0]} is labeled, but {reasons[0]}. "
            "Restore the missing frames, or label the sequence again."
        )
    if not unknown or truth.size is not None:
        return true_numbers

    # A folder of label files states neither its frame size nor which frames it holds.
    if len(labeled) != len(truth.frames):
        raise InputError(
            f"{source}: frame {labeled[-1]} is labeled, but the ground truth has {len(truth.frames)} frames. "
            f"Give it for all frames of the video, or for exactly the {len(labeled)} labeled ones."
        )
    return dict(zip(labeled, truth.frames))


def _adapt_view(view: View, truth: GroundTruth) -> View:
    """Ignores a clip's crop if the true label files are cropped too, as their aspect ratio shows."""
    if truth.size is not None or view.source_map is None or (true_size := truth.find_size()) is None:
        return view
    true, cropped, whole = (width / height for height, width in (true_size, view.size, view.source_map.source_size))
    return View(view.size, None) if abs(true - cropped) < abs(true - whole) else view


@functools.lru_cache(maxsize=1)
def _locate_pixels(view: View, true_size: Size) -> tuple[np.ndarray, np.ndarray]:
    """Returns the position of each pixel of the ground truth in the labels, and whether the labels show it."""
    source_map = view.source_map or SourceMap.centered(true_size, view.size)
    source_uv = camera.pixel_centers(*true_size).numpy() * np.divide(source_map.source_size, true_size)[::-1]
    uv = np.nan_to_num(source_map.from_source(source_uv, view.size), nan=-1)
    return uv, np.asarray(((uv >= 0) & (uv < view.size[::-1])).all(-1))

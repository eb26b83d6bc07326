"""Brings the labels of a label file into the clips of its video.

The file is checked and matched to the video's frames once, before the video is cut. The result is stored beside the
list of clips, so that a worker that labels a clip only has to read that clip's depth and masks.
Each worker keeps the cameras and the matches of its last few videos, because reading them takes longer the longer a
video is.
"""

import bisect
import functools
import json
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace

import numpy as np

from ...annotate.cameras.vipe import Vipe
from ...annotate.ingest.video_options import KnownCamera
from ...annotate.labels import Inputs, RawSceneFlow
from ...shared import files, label_files
from ...shared.clip import KEY_STRIDE, AnnotatedClip, Cameras
from ...shared.errors import InputError, report_unread
from ...shared.files import stamps
from ...shared.files.read_errors import blaming
from ...shared.label_files import LabelFile, vipe
from ...shared.label_files.stated_origins import StatedOrigins
from ...shared.scale import ScaleSource
from ...shared.video import Video
from ..sources import Entry
from ..sources.imports.exports import ExportRecords
from ..sources.imports.options import ImportOptions
from ..sources.imports.resampling import LabelResampler

_MAX_TRAVEL_PER_DEPTH = 1e12
"""Depth counts as unknown if the camera travels this many times as far, because its parallax could overflow."""
_SAME_CALIBRATION = 1e-3
"""Intrinsics that differ by less than this share are the same, because people round them."""
_MAX_LEADING_FRAMES = 32
"""The most frames that are decoded to connect one end of a clip with the next keyframe outside it."""
_VIDEOS_KEPT = 8
_MAX_WARNINGS = 5
"""A worker names this many files with the same problem. In a large dataset, most files may have it."""

LoadFrames = Callable[[np.ndarray], AnnotatedClip]
"""Decodes any frames of a clip's video, cropped and resized like the clip."""


@dataclass(frozen=True, kw_only=True)
class MatchedLabels:
    """Records which pose in an imported camera file belongs to which frame of its video.

    It is computed once, when the video is split into clips, and saved for the workers that label those clips.
    """

    frames: list[int]
    """The frames of the video that clips may use."""
    positions: list[float]
    """For each of `frames`, the index of its pose in the file. A fraction means that the pose is interpolated."""
    keyframes: list[int] = field(default_factory=list)
    """See `FrameMatch.keyframes`."""
    has_intrinsics: bool
    """Whether the file's intrinsics count. They do not if the user gave a calibration."""
    scale_source: ScaleSource
    origins: StatedOrigins
    licences: list[str]
    content_hash: str

    @property
    def longest_gap(self) -> int:
        """The most frames from one keyframe to the next."""
        return int(np.diff(np.searchsorted(self.frames, self.keyframes)).max(initial=0))

    def positions_of(self, frames: np.ndarray) -> np.ndarray:
        return np.array([self.positions[bisect.bisect_left(self.frames, frame)] for frame in frames])

    def extend_to_keyframes(self, frames: np.ndarray) -> tuple[np.ndarray, np.ndarray | None]:
        """Adds the keyframes that a clip's frames must be solved against, and some frames on the way to them.

        Returns all these frames, and the indices of the keyframes among them, or None if no frame needs solving.
        """
        keyframes = np.array(self.keyframes, np.int64)
        unposed = np.setdiff1d(frames, keyframes)
        if not len(keyframes) or not len(unposed):
            return frames, None

        after = np.searchsorted(keyframes, unposed)
        extended = np.union1d(frames, keyframes[np.union1d(after - 1, after)])
        for first, last in (extended[0], frames[0]), (frames[-1], extended[-1]):
            count = min((last - first) // np.diff(frames).max(initial=1), _MAX_LEADING_FRAMES)
            extended = np.union1d(extended, np.linspace(first, last, count + 1).round().astype(np.int64))
        return extended, np.flatnonzero(np.isin(extended, keyframes))

    def write(self, cut_uri: str) -> None:
        files.write_whole(_uri_beside(cut_uri), json.dumps(asdict(self)).encode())
        _read_matched.cache_clear()  # the stamps of a bucket change only once a second

    @classmethod
    def read(cls, cut_uri: str) -> "MatchedLabels":
        """Reads the frame matching that is stored beside a video's clip list. `cut_uri` is any file of that list."""
        uri = _uri_beside(cut_uri)
        return _read_matched(uri, stamps.read(uri))


@functools.lru_cache(maxsize=_VIDEOS_KEPT)
def _read_matched(uri: str, stamp: str) -> MatchedLabels:
    """`stamp` is only a cache key, so that a changed file is read again."""
    values = json.loads(files.read_bytes(uri))
    return MatchedLabels(**values | {"origins": StatedOrigins.parse(uri, values.get("origins", {}))})


class LabelImporter:
    """Imports the camera poses, depth and masks that another tool, such as ViPE, has estimated for a video."""

    def __init__(self, source_options: object, *, can_refine_cameras: bool = True) -> None:
        self._can_refine_cameras = can_refine_cameras
        self._options = source_options if isinstance(source_options, ImportOptions) else ImportOptions()
        self._exports = ExportRecords()
        self._num_warnings = Counter[str]()
        self._open_cached = functools.lru_cache(maxsize=_VIDEOS_KEPT)(self._open_version)

    def match(self, entry: Entry, video: Video, *, is_calibrated: bool = False) -> MatchedLabels:
        """Validates a video's imported label file, and matches the video's frames to its camera poses.

        Raises InputError if the label file is damaged, or does not fit the video.
        """
        labels = self._open(entry)
        labels.verify()
        labels.window((video.height, video.width))  # it refuses labels of another shape
        if labels.intrinsics is None and not is_calibrated:
            raise InputError(f"{labels.uri}: has poses, but no intrinsics. Add the column `fx` or `fov` to the list.")

        if labels.unread:
            report_unread(
                f"These arrays of npz files are not imported: `{'`, `'.join(labels.unread)}`. "
                "docs/reference/label-formats.md lists the accepted names and shapes."
            )

        with blaming(labels.uri):
            match = entry.match_frames(labels, video)
        notes = match.note, _describe_partial_range(match.frames, video, entry)
        if note := "; ".join(filter(None, notes)):
            self._warn(
                f"{labels.uri}: {note}", summary="More label files do not cover exactly the frames of their videos."
            )

        scale_source = labels.scale_source or "arbitrary"
        origins = labels.origins or StatedOrigins()
        licences = [Vipe.licence if labels.format == "vipe" else "unknown"]
        if exported := self._exports.find(entry.label_file):
            scale_source = labels.scale_source or exported.scale_source
            origins = labels.origins or exported.origins
            licences = exported.label_licences
        if self._options.metric:
            scale_source = "measured"
            origins = replace(origins, has_measured_depth=True)
        elif labels.metric and scale_source == "arbitrary":
            self._warn(
                f"{labels.uri}: `metric` does not say whether the meters were measured, so the unit counts as "
                'arbitrary. If they were, save scale_source="measured", or add `--redo --set source.metric=true`.',
                summary="More label files have the array `metric`, but no `scale_source`.",
            )
        return MatchedLabels(
            frames=match.frames.tolist(),
            positions=match.positions.tolist(),
            keyframes=match.keyframes.tolist(),
            has_intrinsics=not is_calibrated,
            scale_source=scale_source,
            origins=origins,
            licences=[self._options.licence] if self._options.licence else licences,
            content_hash=entry.hash_labels(),
        )

    def complete_calibration(self, entry: Entry, video: Video, camera: KnownCamera) -> KnownCamera:
        """Adds the label file's principal point to a calibration that states none."""
        intrinsics = self._open(entry).intrinsics_at(np.zeros(1), (video.height, video.width))
        if intrinsics is None:
            return camera
        cx, cy = intrinsics[0, 2:].tolist()
        return replace(camera, default_center=(cx, cy))

    def check_video(self, entry: Entry, matched: MatchedLabels, clips: Sequence[tuple[np.ndarray, LoadFrames]]) -> None:
        """Raises InputError if some clips of a video, given by their frames, show that its poses are misread."""
        from ...annotate.cameras.given.pose_fit import TrackedClip, check_poses  # not at the top: it imports torch

        labels = self._open(entry)
        tracked_clips = []
        for clip_frames, load_frames in clips:
            frames, keys = matched.extend_to_keyframes(clip_frames)
            try:
                clip = _add_masks(load_frames(frames), labels, matched)
                z = _read_depth(labels, matched, clip)
            except InputError:
                continue  # only this clip fails, when it is labeled
            tracked_clips.append(TrackedClip.of(clip, _read_cameras(labels, matched, clip), keys, z))
        check_poses(tracked_clips, entry.label_file, labels.convention, is_trusted=self._trusts(entry))

    def attach(
        self, clip: AnnotatedClip, entry: Entry, matched: MatchedLabels, load_frames: LoadFrames
    ) -> AnnotatedClip:
        """Returns the clip with the imported cameras, depth and masks of its frames, resampled to its pixels."""
        from ...annotate.datasets.importing import estimates  # not at the top: it imports torch

        labels = self._open(entry)
        clip = _add_masks(clip, labels, matched)
        z = _read_depth(labels, matched, clip)
        cameras = self._find_cameras(entry, matched, clip, z, load_frames)

        # Poses that were estimated for other intrinsics than the user's must be solved again.
        refine_cameras = self._options.refine_cameras
        calibration = clip.known_intrinsics
        if calibration is not None and not matched.has_intrinsics:
            if self._can_refine_cameras and not np.allclose(cameras.intrinsics, calibration, rtol=_SAME_CALIBRATION):
                refine_cameras = True
                report_unread("Your calibration replaces the intrinsics in the label files, and refines their poses.")
            else:
                intrinsics = np.tile(calibration, (len(clip.rgb), 1))
                cameras = replace(cameras, intrinsics=intrinsics, focal_source="given", focal_rel_ci=None)

        if labels.depth and z is not None:
            travel = np.ptp(cameras.world_from_cam[:, :3, 3], axis=0).max()
            z[z < travel / _MAX_TRAVEL_PER_DEPTH] = 0
            if not z.any():
                self._warn(
                    f"{labels.depth.uri}: has no valid depth for frames {clip.frames[0]} to {clip.frames[-1]}, "
                    "so their clip gets none. "
                    "To estimate the depth of all videos instead, add `--redo --set source.depth=false`.",
                    summary="More label files have no valid depth for a clip.",
                )
        clip = estimates.attach(
            clip.with_(scores={**clip.scores, **labels.scores}),
            cameras,
            file_id=matched.content_hash,
            z=z,
            scale_source=matched.scale_source,
            depth_origin=matched.origins.depth_origin(matched.scale_source),
            refine=self._options.refine,
            refine_cameras=refine_cameras,
        )
        return _add_scene_flow(clip, labels, matched, z) if labels.scene_flow else clip

    def _find_cameras(
        self, entry: Entry, matched: MatchedLabels, clip: AnnotatedClip, z: np.ndarray | None, load_frames: LoadFrames
    ) -> Cameras:
        """Reads a clip's cameras, tests them against its frames, and solves those that lie between keyframes."""
        # not at the top: they import torch
        from ...annotate.cameras.between_keyframes import solve_between_keyframes
        from ...annotate.cameras.given.pose_fit import TrackedClip, check_poses

        labels = self._open(entry)
        frames, keys = matched.extend_to_keyframes(clip.frames)
        extended_clip = clip if keys is None else load_frames(frames)
        cameras = _read_cameras(labels, matched, extended_clip)
        tracked = TrackedClip.of(extended_clip, cameras, keys, z)
        check_poses([tracked], entry.label_file, labels.convention, is_trusted=self._trusts(entry))
        if keys is None:
            return cameras

        cameras = solve_between_keyframes(extended_clip, cameras, keys)
        is_in_clip = np.isin(frames, clip.frames)
        return replace(
            cameras, world_from_cam=cameras.world_from_cam[is_in_clip], intrinsics=cameras.intrinsics[is_in_clip]
        )

    def _trusts(self, entry: Entry) -> bool:
        return self._options.trust_poses or bool(entry.poses_convention)

    def _open(self, entry: Entry) -> LabelFile:
        uris = label_files.files_of(entry.label_file)
        return self._open_cached(entry.label_file, entry.poses_convention, tuple(map(stamps.read, uris)))

    def _open_version(self, uri: str, convention: str, file_stamps: tuple[str, ...]) -> LabelFile:
        """`file_stamps` is only a cache key, so that changed files are opened again."""
        labels = label_files.open_labels(uri, with_depth=self._options.depth).with_convention(convention)
        if labels.format == "vipe" and (exported := self._exports.find(uri)) and exported.depth_encoding:
            return vipe.with_depth_encoding(labels, *exported.depth_encoding)
        return labels

    def _warn(self, message: str, *, summary: str) -> None:
        """Reports a problem of one file. Once several files have had that problem, it reports only the `summary`."""
        self._num_warnings[summary] += 1
        report_unread(message if self._num_warnings[summary] <= _MAX_WARNINGS else summary)


def _resampler(clip: AnnotatedClip, labels: LabelFile) -> LabelResampler:
    assert clip.source_map is not None
    return LabelResampler(clip.source_map, clip.shape[1:], labels.window(clip.source_map.source_size))


def _add_masks(clip: AnnotatedClip, labels: LabelFile, matched: MatchedLabels) -> AnnotatedClip:
    """Adds the file's sky and objects, if it has masks. A later stage decides which of the objects move."""
    if not labels.has_masks:
        return clip
    instances = labels.read_instances(matched.positions_of(clip.frames), fit=_resampler(clip, labels).mask)
    return clip.with_(instances=instances)


def _add_scene_flow(
    clip: AnnotatedClip, labels: LabelFile, matched: MatchedLabels, z: np.ndarray | None
) -> AnnotatedClip:
    """Adds the file's scene flow as an input of the stage `scene_flow`, or warns that it does not fit the clip."""
    positions = matched.positions_of(clip.frames)
    fit = _resampler(clip, labels).vectors
    steps = {stride: labels.read_scene_flow(positions, stride, fit) for stride in (1, KEY_STRIDE)}
    if z is None or any(steps[stride] is None for stride in labels.scene_flow if stride < len(positions)):
        report_unread(
            "Some of the scene flow in the label files is not used. It needs their depth, and clips that skip no "
            "frames, so set `cut.fps` to their rate. `key_scene_flow` fits only clips that begin at a multiple of four."
        )
    if z is None:
        return clip
    return Inputs(**vars(clip), raw_scene_flow=RawSceneFlow.of_model(z, labels.poses_at(positions), *steps.values()))


def _read_depth(labels: LabelFile, matched: MatchedLabels, clip: AnnotatedClip) -> np.ndarray | None:
    if not labels.depth:
        return None
    return labels.read_depth(matched.positions_of(clip.frames), fit=_resampler(clip, labels).depth)


def _read_cameras(labels: LabelFile, matched: MatchedLabels, clip: AnnotatedClip) -> Cameras:
    """Reads a clip's cameras in the world frame of their file, and converts the intrinsics to the clip's pixels."""
    positions = matched.positions_of(clip.frames)
    source_map = clip.source_map
    assert source_map is not None
    source_intrinsics = labels.intrinsics_at(positions, source_map.source_size)
    origins = matched.origins
    if source_intrinsics is None:
        origins = StatedOrigins(focal_source="given")
        assert source_map.intrinsics is not None
        source_intrinsics = np.tile(source_map.intrinsics, (len(positions), 1))

    return Cameras(
        world_from_cam=labels.poses_at(positions),
        intrinsics=np.stack([source_map.clip_intrinsics(tuple(row), clip.shape[1:]) for row in source_intrinsics]),
        metric=False,
        source=labels.format,
        degenerate=origins.degenerate,
        focal_source=origins.focal_source,
        focal_rel_ci=origins.focal_rel_ci,
    )


def _describe_partial_range(frames: np.ndarray, video: Video, entry: Entry) -> str:
    """Returns a warning if imported labels miss the start or the end of their video, and otherwise "".

    There is no warning for a gap shorter than the labels' spacing, or if the user asked for only a range of the video.
    """
    step = np.median(np.diff(frames))
    unlabeled_at_an_end = max(frames[0], video.num_frames - 1 - frames[-1])
    if entry.tag or unlabeled_at_an_end < max(step, entry.poses_step or 1):
        return ""
    return f"covers only frames {frames[0]} to {frames[-1]} of the video's {video.num_frames}; the others give no clips"


def _uri_beside(cut_uri: str) -> str:
    folder, _, name = cut_uri.rpartition("/")
    return f"{folder}/{name.partition('.')[0]}.labels.json"

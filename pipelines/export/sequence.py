"""Gives the export formats a clip or a joined shot, frame by frame. Memory holds one clip at a time."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32, UInt8

from ...shared import privacy, video
from ...shared.clip import AnnotatedClip, Depth
from ...shared.errors import InputError
from ...shared.geometry.resize import Resize
from ...shared.process import heartbeat
from ...shared.shards.kept import longest_kept_range
from ...shared.source_map import SourceMap
from .descriptions import DESCRIPTIONS
from .framing import PaddedResize, SizeChoice, choose_view, measure_cropping
from .shots import Shot
from .source import SourceReader

PARTS = ("rgb", "overlay", "cameras", "depth", "flow.forward", "motion.dynamic", "motion.sky", "motion.instances")
_CUT = "because `curate` excluded the rest"
_NOT_FROM_SOURCE = "because its source cannot be read again"
SUMMARY_LINES = {
    _CUT: "Of {}, only the frames that `curate` kept are exported.",
    _NOT_FROM_SOURCE: "The frames of {} come from the shards, because there is no video to read them from.",
}
"""The endings of the notes that need no action, each with the line of the summary that counts them."""


class MissingLabels(InputError):
    """A sequence lacks labels that a format needs. It is left out, because another attempt cannot help."""


@dataclass(frozen=True, eq=False)
class Frame:
    """One frame of an exported video. Its labels are resized to the export's resolution on access."""

    number: int
    """The frame's index in the sequence."""
    rgb: UInt8[np.ndarray, "H W 3"]
    clip: AnnotatedClip
    t: int
    """The frame's index in its clip."""
    view: Resize

    @property
    def world_from_cam(self) -> Float64[np.ndarray, "4 4"]:
        assert self.clip.cameras is not None
        return self.clip.cameras.world_from_cam[self.t]

    @property
    def intrinsics(self) -> Float64[np.ndarray, " 4"]:
        assert self.clip.cameras is not None
        return self.view.intrinsics(self.clip.cameras.intrinsics[self.t])

    @property
    def depth(self) -> Float32[np.ndarray, "H W"]:
        """The resized depth, 0 where it is unknown."""
        if (depth := self.clip.depth) is None:
            return np.zeros(self.view.size, np.float32)
        return self.view.depth(depth.z[self.t] * depth.valid[self.t])

    @property
    def flow(self) -> Float32[np.ndarray, "H W 2"] | None:
        """The flow to the next frame. The last frame of each clip has none."""
        flow = self.clip.flow
        return None if flow is None or self.t == len(flow.forward) else self.view.flow(flow.forward[self.t])

    @property
    def dynamic(self) -> Bool[np.ndarray, "H W"]:
        return self._or_zeros(self.clip.motion and self.clip.motion.dynamic, bool)

    @property
    def unknown(self) -> Bool[np.ndarray, "H W"]:
        """The mask of pixels whose motion is unknown. It includes the margins that were cropped for labeling."""
        motion = self.clip.motion
        unknown = self._or_zeros(motion and motion.unknown, bool)
        if motion and isinstance(self.view, PaddedResize):
            unknown |= ~self.view.nearest(np.ones(self.view.source, bool))
        return unknown

    @property
    def may_move(self) -> Bool[np.ndarray, "H W"]:
        """The mask of pixels that move or whose motion is unknown, for formats that have only one motion mask."""
        return self.dynamic | self.unknown

    @property
    def sky(self) -> Bool[np.ndarray, "H W"]:
        return self._or_zeros(self.clip.motion and self.clip.motion.sky, bool)

    @property
    def overlay(self) -> Bool[np.ndarray, "H W"]:
        return self._or_zeros(self.clip.overlay, bool)

    @property
    def instances(self) -> Int32[np.ndarray, "H W"]:
        return self._or_zeros(self.clip.motion and self.clip.motion.instances, np.int32)

    def _or_zeros(self, label: np.ndarray | None, dtype: type) -> np.ndarray:
        return np.zeros(self.view.size, dtype) if label is None else self.view.nearest(label[self.t])


class ExportSequence:
    """Reads a clip or a joined shot at the resolution of the export. `notes` collects warnings for the user."""

    def __init__(
        self, shot: Shot, size: SizeChoice, sources: SourceReader, *, even: bool, undistort: bool = True
    ) -> None:
        """Reads the metadata of a clip or shot, and works out how its frames are resized for the export.

        Args:
            shot: The clips to export.
            size: The size of the exported frames.
            sources: Reads the frames from the source video, unless the size is `stored`.
            even: Whether to crop the frames to an even width and height, which H.264 video needs.
            undistort: Whether to remove the lens distortion that was estimated when the clips were joined.
        """
        self.shot = shot
        self.k1 = 0.0 if undistort else shot.world.piece.k1
        """The radial distortion of the exported frames, in OpenCV's model."""
        self._undistort = undistort
        self._undistortion = shot.world.undistortion if undistort else None

        self.name = shot.name
        self.num_frames = shot.num_frames
        first_clip = shot.world.read(shot.rows[0], ("rgb",))
        self.fps = shot.fps if len(shot.rows) > 1 else first_clip.fps
        self.caption = first_clip.caption
        self.source = first_clip.source

        self.format_facts: dict[str, float] = {}
        """What a reader must know about the written files. A format adds it here, for the sequence's description."""
        self.notes: list[str] = []
        for row in shot.rows:
            if longest_kept_range(row):
                frames = f"frames {row['first_frame']} to {row['last_frame']} of the source"
                self.notes.append(f"clip {row['clip_id']} was cut to {frames}, {_CUT}")
        if (len(shot.rows) > 1 or not first_clip.has_one_rate) and not shot.is_evenly_timed:
            self.notes.append(
                f"the frames of this shot are unevenly spaced in time, at a mean of {self.fps:g} fps; "
                f"with `--format`, its file in {DESCRIPTIONS}/ lists their times as `seconds`"
            )

        self._has_video = _has_source_video(first_clip)
        self._source_error: InputError | None = None
        self._sources = None if size.is_stored or "generate" in first_clip.provenance else sources
        stored_size = first_clip.shape[1:]
        stored_map = first_clip.source_map or SourceMap.centered(stored_size, stored_size)
        try:
            stored_map = self._sources.find_map(first_clip) if self._sources else stored_map
        except InputError as error:
            self._fall_back_to_stored_frames(error)

        # Undistortion keeps the size of the labeled region, but it moves the margins around that region.
        exported_map = self._undistortion.extend_source_map(stored_map) if self._undistortion else stored_map
        mapping = exported_map if size.is_whole else stored_map
        self.view = choose_view(size, stored_size, mapping if self._sources else None, even=even)
        self.cropping = measure_cropping(size, self.view, stored_map, exported_map)

        wanted = choose_view(size, stored_size, stored_map, even=even).resized
        has_larger_source = all(np.greater(other, stored_size).any() for other in (wanted, stored_map.full_size))
        self._needs_source = has_larger_source or (size.is_whole and self.cropping.labeling > 0)

    @property
    def source_problem(self) -> str | None:
        """Says why frames from the shards stand in for better ones of a video that the user may still have."""
        if self._source_error is None or not (self._has_video and self._needs_source):
            return None
        return (
            f"the source video cannot be read ({self._source_error}). Restore it or, to use the smaller frames in the "
            "shards, add --size stored or --redo"
        )

    @property
    def has_source_frames(self) -> bool:
        """Whether all frames so far were read from the source video, and none from the shards."""
        return self._sources is not None

    def has(self, label: str) -> bool:
        """Returns whether every clip has this label, such as `flow`. Pointmaps count as `depth`."""
        accepted_labels = {label, "points"} if label == "depth" else {label}
        return all(accepted_labels & set(dict(row["annotators"])) for row in self.shot.rows)

    def clips(self, parts: Collection[str] = PARTS) -> Iterator[AnnotatedClip]:
        """Yields the clips at their stored size, with the labels in `parts`. Missing depth is taken from pointmaps."""
        has_depth = all("depth" in dict(row["annotators"]) for row in self.shot.rows)
        for clip in self.shot.clips(parts if has_depth else (*parts, "points"), undistort=self._undistort):
            if clip.depth is None and (points := clip.points) is not None:
                z = np.where(points.valid, points.p_cam[..., 2].clip(min=0), np.float32(0))
                depth = Depth(z=z, valid=z > 0, metric=points.metric, source=points.source, origin=points.origin)
                clip = clip.with_(depth=depth)
            yield clip.with_scale_source(self.shot.scale_source)

    def frames(self, parts: Collection[str] = PARTS) -> Iterator[Frame]:
        """Yields the frames of all clips in order, at the size of the export, with the labels in `parts`."""
        start = 0
        for clip in self.clips(parts):
            for t, image in enumerate(self._read_rgb(clip)):
                heartbeat.report_progress()
                yield Frame(start + t, self.view.rgb(image), clip, t, self.view)
            start += len(clip.rgb)

    def _read_rgb(self, clip: AnnotatedClip) -> UInt8[np.ndarray, "T H W 3"]:
        """Reads the RGB frames for exporting a clip, from the original video if possible.

        With `--size stored`, it returns the dataset's own copy of the frames instead. If the original is unreadable, it
        adds a warning and uses that copy from then on. That copy cannot continue whole frames, so these fail instead.
        """
        if self._sources is None:
            return clip.rgb
        if isinstance(self.view, PaddedResize):
            return self._sources.frames_of_region(clip, self.view.region, self.view.resized, self._undistortion)
        try:
            return self._sources.frames(clip, self.view.resized, self._undistortion)
        except InputError as error:
            self._fall_back_to_stored_frames(error)
            return clip.rgb

    def _fall_back_to_stored_frames(self, error: InputError) -> None:
        self._sources = None
        self._source_error = error
        cause = f" ({error}). Restore the video and repeat the command." if self._has_video else ""
        self.notes.append(
            f"the frames come from the shards, which may have a lower resolution, {_NOT_FROM_SOURCE}{cause}"
        )


def _has_source_video(clip: AnnotatedClip) -> bool:
    """Returns False for a generated clip, a scene of a dataset, and a published clip, whose video has no address."""
    is_video = clip.source_map is not None or clip.source.lower().endswith(video.SUFFIXES)
    return is_video and privacy.public_name(clip.source) != clip.source


@dataclass(frozen=True, kw_only=True)
class Format:
    """An export format, such as COLMAP: the function that writes its files, and the labels that it needs."""

    write: Callable[[ExportSequence, Path], None]
    """Writes the files of a sequence into a folder that stands for the root of the export."""
    requires: tuple[str, ...]
    """The labels without which a clip cannot be exported."""
    has_video: bool = True
    undistorts: bool = True
    """Whether a shot's lens distortion is removed. A format that can store it, or has no cameras, keeps the frames."""
    allows_whole: bool = False
    """Whether the format is of use with frames whose margins have no labels, as with `--size whole`."""
    version: int = 3
    """A part of every sequence's fingerprint. Raise it if the same labels and options give other files than before."""
    lists: Mapping[str, Callable[[str, str], dict[str, Any]]] = field(default_factory=dict)
    """The JSON lists for training: by file name, a function that makes an entry from a name and a caption."""
    recaption: Callable[[str, str, str, Path], None] | None = None
    """For a format whose files hold the caption: writes those files again, without the source video.

    It takes the sequence's name, its new caption, the URI of the existing export, and the folder to write to.
    """

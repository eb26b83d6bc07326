"""One video or scene of a source, with everything that the source says about it."""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ...annotate.datasets.readers import capture
from ...annotate.ingest import video_options
from ...shared import files, label_files
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.files import stamps
from ...shared.shards.index import SCORE
from ...shared.video import Video, frame_folder, hash_content, is_frame_folder
from .ranges import advise_renaming

IsRecorded = Callable[[str], bool]
"""Tells whether the dataset folder already has an entry with this `key` or `file_name`."""

_HASHED_FILES = 64
"""A scene of a dataset may have many gigabytes, so its hash is that of its size and of this many of its files."""


@dataclass(frozen=True, kw_only=True)
class Entry:
    """Describes one input of `annotate`, with its metadata: a video, a time range of a video, or a dataset's scene."""

    uri: str
    caption: str = ""
    licence: str = ""
    dataset: str = "video"
    """Selects the reader: `video`, or the kind of the dataset that the scene belongs to."""
    dataset_name: str = ""
    """The value of a list's column `dataset`. The index stores it, so that a mixture can give the dataset a share."""
    split: str = ""
    """The split that a column, a folder or `--split` states for the video; empty if none does."""
    split_source: str = field(default="", compare=False)
    """The file, folder or pattern whose earlier `--split` gave the split, if its origin is `origins.REMEMBERED`."""
    scores: Mapping[str, float] = field(default_factory=dict)
    """Scores from the list, for every clip of the video. `curate` treats them like measured ones."""
    place: str = ""
    """The path of a scene below SOURCE, against which the dataset's exclusions are matched."""
    known_as: str = ""
    """The URI under which the entry was first annotated, if it was moved since. Its clips keep their IDs."""
    start: float = 0.0
    end: float | None = None
    """`start` and `end` are the used range of the video in seconds, as a player shows them; None: to its end."""
    start_frame: int = 0
    end_frame: int | None = None
    """The used range, if a list gives it in frames instead of seconds. `end_frame` is the first frame after it."""
    range_column: str = field(default="", compare=False)
    """The list's column from which the range was read, for error messages."""
    is_kept: bool = False
    """Whether the user has kept this range with `--changed keep`. It lasts until the source lists the range again."""
    fps: float | None = None
    """The rate of a folder of frames or of a raw stream; None: the recipe's or the stream's."""
    listed_fps: float | None = None
    """The rate that a list gives for a video that has its own. The row's frame range is counted at this rate."""
    camera: Mapping[str, Any] = field(default_factory=dict)
    """The fields of `annotate.ingest.video_options.KnownCamera`; empty if the camera is not known."""
    stamp: str = field(default="", compare=False)
    """The file's size and change time when it was last listed. It is empty for a scene without files of its own."""
    signed: str = field(default="", repr=False)
    """The address with its secrets, if it has any. It is stored in the manifest and nowhere else."""
    label_file: str = ""
    """The URI of a file with the video's cameras, and perhaps its depth and masks. It may be `uri` itself."""
    poses_start: int | None = None
    poses_step: int | None = None
    """The frame of the label file's first pose, and the number of frames between two poses, if a list gives them."""
    poses_time: float | None = None
    """The time of the video's first frame on the clock of the poses, if a list gives it."""
    poses_convention: str = ""
    """The words with which a list says how the poses are stored, such as `opengl wxyz`."""
    label_stamps: Sequence[str] = field(default=(), compare=False)
    """A stamp for each of `label_uris`, from when they were last listed."""
    signed_label_file: str = field(default="", repr=False)
    """The counterpart of `signed` for the label file."""
    origins: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The file in the source folder that gave each value, as in `{"caption": "*.txt"}`. See the module `origins`."""

    @property
    def is_change_tracked(self) -> bool:
        """Whether `annotate` detects changes of the content. A scene needs its own file or folder for that."""
        return self.dataset in ("video", "capture") or bool(self.stamp)

    def to_json(self) -> dict[str, Any]:
        """The fields that are set, as the manifest stores them."""
        fields = {name: value for name, value in vars(self).items() if value}
        for name in ("poses_start", "poses_time"):
            if getattr(self, name) == 0:  # unlike an empty cell, it decides how poses are matched to frames
                fields[name] = getattr(self, name)
        return fields

    @property
    def pose_options(self) -> list[object]:
        """How the label file's poses are read and matched to frames. Unused newer options change no stored hash."""
        options: list[object] = [self.poses_start, self.poses_step]
        if self.poses_time is not None or self.poses_convention:
            options += [self.poses_time, self.poses_convention]
        return options

    def match_frames(self, labels: label_files.LabelFile, video: Video) -> label_files.FrameMatch:
        """Finds the pose of each of the video's frames in its label file. Raises InputError if that is not clear."""
        name_numbers = None
        if labels.seconds is not None and video.is_folder and is_frame_folder(video.uri):  # and not an npz file
            name_numbers = frame_folder.read_numbers(frame_folder.list_frames(video.uri))
        return label_files.match_frames(
            labels,
            video.seconds,
            self.poses_start,
            self.poses_step,
            first_timestamp=self.poses_time,
            name_numbers=name_numbers,
        )

    @property
    def label_uris(self) -> list[str]:
        """All files besides the video that may hold its labels. Only the first one has to exist."""
        return [] if self.label_file in ("", self.uri) else label_files.files_of(self.label_file)

    def hash_labels(self) -> str:
        """Hashes the files of camera poses or other labels that were supplied with the video, to detect changes.

        The options that align poses with frames are included. The video is identified by a separate hash, so that new
        labels do not undo its removal or change its split. Raises InputError if a file exists but cannot be read.
        """
        hashes = []
        for uri in self.label_uris:
            try:
                hashes.append(hash_content(uri))
            except files.NotFound:
                hashes.append(None)
        return digest([hashes, *self.pose_options], size=8)

    def hash_content(self) -> str | None:
        """Returns a SHA-256 that identifies the content of the video, COLMAP or nerfstudio capture, or dataset scene.

        A dataset scene is hashed by its total size and a sample of its files, and gives None if it has no files of its
        own. Raises InputError if a file is unusable, and StorageError if access to it is denied.
        """
        if self.dataset == "capture":
            return capture.hash_content(self.uri)
        if self.dataset == "video":
            return hash_content(self.uri)

        uris = list(files.list_files(self.uri)) if self.is_change_tracked else []
        sample = " ".join(map(hash_content, uris[:: len(uris) // _HASHED_FILES + 1]))
        return hashlib.sha256(f"{stamps.size(self.stamp)} {sample}".encode()).hexdigest() if uris else None

    @property
    def tag(self) -> str:
        """The suffix of clip IDs that tells apart the time ranges of one video. It is empty for a whole video."""
        if self.has_frame_range:
            return video_options.frame_range_tag(self.start_frame, self.end_frame)
        return video_options.range_tag(self.start, self.end)

    @property
    def has_frame_range(self) -> bool:
        return self.start_frame > 0 or self.end_frame is not None

    def time_range(self, video: Video) -> tuple[float, float | None]:
        """Returns the start and the end of the used range in seconds since the first frame of the opened video.

        Raises InputError if the video has no frame in that range, or if a rate without a frame range contradicts it.
        """
        fps = self.listed_fps or self.fps
        if fps and not self.has_frame_range and not video_options.has_rate(video, fps):
            raise InputError(
                f"{video.uri}: has {video.fps:.5g} fps, but its column fps says {fps:g}, expected the same rate. "
                "If the column describes another version of the video, rename it. Otherwise, correct it or the video."
            )

        try:
            if self.has_frame_range:
                return video_options.frames_to_seconds(video, self.start_frame, self.end_frame, fps)
            return video_options.from_player_clock(video, self.start, self.end)
        except InputError as error:
            if not self.range_column:
                raise
            raise InputError(f"{str(error).removesuffix('.')}. {advise_renaming(self.range_column)}") from None

    @property
    def key(self) -> str:
        """Identifies the entry by its URI and time range. Entries with the same key are annotated once."""
        return f"{self.uri}#{tag}" if (tag := self.tag) else self.uri

    @property
    def file_name(self) -> str:
        return self.uri.rpartition("/")[2]

    @property
    def user_metadata(self) -> dict[str, Any]:
        """Returns the metadata that the user gave for this video: caption, licence, dataset name, scores and split.

        It applies to all of the video's clips. A capture gives only its licence, its split and any caption, and the
        scene of a dataset only its split, because their readers provide the rest.
        """
        split = {"split": self.split} if self.split else {}
        if self.dataset == "capture":
            return {"licence": self.licence} | ({"caption": self.caption} if self.caption else {}) | split
        if self.dataset != "video":
            return split
        metadata = {"caption": self.caption, "licence": self.licence, "dataset": self.dataset_name or "video"}
        scores = {SCORE + name: score for name, score in self.scores.items()}
        return metadata | scores | split

"""The progress of `annotate`: counted from the files that exist when it starts, then updated after every task."""

import json
import re
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal

from ...shared import files
from ...shared.errors import InputError
from ...shared.process.messages import duration
from ...shared.process.terminal import number
from ..engine.tasks import Done

MAX_EXAMPLES = 3
_MAX_UNUSED = 100
_BEYOND_THRESHOLD = re.compile(r"(?P<score>\w+) \S+ is (?P<side>below|above) (?P<threshold>[^\s;]+)")
"""Matches a reason of `annotate.ingest.screen` without its measured value, so that clips can be counted by reason."""


@dataclass(kw_only=True)
class Progress:
    """Counts of videos, clips and time, including the work that was done before `annotate` resumed."""

    videos: int = 0
    """The videos in the manifest so far."""
    is_listed: bool = True
    """Whether the source has no further videos, so that the totals are true."""
    videos_cut: int = 0
    videos_failed: int = 0
    clips_found: int = 0
    screened: Counter[str] = field(default_factory=Counter)
    """Clips that are screened out, by reason."""
    annotated: int = 0
    outdated: int = 0
    """Finished clips that could not be labeled again, and keep their earlier labels."""
    failed: Counter[str] = field(default_factory=Counter)
    """Clips and videos that were given up, by kind of failure."""
    examples: dict[str, list[str]] = field(default_factory=dict)
    """The first few messages for each reason and kind of failure."""
    videos_partly_used: int = 0
    """Videos that were cut, but are damaged, truncated or unreadable from some frame on."""
    unused: dict[str, str] = field(default_factory=dict)
    """For the first hundred partly used videos, by URI: which part could not be used, and why."""
    video_seconds: float = 0.0
    """The total duration of the annotated clips."""
    open_bytes: int = 0
    """The size of the videos in the batches that were unfinished when `annotate` last started."""
    cut_bytes: int = 0
    """The size of the videos whose number of clips is known or has been extrapolated."""
    cut_clips: int = 0
    """The expected number of clips of the videos in `cut_bytes`."""
    listed_clips: int = 0
    """The part of `cut_clips` that is found already."""
    shards: int = 0
    shards_committed: int = 0
    stage_seconds: dict[str, float] = field(default_factory=dict)
    """The time that workers spent on each stage, and on cutting and packing, without the queue for shared networks."""
    network_seconds: dict[str, float] = field(default_factory=dict)
    """The part of `stage_seconds` in which a network process worked for the workers."""
    network_idle_seconds: float = 0.0
    """The time in which network processes had no call to answer."""
    timed_clips: int = 0
    """The number of clips whose time is in `stage_seconds`."""
    timed_bytes: int = 0
    """The size in bytes of the clips whose time is in `stage_seconds`."""
    clips_per_second: float = 0.0
    """The throughput since `annotate` last started."""
    machines_left_out: dict[str, str] = field(default_factory=dict)
    """The reason why each faulty machine or GPU gets no more tasks, by its name."""
    complete: bool = False
    """Whether all batches are committed."""

    def add_row(self, row: Mapping[str, Any]) -> None:
        """Counts the clip of an index row as labeled, skipped or failed. The counts of videos are not changed."""
        self.clips_found += row.get("num_frames") is not None
        if row["status"] == "annotated":
            self.annotated += 1
            self.outdated += bool(row["reason"])
            self.video_seconds += row["num_frames"] / row["fps"]
        if row["reason"]:
            self.add_reason("screened" if row["status"] == "screened" else "failed", row["source"], row["reason"])

    def add_reason(self, status: Literal["screened", "failed"], source: str, reason: str) -> None:
        """Counts a skipped or failed clip or video under its reason, and keeps the first few messages as examples."""
        kind, message = split_reason(reason)
        (self.screened if status == "screened" else self.failed)[kind] += 1
        examples = self.examples.setdefault(kind, [])
        if len(examples) < MAX_EXAMPLES:
            examples.append(message if source in message else f"{source}: {message}")

    def add_unused(self, source: str, what: str) -> None:
        """Records a video that could be read only in part."""
        self.videos_partly_used += 1
        if len(self.unused) < _MAX_UNUSED:
            self.unused[source] = what

    def add_time(self, kind: str, done: Done) -> None:
        """Adds the timings of a finished task to the totals of each labeling stage."""
        for stage, seconds in done.value.get("wall", {kind: done.seconds}).items():
            self.stage_seconds[stage] = self.stage_seconds.get(stage, 0.0) + seconds
        for stage, seconds in done.value.get("network_wall", {}).items():
            self.network_seconds[stage] = self.network_seconds.get(stage, 0.0) + seconds
        self.network_idle_seconds += done.value.get("network_idle", 0.0)
        if kind == "annotate":
            self.timed_clips += 1
            self.timed_bytes += done.value["bytes"]

    @classmethod
    def find(cls, dataset_folder: str) -> "Progress":
        """Reads the counts that `annotate` saved in a dataset folder. They are 0 if the file is missing or damaged."""
        with suppress(ValueError):
            return cls.read(dataset_folder)
        return cls()

    def restore_timing(self, dataset_folder: str) -> None:
        """Restores the stage timings that an earlier `annotate` command saved in the dataset folder."""
        with suppress(ValueError):
            if (saved := self.read(dataset_folder)).timed_clips:
                self.stage_seconds = saved.stage_seconds
                self.network_seconds = saved.network_seconds
                self.network_idle_seconds = saved.network_idle_seconds
                self.timed_clips = saved.timed_clips
                self.timed_bytes = saved.timed_bytes

    @property
    def clips_settled(self) -> int:
        """The number of clips that need no more work, because they were labeled, skipped or given up."""
        return self.annotated + self.screened.total() + self.failed.total() - self.videos_failed

    @property
    def clips_expected(self) -> int:
        """The number of clips found so far, plus an estimate from the other videos' durations or file sizes."""
        uncut = round((self.open_bytes - self.cut_bytes) * self.cut_clips / max(self.cut_bytes, 1))
        return self.clips_found + max(self.cut_clips - self.listed_clips, 0) + uncut

    @property
    def is_cut(self) -> bool:
        """Whether every video has been cut into clips or has failed, so that the number of clips is known."""
        return self.is_listed and self.videos_cut + self.videos_failed >= self.videos

    def describe_videos(self) -> str:
        return ("" if self.is_listed else "at least ") + number(self.videos, "video")

    def time_left(self) -> str:
        """Estimates the remaining labeling time from the throughput, as a phrase such as "about 5 min left"."""
        clips_left = self.clips_expected - self.clips_settled
        if self.is_cut and clips_left <= 0:
            return "almost done"
        if self.clips_per_second <= 0 or self.cut_clips == 0:
            return "time left unknown"
        share_kept = 1 - self.screened.total() / max(self.clips_found, 1)
        seconds = clips_left * share_kept / self.clips_per_second
        return left(seconds) if self.is_listed else f"at least {duration(seconds)} left"

    def write(self, dataset_folder: str) -> None:
        """Writes `progress.json` for `worldreel status`, and `metrics.prom` for a Prometheus node exporter."""
        with suppress(files.StorageError):
            files.write_whole(files.join(dataset_folder, "progress.json"), json.dumps(vars(self), indent=1).encode())
            files.write_whole(files.join(dataset_folder, "metrics.prom"), self._format_for_prometheus().encode())

    @staticmethod
    def remove(dataset_folder: str) -> None:
        """Removes the files that `write` has saved in a dataset folder."""
        for name in ("progress.json", "metrics.prom"):
            files.remove(files.join(dataset_folder, name))

    @classmethod
    def read(cls, dataset_folder: str) -> "Progress":
        """Reads the labeling progress from a dataset's `progress.json`. Raises InputError if there is none."""
        uri = files.join(dataset_folder, "progress.json")
        try:
            values = json.loads(files.read_bytes(uri))
        except files.NotFound:
            raise InputError(
                f"{dataset_folder}: was not written by worldreel annotate or train; check the path"
            ) from None
        except ValueError:  # an object that was rewritten while it was read
            values = json.loads(files.read_bytes(uri))
        return cls(**values | {name: Counter(values[name]) for name in ("screened", "failed")})

    def _format_for_prometheus(self) -> str:
        """Formats all numeric fields as gauges in the text format of Prometheus."""
        lines: list[str] = []
        for name, value in vars(self).items():
            if name in ("examples", "unused", "machines_left_out"):
                continue
            metric = f"worldreel_{name}"
            lines.append(f"# TYPE {metric} gauge")
            if isinstance(value, dict):
                lines += [
                    f"{metric}{{kind={json.dumps(key, ensure_ascii=False)}}} {value[key]:.3f}" for key in sorted(value)
                ]
            else:
                lines.append(f"{metric} {value if isinstance(value, float) else int(value)}")
        return "\n".join(lines) + "\n"


def describe_left_out(device: str, why: str) -> str:
    """Explains why a machine or a GPU gets no more tasks. `device` is a `tasks.Device` as text."""
    name = device if device.startswith("GPU ") else f"The machine {device}"
    return f"{name} gets no more tasks, because {why}"


def split_reason(reason: str) -> tuple[str, str]:
    """Splits the reason why a clip was skipped or failed into a category for counting, and the message."""
    if beyond := _BEYOND_THRESHOLD.match(reason):
        return f"{beyond['score']} {beyond['side']} {beyond['threshold']}", reason
    kind, _, message = reason.partition(": ")
    return kind, message


def left(seconds: float) -> str:
    """Formats the remaining time, such as `about 12 min left`."""
    return f"about {duration(seconds)} left"

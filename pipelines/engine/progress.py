"""The progress of `annotate`: counted from the files that exist when it starts, then updated after every task."""

import json
import re
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal

from ...shared import files
from ...shared.errors import InputError
from ...shared.process import terminal
from ...shared.process.terminal import number
from .tasks import Done

MAX_EXAMPLES = 3
_MAX_UNUSED = 100
_BEYOND_THRESHOLD = re.compile(r"(?P<score>\w+) \S+ is (?P<side>below|above) (?P<threshold>[^\s;]+)")
"""Matches a reason of `annotate.ingest.screen` without its measured value, so that clips can be counted by reason."""
_SATURATED_SHARE = 0.8
"""Shared networks that are busy for this share of the time are the bottleneck."""
_MAX_NAMED = 4
"""If more workers are busy, their number is shown instead of their files."""
_LIVE_S, _LINE_S = 0.5, 15.0
"""The intervals between updates of a terminal and of a log."""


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
    cut_clips: int = 0
    """The number of clips that the videos which are cut or being cut will give; `cut_bytes` is the size of those videos."""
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
    """Why workers of a machine are left out, by its name."""
    complete: bool = False
    """Whether all batches are committed."""

    def add_row(self, row: Mapping[str, Any]) -> None:
        """Counts one row of the index, but not its video."""
        self.clips_found += row.get("num_frames") is not None
        if row["status"] == "annotated":
            self.annotated += 1
            self.outdated += bool(row["reason"])
            self.video_seconds += row["num_frames"] / row["fps"]
        if row["reason"]:
            self.add_reason("screened" if row["status"] == "screened" else "failed", row["source"], row["reason"])

    def add_reason(self, status: Literal["screened", "failed"], source: str, reason: str) -> None:
        """Counts a clip or video that is not annotated."""
        kind, message = split_reason(reason)
        (self.screened if status == "screened" else self.failed)[kind] += 1
        examples = self.examples.setdefault(kind, [])
        if len(examples) < MAX_EXAMPLES:
            examples.append(message if source in message else f"{source}: {message}")

    def add_unused(self, source: str, what: str) -> None:
        """Counts and names a video that is used only in part."""
        self.videos_partly_used += 1
        if len(self.unused) < _MAX_UNUSED:
            self.unused[source] = what

    def add_time(self, kind: str, done: Done) -> None:
        """Counts the time of a finished task of this kind."""
        for stage, seconds in done.value.get("wall", {kind: done.seconds}).items():
            self.stage_seconds[stage] = self.stage_seconds.get(stage, 0.0) + seconds
        for stage, seconds in done.value.get("network_wall", {}).items():
            self.network_seconds[stage] = self.network_seconds.get(stage, 0.0) + seconds
        self.network_idle_seconds += done.value.get("network_idle", 0.0)
        if kind == "annotate":
            self.timed_clips += 1
            self.timed_bytes += done.value["bytes"]

    def keep_timing(self, out: str) -> None:
        """Takes over the times that were measured before `annotate` resumed."""
        with suppress(ValueError):
            if (before := self.read(out)).timed_clips:
                self.stage_seconds = before.stage_seconds
                self.network_seconds = before.network_seconds
                self.network_idle_seconds = before.network_idle_seconds
                self.timed_clips = before.timed_clips
                self.timed_bytes = before.timed_bytes

    def bottleneck(self) -> str:
        """Sentences that name the device and the stages which take the most time; empty before the first clip."""
        stages = Counter(self.stage_seconds)
        networks = Counter(self.network_seconds)
        if not (self.timed_clips and stages.total()):
            return ""
        per_clip = f"A clip takes a worker {stages.total() / self.timed_clips:.1f} s"
        if not networks.total():
            return f"{per_clip}. The bottleneck is {_slowest(stages)}."
        busy = networks.total() / (networks.total() + self.network_idle_seconds)
        side, seconds = ("shared networks", +networks) if busy >= _SATURATED_SHARE else ("workers", stages - networks)
        return (
            f"{per_clip}, {networks.total() / self.timed_clips:.1f} s of them in the shared networks, which are busy "
            f"{100 * busy:.0f} % of the time. The bottleneck is in the {side}: {_slowest(seconds)}."
        )

    @property
    def clips_settled(self) -> int:
        """Clips that are annotated, screened out or given up."""
        return self.annotated + self.screened.total() + self.failed.total() - self.videos_failed

    @property
    def clips_expected(self) -> int:
        """Clips found so far, and an estimate for the rest: by its duration once a video is opened, and before by its size."""
        uncut = round((self.open_bytes - self.cut_bytes) * self.cut_clips / max(self.cut_bytes, 1))
        return self.clips_found + max(self.cut_clips - self.listed_clips, 0) + uncut

    def describe_videos(self) -> str:
        return ("" if self.is_listed else "at least ") + number(self.videos, "video")

    def lines(self) -> Iterator[str]:
        """The counts as sentences for people."""
        failed_videos = f", {self.videos_failed} failed" if self.videos_failed else ""
        in_part = f", {self.videos_partly_used} used only in part" if self.videos_partly_used else ""
        yield f"{self.describe_videos()}, {self.videos_cut} cut{failed_videos}{in_part}"
        reasons = ", ".join(f"{times} {reason}" for reason, times in self.screened.most_common(4))
        screened = f"{self.screened.total()} screened out" + (f" ({reasons})" if reasons else "")
        yield f"{number(self.clips_found, 'clip')}, {screened}"
        failed = ", ".join(f"{times} {kind}" for kind, times in self.failed.most_common(4))
        yield f"{self.annotated} annotated" + (f", {self.failed.total()} failed ({failed})" if failed else "")
        if self.outdated:
            yield f"{number(self.outdated, 'clip')} kept with earlier labels"
        total = self.shards if self.is_listed else f"at least {self.shards}"
        yield f"{self.shards_committed} of {total} batch{'' if self.shards == 1 else 'es'} committed"

    def time_left(self) -> str:
        """The remaining time as a phrase, estimated from the throughput and the share of clips that passed screening."""
        clips_left = self.clips_expected - self.clips_settled
        if self.is_listed and clips_left <= 0 and self.videos_cut + self.videos_failed >= self.videos:
            return "no clip left"
        if self.clips_per_second <= 0 or self.cut_clips == 0:
            return "time left unknown"
        share_kept = 1 - self.screened.total() / max(self.clips_found, 1)
        seconds = clips_left * share_kept / self.clips_per_second
        return left(seconds) if self.is_listed else f"at least {duration(seconds)} left"

    def write(self, out: str) -> None:
        """Writes `progress.json` for `worldreel status`, and `metrics.prom` for the textfile collector of a node exporter."""
        with suppress(files.StorageError):
            files.write_whole(files.join(out, "progress.json"), json.dumps(vars(self), indent=1).encode())
            files.write_whole(files.join(out, "metrics.prom"), self._prometheus().encode())

    @classmethod
    def read(cls, out: str) -> "Progress":
        """Reads what `write` wrote last. Raises InputError if OUT is not an annotated folder."""
        uri = files.join(out, "progress.json")
        try:
            values = json.loads(files.read_bytes(uri))
        except files.NotFound:
            raise InputError(f"{out}: was not written by worldreel annotate") from None
        except ValueError:  # an object that was rewritten while it was read
            values = json.loads(files.read_bytes(uri))
        return cls(**values | {name: Counter(values[name]) for name in ("screened", "failed")})

    def _prometheus(self) -> str:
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
                lines.append(f"{metric} {float(value):g}")
        return "\n".join(lines) + "\n"


class Display:
    """Shows progress: a live block on a terminal, lines in a log."""

    def __init__(self, out: str, console: Any = None) -> None:
        from rich.console import Console

        self._out = out
        self._console = console or Console(stderr=True)
        self._live: Any = None
        self._began = time.monotonic()
        self._annotated_before: int | None = None
        """The number of clips that were annotated before this command."""
        self._shown = float("-inf")
        self._logged: list[str] = []
        """The last lines in a log."""
        self.trouble = ""
        """What the scheduler is waiting for, such as storage; empty if nothing."""
        self._said: set[str] = set()

    def say_once(self, sentences: Iterable[str]) -> None:
        """Prints those of these sentences that it has not printed before."""
        for sentence in sorted(set(sentences) - self._said):
            self._said.add(sentence)
            self._console.print(terminal.plain(sentence), highlight=False, markup=False, soft_wrap=True)

    def update(self, progress: Progress, doing: Collection[str], workers: int, *, last: bool = False) -> None:
        """Shows the progress now and then; the `last` call writes it too. `doing` has a phrase for each busy worker."""
        now = time.monotonic()
        if self._annotated_before is None:
            self._annotated_before = progress.annotated
        annotated = progress.annotated - self._annotated_before
        if annotated and not progress.clips_per_second:
            seen = terminal.command("worldreel", "look", self._out)
            text = f"first clip annotated after {now - self._began:.1f} s; `{seen}` shows it"
            self._console.print(text, highlight=False, markup=False, soft_wrap=True)
        progress.clips_per_second = annotated / (now - self._began + 1e-9)
        if last or now - self._shown >= (_LIVE_S if self._console.is_terminal else _LINE_S):
            self._shown = now
            activity = [f"{len(doing)} of {workers} workers busy"] if len(doing) > _MAX_NAMED else [*doing]
            if not doing and not annotated and not last:
                activity = ["workers are starting"]
            if annotated and annotated >= 2 * workers:  # the first clip of each worker includes its start
                activity += [f"{progress.clips_per_second * 60:.1f} clips/min", progress.time_left()]
            self._show(progress, ", ".join(activity))
        if last:
            progress.write(self._out)
        if last and self._live is not None:
            self._live.stop()

    def _show(self, progress: Progress, activity: str) -> None:
        has_started = progress.clips_found + progress.videos_failed > 0
        counts = progress.lines() if has_started else [progress.describe_videos()]
        lines = [*counts, *filter(None, [activity, self.trouble])]
        if not self._console.is_terminal:
            if lines != self._logged:  # a log gets a line only if something has changed
                self._console.print("; ".join(lines), highlight=False, soft_wrap=True)
            self._logged = lines
            return
        from rich.console import Group
        from rich.live import Live
        from rich.padding import Padding
        from rich.progress_bar import ProgressBar
        from rich.text import Text

        total = max(progress.clips_expected, 1)
        bar = ProgressBar(total=total, completed=min(progress.clips_settled, total), width=60)
        if self._live is None:
            self._live = Live(console=self._console, refresh_per_second=4)
            self._live.start()
        self._live.update(Group(Padding(bar, 0), *map(Text, lines)))  # a bare bar would not end its line


def describe_left_out(device: str, why: str) -> str:
    """`device` is the text of a `tasks.Device`."""
    name = device if device.startswith("GPU ") else f"the machine {device}"
    return f"{name} is left out, because {why}"


def split_reason(reason: str) -> tuple[str, str]:
    """Kind and message of a reason of the index, which is `kind: message`, or the thresholds that a clip's scores violate."""
    if beyond := _BEYOND_THRESHOLD.match(reason):
        return f"{beyond['score']} {beyond['side']} {beyond['threshold']}", reason
    kind, _, message = reason.partition(": ")
    return kind, message


def _slowest(seconds: Mapping[str, float]) -> str:
    """Names the slowest stages, such as `flow (52 %), followed by depth (30 %) and instances (9 %)`."""
    total = sum(seconds.values())
    first, *others = (f"{stage} ({100 * part / total:.0f} %)" for stage, part in Counter(seconds).most_common(3))
    return f"{first}, followed by {' and '.join(others)}" if others else first


def left(seconds: float) -> str:
    """Formats the remaining time, such as `about 12 min left`."""
    return f"about {duration(seconds)} left"


def duration(seconds: float) -> str:
    """Formats a duration, such as `40 s`, `12 min` or `3.5 hours`."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 90 * 60 else f"{seconds / 3600:,.1f} hours"

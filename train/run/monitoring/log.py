"""The log of a run: metrics.jsonl, events.jsonl, loss.png and a progress bar; TensorBoard and W&B where installed."""

import io
import json
import os
import time
import uuid
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from importlib.util import find_spec
from itertools import accumulate, repeat
from pathlib import Path
from typing import Any

from ....shared import files, video
from ....shared.errors import InputError
from ....shared.files import local_copy
from ....shared.files.paths import AnyPath
from ....shared.process import messages
from ....shared.shards import codecs
from ...config import Logging

Record = dict[str, float | int | str]
UPLOAD_SECONDS = 30.0
"""How often the logs of a run in a bucket are uploaded between checkpoints."""
_FILES = ("metrics.jsonl", "events.jsonl", "loss.png", "wandb-run", "tensorboard/*")
SMOOTHING = 0.9
NEGLIGIBLE_LOSS = 1e-6
"""A loss that stays below this is only listed in the legend. Its curve would flatten the others on a log axis."""
GIF_PX = 640
"""The largest side of a video in TensorBoard, in pixels. Its videos are GIFs, which grow large."""


def check(config: Logging) -> None:
    """Raises InputError if logging to W&B is enabled, but W&B is not installed or the user is not logged in."""
    if not config.wandb:
        return
    if find_spec("wandb") is None:
        raise InputError("logging.wandb is set, but W&B is not installed: pip install wandb")
    import wandb  # pyright: ignore[reportMissingImports]

    if os.environ.get("WANDB_MODE", "online") == "online" and not wandb.login(prompt=False):
        raise InputError(
            "logging.wandb is set, but you are not logged in to W&B: run `wandb login`, or set WANDB_MODE=offline"
        )


class Log:
    """Logs a run's metrics and events to files, to the progress bar, and optionally to TensorBoard and W&B.

    Only the first rank writes (`writes`); the others may log too, without effect. A bucket cannot append, so its logs
    are written to their local copy and uploaded. `check_lock` is called before each upload.
    """

    def __init__(
        self,
        run: AnyPath,
        config: Logging,
        *,
        first_step: int,
        last_step: int,
        writes: bool,
        check_lock: Callable[[], None] = lambda: None,
    ) -> None:
        """Opens a run's log files and trackers, and drops the metrics after `first_step`, where training resumes."""
        self.run = run
        self._check_lock = check_lock
        self._uploader = ThreadPoolExecutor(1, thread_name_prefix="log")
        self._upload: Future[None] | None = None
        self._upload_due = 0.0
        self.writes = writes
        self._drawn_bytes = -1
        self._trackers: list[_TensorBoardTracker | _WandBTracker] = []
        self._bar = messages.ProgressBar() if writes and config.bar else None
        self._last_step = last_step
        if not writes:
            return

        self._local = local_copy.fetch(run, _FILES)
        self._local.mkdir(parents=True, exist_ok=True)
        drop_after(self._local / "metrics.jsonl", first_step)
        self._metrics = (self._local / "metrics.jsonl").open("a")
        self._events = (self._local / "events.jsonl").open("a")

        if config.tensorboard and find_spec("tensorboard"):
            self._trackers.append(_TensorBoardTracker(self._local, first_step))
        if config.wandb:
            self._trackers.append(_WandBTracker(self._local, config.wandb))

    def metrics(self, step: int, record: Record) -> None:
        """Appends the metrics of an optimizer step to metrics.jsonl, and sends them to TensorBoard and W&B if used."""
        if not self.writes:
            return
        self._metrics.write(json.dumps({"step": step, **record}) + "\n")
        self._metrics.flush()
        for tracker in self._trackers:
            tracker.metrics(step, record)
        self.upload_in_background()

    def upload_in_background(self) -> None:
        """Starts to upload the logs of a run in a bucket, unless that was done a moment ago."""
        is_idle = self._upload is None or self._upload.done()
        if self.writes and files.is_remote(self.run) and is_idle and time.monotonic() > self._upload_due:
            self._upload_due = time.monotonic() + UPLOAD_SECONDS
            self._upload = self._uploader.submit(self.upload)  # a lasting error is raised by the next checkpoint

    def upload(self) -> None:
        """Brings the logs in a bucket up to date. Raises InputError if another trainer has taken over."""
        self._check_lock()
        local_copy.send(self.run, _FILES)

    def videos(self, step: int, clips: Sequence[tuple[str, AnyPath]]) -> None:
        """Sends preview videos to TensorBoard and W&B. `clips` has (prompt, MP4 file) pairs in a fixed order."""
        for tracker in self._trackers:
            tracker.videos(step, clips)

    def warn(self, kind: str, text: str, **facts: Any) -> None:
        """Writes an event, and shows its text as a warning."""
        self.event(kind, **facts, message=text)
        if self.writes:
            messages.warning(text)

    def note(self, kind: str, text: str, **facts: Any) -> None:
        """Writes an event, and shows its text as a note."""
        self.event(kind, **facts, message=text)
        if self.writes:
            messages.note(text)

    def event(self, kind: str, **facts: Any) -> None:
        """Appends an event, such as an unreadable clip or a skipped step, to events.jsonl."""
        if not self.writes:
            return
        self._events.write(json.dumps({"time": round(time.time(), 3), "event": kind, **facts}) + "\n")
        self._events.flush()

    def show_progress(self, step: int, text: str) -> None:
        self.show_task(f"Step {step:,} of {self._last_step:,}: {text}", step, self._last_step)

    def show_task(self, text: str, num_done: int, total: int) -> None:
        """Shows the progress of any long work in the run's progress bar."""
        if self._bar is not None:
            self._bar.update(text, float(num_done), float(total))

    def draw(self) -> None:
        """Plots the loss curves as loss.png, if metrics were logged since the last plot."""
        if not self.writes:
            return
        size = (self._local / "metrics.jsonl").stat().st_size
        if size != self._drawn_bytes:
            plot(self._local / "metrics.jsonl", self._local / "loss.png")
            self._drawn_bytes = size

    def close(self) -> None:
        """Closes the log files and trackers, plots the loss curves, and uploads the logs if the run is in a bucket."""
        if not self.writes:
            return
        if self._bar is not None:
            self._bar.close()
        for tracker in self._trackers:
            tracker.close()
        self._metrics.close()
        self._events.close()

        self.draw()
        self._uploader.shutdown()
        self.upload()


def drop_after(path: Path, step: int) -> None:
    """Removes the lines of steps after the checkpoint that is resumed, because those steps are done again."""
    if path.exists():
        kept_lines = (f"{json.dumps(record)}\n" for record in read(path) if int(record["step"]) <= step)
        files.write_whole(path, "".join(kept_lines).encode())


def delete_videos(run: AnyPath, steps: Collection[int]) -> None:
    """Deletes the preview videos of these steps from a run's TensorBoard files, and keeps all other entries."""
    paths = list((local_copy.fetch(run, _FILES) / "tensorboard").glob("events.out.tfevents.*"))
    if not paths:
        return
    if find_spec("tensorboard") is None:
        raise InputError(
            f"{run}/tensorboard: may hold previews of removed clips, which only TensorBoard can take out. "
            "Run `pip install tensorboard`, or delete that folder."
        )
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
    from tensorboard.summary.writer.record_writer import RecordWriter

    for path in paths:
        content = io.BytesIO()
        writer = RecordWriter(content)
        for event in LegacyEventFileLoader(str(path)).Load():
            if event.step not in steps or not any(value.HasField("image") for value in event.summary.value):
                writer.write(event.SerializeToString())
        files.write_whole(path, content.getvalue())
    local_copy.send(run, _FILES)


def read(path: AnyPath) -> list[Record]:
    """Reads a JSON Lines log. It skips invalid lines, such as one that was cut short when the process was killed."""
    lines = path.read_text().splitlines() if path.exists() else []
    return [record for line in lines if (record := _parse_line(line)) is not None]


def plot(metrics: Path, png: Path) -> None:
    """Plots the loss curves of a metrics.jsonl file as a PNG image, with one panel for each kind of training stage.

    Thin lines are the logged values, and thick ones are smoothed. A stage with a single logged step has no panel.
    """
    phases = {
        phase: curves
        for phase, curves in _group_loss_curves(read(metrics)).items()
        if max(map(len, curves.values())) > 1
    }
    if not phases:
        return
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure  # not pyplot: it keeps global state and looks for a display
    from matplotlib.ticker import LogLocator

    width = max(5.0, 4.5 * len(phases))
    figure = Figure(figsize=(width, 5))
    # fixed margins: to find the best ones takes longer than to draw, and this is done at every checkpoint
    margins = {"left": 0.9 / width, "right": 1 - 0.2 / width, "bottom": 0.1, "top": 0.93}
    panels = figure.subplots(1, len(phases), squeeze=False, gridspec_kw={"wspace": 0.2, **margins})[0]

    for panel, (phase, curves) in zip(panels, phases.items()):
        for number, (name, points) in enumerate(sorted(curves.items())):
            steps, values = zip(*points)
            if max(values) < NEGLIGIBLE_LOSS and name != "total":
                panel.plot([], [], linestyle="", label=f"{name} (about 0)")
                continue
            color = "black" if name == "total" else f"C{number % 10}"
            panel.plot(steps, values, linewidth=0.6, alpha=0.4, color=color)
            panel.plot(steps, _smooth(values), linewidth=1.8, color=color, label=name)

        panel.set(xlabel="step", yscale="log")
        panel.minorticks_off()
        panel.yaxis.set_major_locator(LogLocator(subs=(1, 3)))
        panel.yaxis.set_major_formatter("{x:g}")  # typesetting powers of ten takes longer than all else
        panel.set_title(phase, y=1.0)  # a fixed height, which is slow to find
        panel.legend(fontsize="small")

    panels[0].set_ylabel("loss")
    files.write_whole(png, FigureCanvasAgg(figure).print_png)


def _group_loss_curves(records: list[Record]) -> dict[str, dict[str, list[tuple[int, float]]]]:
    """Groups the logged losses into lists of (step, value), by training stage and then by the name of the loss.

    Only positive values are kept, for a log axis. The losses by noise level are left out, because there are too many of
    them for one plot.
    """
    phases: dict[str, dict[str, list[tuple[int, float]]]] = {}
    for record in records:
        for name, value in record.items():
            kind, _, term = name.partition(".")
            if kind == "loss" and "." not in term and isinstance(value, float) and value > 0:
                curves = phases.setdefault(str(record.get("phase", "")), {})
                curves.setdefault(term, []).append((int(record["step"]), value))
    return phases


def _smooth(values: tuple[float, ...]) -> list[float]:
    """Smooths a curve with a debiased exponential moving average.

    Its window is at most a tenth of the curve, so that a short curve does not stay near its large first value.
    """
    decay = min(SMOOTHING, 1 - min(1.0, 10 / len(values)))
    totals = accumulate(values, lambda total, value: decay * total + value)
    weights = accumulate(repeat(1.0), lambda weight, one: decay * weight + one)
    return [total / weight for total, weight in zip(totals, weights)]


def _parse_line(line: str) -> Record | None:
    try:
        return json.loads(line)
    except ValueError:
        return None


class _TensorBoardTracker:
    """Logs metrics and preview videos to TensorBoard.

    When a run resumes, the old entries after `first_step` are hidden, because those steps are trained again.
    """

    def __init__(self, run_folder: Path, first_step: int) -> None:
        from torch.utils.tensorboard import SummaryWriter

        self._writer: Any = SummaryWriter(str(run_folder / "tensorboard"), purge_step=first_step + 1)

    def metrics(self, step: int, record: Record) -> None:
        for name, value in record.items():
            if isinstance(value, int | float):
                self._writer.add_scalar(name.replace(".", "/"), value, step)
        self._writer.flush()

    def videos(self, step: int, clips: Sequence[tuple[str, AnyPath]]) -> None:
        """Logs videos as GIFs, without torch's own `add_video`, which needs one more package to write a GIF."""
        from tensorboard.compat.proto.summary_pb2 import Summary, SummaryMetadata  # pyright: ignore[reportAttributeAccessIssue]

        for number, (prompt, path) in enumerate(clips):
            gif, width, height = _convert_to_gif(path)
            image = Summary.Image(height=height, width=width, colorspace=3, encoded_image_string=gif)
            metadata = SummaryMetadata(summary_description=prompt)
            self._writer.file_writer.add_summary(
                Summary(value=[Summary.Value(tag=f"clips/{number}", image=image, metadata=metadata)]), step
            )
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


def _convert_to_gif(mp4: AnyPath) -> tuple[bytes, int, int]:
    """Converts an MP4 file to a small looping GIF, and returns the GIF's bytes, width and height."""
    from PIL import Image

    frames = [Image.fromarray(frame) for frame in codecs.decode_rgb(mp4.read_bytes())]
    for frame in frames:
        frame.thumbnail((GIF_PX, GIF_PX))
    file = io.BytesIO()
    frames[0].save(
        file, "GIF", save_all=True, append_images=frames[1:], duration=1000 / video.probe(str(mp4)).fps, loop=0
    )
    return file.getvalue(), *frames[0].size


class _WandBTracker:
    """Writes to W&B. The ID of the W&B run is kept in the run folder, so that a resumed training continues there.

    The step is logged as a metric and used as the x axis. W&B's own step cannot go back to a checkpoint: it would drop
    everything up to the step of the crash.
    """

    def __init__(self, run_folder: Path, project: str) -> None:
        import wandb  # pyright: ignore[reportMissingImports]

        id_file = run_folder / "wandb-run"
        if not id_file.exists():
            id_file.write_text(uuid.uuid4().hex)
        self._wandb = wandb
        self._session = wandb.init(
            project=project, name=run_folder.name, dir=str(run_folder), id=id_file.read_text(), resume="allow"
        )
        self._session.define_metric("*", step_metric="step")

    def metrics(self, step: int, record: Record) -> None:
        self._session.log({**record, "step": step})

    def videos(self, step: int, clips: Sequence[tuple[str, AnyPath]]) -> None:
        """Logs preview videos to W&B, each with its prompt as the caption."""
        videos = {
            f"clips/{number}": self._wandb.Video(
                str(local_copy.fetch(path.parent, [path.name]) / path.name), caption=prompt, format="mp4"
            )
            for number, (prompt, path) in enumerate(clips)
        }
        self._session.log({**videos, "step": step})

    def close(self) -> None:
        self._session.finish()

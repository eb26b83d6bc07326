"""`worldreel status`: the progress of an annotation run, as the run last wrote it to its folder."""

import json
from pathlib import Path

from pipelines import old_runs
from pipelines.engine.progress import Progress
from shared import files, terminal
from shared.lock import is_locked

_DETAILS = (
    "all reasons: rows with status failed in shards/*.parquet; the last output of their workers: failures/; when the cause is "
    "mended, run the same command again with --retry failed"
)
_MEND = "to use the rest, replace them by whole copies and run the same command again with --retry failed"


def command(out: str) -> str:
    """The command that shows the progress, to be copied to a shell."""
    return terminal.command("worldreel", "status", out)


def holds_training(out: str) -> bool:
    """Whether the folder is that of a training run."""
    begins = (Path(out) / "checkpoints").is_dir()
    begun = all((Path(out) / name).is_file() for name in ("events.jsonl", "recipe.yaml"))
    return (begins or begun) and not (Path(out) / "shards").exists()


def show(out: str, *, as_json: bool = False) -> None:
    """Print the progress of an annotation or a training. Raises ValueError if OUT holds no run."""
    if holds_training(out):
        from pipelines import training_status  # it imports torch

        training_status.show(out, as_json=as_json)
        return
    out = files.absolute(out)
    progress, is_running = old_runs.count_progress(out) or Progress.read(out), is_locked(out)
    if as_json:
        facts = {"complete": progress.complete, "at_work": is_running, **vars(progress)}
        print(json.dumps(facts, indent=1))
    else:
        print("\n".join(map(terminal.plain, lines(progress, is_running))))


def lines(progress: Progress, is_running: bool) -> list[str]:
    """The progress in words."""
    state = "stopped before its end: run the same command again"
    if is_running:
        state = f"at work, {progress.clips_per_second * 60:.1f} clips/min, {progress.time_left()}"
    elif progress.complete:
        state = "complete"
    failures = [
        f"failed, {kind}: {times}, for example {'; '.join(progress.examples[kind])}"
        for kind, times in progress.failed.most_common(5)
    ]
    unused = [f"not used of {files.printable(uri)}: {what}" for uri, what in progress.unused.items()]
    if more := progress.videos_partly_used - len(unused):
        unused.append(f"and {more} more: rows with `unused` in shards/*.parquet")
    return [
        *progress.lines(),
        state,
        *filter(None, [progress.bottleneck()]),
        *failures,
        *([_DETAILS] if failures else []),
        *unused,
        *([_MEND] if unused else []),
    ]

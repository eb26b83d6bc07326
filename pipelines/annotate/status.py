"""`worldreel status`: the progress of an annotation, as it was last written to OUT."""

import json
from collections.abc import Sequence

from ...shared import files, output, shards
from ...shared.errors import InputError
from ...shared.output import kinds
from ...shared.process import terminal
from ...shared.shards import absent, current
from .. import upgrade
from ..engine import manifest, source_time, sums, tars
from ..engine.progress import Progress, describe_left_out
from ..sources import left_out

_DETAILS = (
    "All reasons are in shards/*.parquet, in the rows with the status failed, and the last output of their workers is in "
    "failures/. After fixing the cause or updating worldreel, run the same command again with --retry failed."
)
_REPAIR = "To use the rest, replace these videos with intact copies and run the same command again with --retry failed."


def command(out: str) -> str:
    """The command that shows the progress, to be copied to a shell."""
    return terminal.command("worldreel", "status", out)


def show(out: str, *, as_json: bool = False) -> None:
    """Prints the progress of an annotation. Raises InputError if the folder holds none."""
    with manifest.remembered(out):
        kind = output.kind_of(out)
        if kind not in (None, kinds.ANNOTATION):
            raise InputError(f"{out}: holds {kind.title}, expected annotated videos or a training run")
        out = files.absolute(out)
        progress = upgrade.count_progress(out) or Progress.read(out)
        is_running = output.is_busy(out, kinds.ANNOTATION)
        time = _count_source_time(out)
        on_left_out = list(left_out.describe_saved(out))
        listing = current.list_shards(files.join(out, "shards"))
        on_absent = absent.describe(listing)
    if as_json:
        facts = {"complete": progress.complete, "at_work": is_running, **vars(progress), "source_time": vars(time)}
        print(json.dumps(facts | {"absent_shards": len(listing.absent)}, indent=1))
    else:
        said = [*lines(progress, is_running, time.lines()), *on_left_out, *filter(None, [on_absent])]
        print("\n".join(map(terminal.plain, said)))


def _count_source_time(out: str) -> source_time.SourceTime:
    """Sums the sources' time over the current tars."""
    record = output.read(out)
    if record is None or tars.RUN not in record.results:  # of an earlier release
        tables = shards.iter_index(out, source_time.COLUMNS) if files.exists(files.join(out, "shards")) else ()
        return source_time.of_rows(row for table in tables for row in table.to_pylist())
    results = [result for key, result in record.results.items() if key.startswith("shards/") and result.is_current]
    time = source_time.SourceTime()
    for of_tar in sums.of_tars(out, results):
        time.add(of_tar["time"])
    return time


def lines(progress: Progress, is_running: bool, on_time: Sequence[str] = ()) -> list[str]:
    """The progress in words. `on_time` says what became of the source's time."""
    state = "Annotation stopped before its end; run the same command again to resume."
    if is_running:
        state = f"Annotation is in progress: {progress.clips_per_second * 60:.1f} clips/min, {progress.time_left()}."
    elif progress.complete:
        state = "The run is complete."
    failures = [
        f"failed, {kind}: {times}, for example {'; '.join(progress.examples[kind])}"
        for kind, times in progress.failed.most_common(5)
    ]
    unused = [f"unused part of {files.printable(uri)}: {what}" for uri, what in progress.unused.items()]
    if more := progress.videos_partly_used - len(unused):
        unused.append(f"The column `unused` in shards/*.parquet names {more} more.")
    return [
        *progress.lines(),
        state,
        *(describe_left_out(machine, why) for machine, why in progress.machines_left_out.items()),
        *on_time,
        *filter(None, [progress.bottleneck()]),
        *failures,
        *([_DETAILS] if failures else []),
        *unused,
        *([_REPAIR] if unused else []),
    ]

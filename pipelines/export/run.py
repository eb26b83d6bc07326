"""`worldreel export`: clips and shots in the formats of other tools.

A worker writes the files of a clip, or of consecutive clips, to a scratch folder and copies them to the destination. The record
`exported/CLIP_ID.json` is written last. Clips whose record is up to date are skipped, so the same command resumes.
"""

import functools
import itertools
import json
import re
import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any

from curate.corpus.find import find_row
from pipelines.curate.kept import ClipFilter, Row, why_none
from pipelines.engine import journal
from pipelines.engine.config import Fleet
from pipelines.engine.parallel import map_tasks
from pipelines.engine.progress import number
from pipelines.engine.tasks import Done, Task, Worker
from pipelines.engine.workers.pool import InlinePool, LocalPool, this_machine
from pipelines.export import shots, viewer
from pipelines.export.formats import single
from pipelines.export.sequence import Format, Sequence, SizeChoice
from pipelines.export.source import SourceReader
from shared import config, files, shards
from shared.errors import InputError
from shared.files.lock import Lock
from shared.process import heartbeat, terminal
from shared.shards.kept import read_kept

SETTINGS, RECORDS = "export.json", "exported"
PROGRESS_EVERY_S = 20.0
SHOWN_NOTES = 10
_IDENTIFYING = ("clip_id", "work_key", "annotators", "caption", "licence")
"""If one of these columns of the index changes, the clip is exported again."""
_WITHOUT_SOURCE = "its source cannot be read again"
"""These words are in the note of a sequence that has the stored frames instead."""


def export(out: str, clip_id: str | None, to: str, *, size: str = "stored", shot: bool = False) -> Path:
    """Writes all labels of one clip, or of its shot, into the new local folder `to`. See `viewer.find_clip` for the default clip.

    Raises InputError if the run does not have the clip, or if `to` exists.
    """
    if files.is_remote(to):
        raise InputError(f"{to}: is no local folder; an export to a bucket needs --format")
    sources = SourceReader(out)
    with files.new_folder(to) as folder:
        sequence = Sequence(viewer.find_shot(out, clip_id, join=shot), _parse_size(size), sources, even=False)
        single.write(sequence, folder)
    journal.record(files.absolute(out), "exported", to=files.absolute(to))
    for note in sequence.notes:
        print(terminal.plain(f"{sequence.name}: {note}"), file=sys.stderr)
    print(terminal.plain(to))
    return Path(to)


def export_all(
    out: str,
    to: str,
    format_name: str,
    *,
    clip_id: str | None = None,
    kept: bool = False,
    commercial: bool = False,
    shot: bool = False,
    size: str = "source",
    workers: int | None = None,
) -> None:
    """Writes the chosen clips in one format to a folder or a bucket, and prints the counts. `shot` joins consecutive clips.

    Raises InputError if no clip is chosen or `to` holds something else, and at the end if some clips could not be exported.
    """
    out, to, format_, size_choice = files.absolute(out), files.absolute(to), _format(format_name), _parse_size(size)
    if format_.has_video and not isinstance(size_choice, str) and (size_choice[0] % 2 or size_choice[1] % 2):
        raise InputError(f"--size {size}: expected an even width and height, which H.264 video needs")
    left_out, settings = Counter[str](), {"format": format_name, "size": size, "shot": shot}
    runs = _chosen_runs(out, clip_id, ClipFilter(kept=kept, commercial=commercial), left_out, shot=shot)
    _check_destination(to, settings)
    count = 1 if clip_id is not None else workers or int(this_machine(with_gpus=False)["CPU"])
    arguments = {"out": out, "to": to, "format_name": format_name, "size": size}
    worker = Worker(factory=f"{__name__}:Exporter", arguments=arguments, kinds=frozenset(("export",)))
    with Lock(to), closing(InlinePool(worker) if count == 1 else LocalPool([worker] * count)) as pool:
        files.write_whole(files.join(to, SETTINGS), json.dumps(settings).encode())
        journal.record(out, "exported", to=to)
        report = _Report(others=set(files.sizes(files.join(to, RECORDS))))
        for task, outcome in map_tasks(pool, _tasks(runs, to, report, SourceReader(out))):
            if isinstance(outcome, Done):
                report.add(outcome.value, is_new=True)
            else:
                report.fail(task, outcome.message)
        for name, entry in format_.lists.items():
            entries = [entry(*sequence) for sequence in sorted(report.captions.items())]
            files.write_whole(files.join(to, name), json.dumps(entries, indent=1).encode())
    report.finish(to, left_out)


def _chosen_runs(
    out: str, clip_id: str | None, which: ClipFilter, left_out: Counter[str], *, shot: bool
) -> Iterator[list[Row]]:
    """The index rows of the clips that are exported together. Raises InputError at once if there are none."""
    rows = which.rows(out, left_out)
    runs = shots.consecutive(rows) if shot else ([row] for row in rows)
    if clip_id is None:
        if (first := next(runs, None)) is None:
            raise InputError(f"{out}: no clip can be exported ({why_none(left_out)})")
        return itertools.chain([first], runs)
    row = find_row(out, clip_id)
    if (run := next((run for run in runs if shots.has_clip(run, clip_id)), None)) is None:
        raise InputError(f"{out}: clip {clip_id} is left out ({row['reason'] or 'by --kept or --commercial'})")
    left_out.clear()  # the user did not ask for the other clips
    return iter([run])


def _format(name: str) -> Format:
    return import_module(f"pipelines.export.formats.{name}").FORMAT


def _parse_size(text: str) -> SizeChoice:
    if text == "source" or text == "stored":
        return text
    found = re.fullmatch(r"(\d{2,4})x(\d{2,4})", text)
    if found is None or min(int(found[1]), int(found[2])) < 16:
        raise InputError(
            f"--size {text}: expected source, stored, or WIDTHxHEIGHT from 16 to 9999 pixels, such as 1280x720"
        )
    return int(found[2]), int(found[1])


def _check_destination(to: str, settings: dict[str, Any]) -> None:
    if files.exists(uri := files.join(to, SETTINGS)):
        if (before := files.read_bytes(uri).decode(errors="replace")) != json.dumps(settings):
            raise InputError(
                f"{to}: holds an export with other options ({before[:200]}); repeat them, or choose a new folder"
            )
    elif files.exists(to) and not (
        files.is_folder(to) and all(name.startswith("lock") for name in files.list_folder(to))
    ):
        raise InputError(f"{to}: holds other files, expected a new or empty folder, or an earlier run of this command")
    files.check_writable(to)


@dataclass
class _Report:
    """Counts the outcomes, and tells the user the first notes and failures."""

    others: set[str]
    """The records in the destination that belong to no chosen clip."""
    captions: dict[str, str] = field(default_factory=dict)
    """By the name of each exported sequence."""
    new: int = 0
    old: int = 0
    notes: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    shown_at: float = field(default_factory=time.monotonic)

    def add(self, record: dict[str, Any], *, is_new: bool) -> None:
        for sequence in record["sequences"]:
            self.captions[sequence["name"]] = sequence["caption"]
            if is_new:
                self.new += len(sequence["clips"])
            else:
                self.old += len(sequence["clips"])
            for note in sequence["notes"]:
                self.notes += 1
                if self.notes <= SHOWN_NOTES:
                    print(terminal.plain(f"{sequence['name']}: {note}"), file=sys.stderr)
        if time.monotonic() - self.shown_at > PROGRESS_EVERY_S:
            self.shown_at = time.monotonic()
            print(f"{number(self.new + self.old, 'clip')} so far", file=sys.stderr)

    def fail(self, task: Task, reason: str) -> None:
        if self.failures.total() < SHOWN_NOTES:
            print(terminal.plain(f"{task.key}: {reason}"), file=sys.stderr)
        self.failures[reason] += len(task.arguments["rows"])

    def finish(self, to: str, left_out: Counter[str]) -> None:
        """Prints the counts. Raises InputError if a clip failed."""
        counts = [f"{self.old} there before", f"{self.failures.total()} failed"]
        counts += [f"{count} left out ({reason})" for reason, count in left_out.most_common()]
        lines = [f"{number(self.new, 'clip')} exported to {to}, {', '.join(counts)}"]
        if len(self.captions) < self.new + self.old:
            lines.append(f"The clips are joined into {number(len(self.captions), 'shot')}.")
        if self.notes > SHOWN_NOTES:
            lines.append(f"All {self.notes} notes are in the records under {files.join(to, RECORDS)}.")
        if self.others:
            lines.append(
                f"The files of {number(len(self.others), 'clip')} that this command did not choose remain there."
            )
        print("\n".join(map(terminal.plain, lines)))
        if self.failures:
            ((reason, _),) = self.failures.most_common(1)
            failed = number(self.failures.total(), "clip")
            raise InputError(f"{to}: {failed} could not be exported ({reason}); the same command tries again")


def _tasks(runs: Iterable[list[Row]], to: str, report: _Report, sources: SourceReader) -> Iterator[Task]:
    """A task for each run of clips whose record is missing or out of date. The other runs are reported as done."""
    timeout_s = Fleet().clip_timeout_s
    for rows in runs:
        key, digest = rows[0]["clip_id"], config.digest([[row[name] for name in _IDENTIFYING] for row in rows])
        uri = files.join(to, RECORDS, name := f"{key}.json")
        if name in report.others:
            report.others.remove(name)
            record = json.loads(files.read_bytes(uri))
            if record["digest"] == digest and not _has_other_source(record, rows[0]["source"], sources):
                report.add(record, is_new=False)
                continue
            files.remove(uri)
        arguments = {"rows": rows, "digest": digest, "uri": uri}
        yield Task(kind="export", key=key, shard=rows[0]["shard"], arguments=arguments, timeout_s=timeout_s)


def _has_other_source(record: dict[str, Any], source: str, sources: SourceReader) -> bool:
    """Whether the source has moved since the export, or could not be read then and has changed since."""
    if any(sequence["source"] != source for sequence in record["sequences"]):
        return True
    return _lacks_source(record) and record.get("source_stamp") != sources.stamp(source)


def _lacks_source(record: dict[str, Any]) -> bool:
    return any(_WITHOUT_SOURCE in note for sequence in record["sequences"] for note in sequence["notes"])


class Exporter:
    """The worker. It is called with the index rows of consecutive clips, and returns their record."""

    def __init__(self, *, out: str, to: str, format_name: str, size: str) -> None:
        self._read, self._to = functools.partial(read_kept, shards.folder_of(out)), to
        self._format, self._sources = _format(format_name), SourceReader(out)
        self._size: SizeChoice = _parse_size(size)

    def __call__(self, task: Task) -> dict[str, Any]:
        written = [self._write(shot) for shot in shots.join_clips(task.arguments["rows"], self._read)]
        record = {"digest": task.arguments["digest"], "sequences": written}
        if _lacks_source(record):
            record["source_stamp"] = self._sources.stamp(written[0]["source"])
        files.write_whole(task.arguments["uri"], json.dumps(record, indent=1).encode())
        return record

    def _write(self, shot: shots.Shot) -> dict[str, Any]:
        sequence = Sequence(shot, self._size, self._sources, even=self._format.has_video)
        if missing := [label for label in self._format.requires if not sequence.has(label)]:
            raise InputError(f"has no {' and no '.join(missing)}, which this format needs")
        with files.scratch_folder() as scratch:
            self._format.write(sequence, Path(scratch))
            for path in filter(Path.is_file, sorted(Path(scratch).rglob("*"))):
                heartbeat.move_on()
                with open(path, "rb") as file:
                    uri = files.join(self._to, path.relative_to(scratch).as_posix())
                    files.write_whole(uri, functools.partial(shutil.copyfileobj, file))
        columns = ("clip_id", "first_frame", "last_frame", "num_frames", "degenerate", "licence", "annotator_licences")
        return {
            "name": sequence.name,
            "source": sequence.source,
            "caption": sequence.caption,
            "height": sequence.view.size[0],
            "width": sequence.view.size[1],
            "fps": sequence.fps,
            "metric": shot.metric,
            "clips": [{name: row[name] for name in columns} for row in shot.rows],
            "joins": [
                {name: value for name, value in vars(join).items() if isinstance(value, float)} for join in shot.joins
            ],
            "notes": [shot.refusal, *sequence.notes] if shot.refusal else sequence.notes,
        }

"""`worldreel export`: writes clips and shots in the formats of other tools.

Workers stage the files of each clip, and this process commits them. Clips that are up to date are skipped, so the same command
resumes an interrupted export.
"""

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path

from ...curate.find import find_row
from ...shared import config, files, output, scale
from ...shared.errors import InputError
from ...shared.output import WorseResult, kinds
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards.index import SCORE
from ..curate.kept import ClipFilter, Row, why_none
from ..engine import journal
from ..engine.config import Fleet
from ..engine.parallel import map_tasks
from ..engine.tasks import Done, Task, Worker
from ..engine.workers.pool import InlinePool, LocalPool, this_machine
from . import shots, upgrade, viewer
from .folder import ExportFolder, key_of, splits_file
from .formats import single
from .origin import ALL_SHARDS, MOTION, SOURCE_VIDEO, Origin, find_inputs
from .report import Report, show_units
from .sequence import Sequence
from .source import SourceReader
from .worker import Exporter, load_format, parse_size

_IGNORED_COLUMNS = (SCORE, "embedding")
"""Prefixes of the index columns that no format exports, so that their changes outdate no export."""


def export(out: str, clip_id: str | None, to: str, *, size: str = "stored", shot: bool = False) -> Path:
    """Writes all labels of one clip, or of its shot, into the local folder `to`. See `viewer.find_clip` for the default clip.

    Raises InputError if the dataset does not have the clip, or if `to` holds another clip.
    """
    if files.is_remote(to):
        raise InputError(f"{to}: is not a local folder. To export to a bucket, add --format.")
    origin = Origin(out)
    with output.write(to, kinds.CLIP_EXPORT, inputs=[origin.folder]) as target:
        sequence = Sequence(viewer.find_shot(out, clip_id, join=shot), parse_size(size), SourceReader(out), even=False)
        row = origin.with_split(sequence.shot.rows[0])
        if other := target.results.keys() - {row["clip_id"]}:
            raise InputError(f"{to}: holds the export of another clip, {min(other)}; choose another folder")
        options = config.digest([size, shot])
        if any(result.fingerprint != options for result in target.results.values()):
            raise InputError(f"{to}: holds an export with other options (--size or --shot); choose another folder")
        single.write(sequence, Path(staging := target.staging()))
        contents = output.staged_files(staging) | splits_file({sequence.name: row["split"]})
        inputs = _find_inputs(origin, [row], shot=shot, has_source_frames=sequence.has_source_frames)
        upgrade.record_inputs(target, row["clip_id"], size)
        target.put(row["clip_id"], options, contents, output.made_with(inputs))
    journal.record(files.absolute(out), "exported", to=files.absolute(to))
    messages.result(f"Exported {sequence.name} with all its labels to {to}.")
    for note in sequence.notes:
        messages.warning(f"{sequence.name}: {note}")
    show_units({sequence.shot.scale_source: len(sequence.shot.rows)})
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
    motion: bool = True,
    workers: int | None = None,
) -> None:
    """Writes clips in one format to a folder or a bucket, and prints the result. `shot` joins consecutive clips.

    Clips that an export with the same dataset and filters wrote earlier, and that it no longer includes, are deleted.
    Raises InputError if no clip passes the filters, if `to` holds something else, or if some clips could not be exported.
    """
    out = files.absolute(out)
    format_ = load_format(format_name, motion=motion)
    pixels = parse_size(size)
    if format_.has_video and not isinstance(pixels, str) and (pixels[0] % 2 or pixels[1] % 2):
        raise InputError(f"--size {size}: expected an even width and height, which H.264 video needs")
    report = Report(filtered=Counter())
    groups = _chosen_groups(out, clip_id, ClipFilter(kept=kept, commercial=commercial), report.filtered, shot=shot)
    origin = Origin(out)
    count = 1 if clip_id is not None else workers or int(this_machine(with_gpus=False)["CPU"])
    arguments = {"out": out, "format_name": format_name, "size": size, "motion": motion}
    worker = Worker(factory=f"{Exporter.__module__}:Exporter", arguments=arguments, kinds=frozenset(("export",)))
    with (
        output.write(to, kinds.EXPORT, inputs=[origin.folder]) as target,
        closing(InlinePool(worker) if count == 1 else LocalPool([worker] * count)) as pool,
        messages.ProgressBar() as bar,
    ):
        folder = ExportFolder(target, {"format": format_name, "size": size, "shot": shot}, format_)
        journal.record(out, "exported", to=files.absolute(to))
        request = config.digest([out, clip_id, kept, commercial])
        update = _Update(origin, folder, report, request, has_motion=format_name == "npz" and motion)
        for task, outcome in map_tasks(pool, update.plan(groups)):
            if isinstance(outcome, Done):
                update.commit(task, outcome.value)
            else:
                update.fail(task, outcome.message)
            done = report.new + report.old
            bar.update(f"Exporting: {number(done, 'clip')} done", done, None)
        update.finish()
    report.show(to)


class _Update:
    """Brings an export up to date with its dataset. `request` is a hash of the dataset's path and of the filters."""

    def __init__(self, origin: Origin, folder: ExportFolder, report: Report, request: str, *, has_motion: bool) -> None:
        self._origin = origin
        self._folder = folder
        self._report = report
        self._request = request
        self._has_motion = has_motion
        self._unrequested = folder.list_keys()
        self._shot_keys: dict[str, str] = {}
        """With `--shot`, the key of the result that holds each clip."""

    def plan(self, groups: Iterable[list[Row]]) -> Iterator[Task]:
        """Yields a task for each group of clips that is missing or outdated, and counts the other groups."""
        folder = self._folder
        timeout_s = Fleet().clip_timeout_s
        sources = SourceReader(self._origin.out)
        for group in groups:
            rows = [self._origin.with_split(_without_ignored(row, needed=scale.COLUMNS)) for row in group]
            first = rows[0]
            fingerprint = self._origin.fingerprint(map(_without_ignored, rows), folder.settings, folder.format.version)
            self._unrequested.discard(key := key_of(first["clip_id"]))
            if folder.settings["shot"]:
                self._shot_keys |= {row["clip_id"]: key for row in rows}
            if folder.target.is_up_to_date(key, fingerprint):
                description = folder.update_description(key, rows)
                if "source_stamp" not in description or description["source_stamp"] == sources.stamp(first["source"]):
                    self._report.add(description, is_new=False)
                    continue
            arguments = {"rows": rows, "fingerprint": fingerprint, "staging": folder.target.staging()}
            yield Task(
                kind="export", key=first["clip_id"], batch=first["shard"], arguments=arguments, timeout_s=timeout_s
            )

    def commit(self, task: Task, description: Row) -> None:
        """Commits the files of a finished task, unless the existing files are better."""
        key = key_of(task.key)
        rows, fingerprint, staging = (task.arguments[name] for name in ("rows", "fingerprint", "staging"))
        settings = self._folder.settings
        has_source_frames = settings["size"] != "stored" and "source_stamp" not in description
        inputs = _find_inputs(self._origin, rows, shot=settings["shot"], has_source_frames=has_source_frames)
        if self._has_motion:
            inputs.add(MOTION)
        try:
            if description["sequences"]:
                facts = {"choice": self._request, "labels": _find_labels(rows), **output.made_with(inputs)}
                self._folder.commit_clips(key, fingerprint, staging, description, facts)
            self._report.add(description, is_new=True)
        except WorseResult as worse:
            files.remove_folder(staging)
            if self._folder.has_same_frames(key, description):
                self._report.add(self._folder.update_description(key, rows), is_new=False)
                self._report.not_updated[worse.lost] += len(rows)
            else:
                self.fail(task, f"its earlier export was kept, because a new one would lack {worse.lost}")

    def fail(self, task: Task, reason: str) -> None:
        """Counts the clips of a task as failed. An earlier export of them stays in the format's lists."""
        self._report.failures |= {row["clip_id"]: reason for row in task.arguments["rows"]}
        self._report.list_sequences(self._folder.read_description(key_of(task.key)))

    def finish(self) -> None:
        """Deletes the clips that the same request no longer includes, and writes the lists."""
        results = self._folder.target.results
        dropped = {key for key in self._unrequested if results[key].facts.get("choice") == self._request}
        if dropped and self._origin.is_partial:  # these clips may only be absent
            for key in dropped:
                self._report.list_sequences(self._folder.read_description(key))
            dropped.clear()
        for key in sorted(dropped) if self._shot_keys else ():  # a shot gets a new key if its first clip changes
            if lost := self._folder.find_lost_by_regrouping(key, self._shot_keys):
                dropped.remove(key)
                self._report.not_updated[WorseResult(self._folder.target.folder, lost).lost] += 1
        self._folder.commit_lists(self._report.captions, dropped)
        self._report.deleted = len(dropped)
        self._report.remaining = len(self._unrequested - dropped)


def _without_ignored(row: Row, needed: tuple[str, ...] = ()) -> Row:
    return {name: value for name, value in row.items() if name in needed or not name.startswith(_IGNORED_COLUMNS)}


def _find_labels(rows: list[Row]) -> list[str]:
    stored = {part["name"].partition(".")[0] for row in rows for part in row["parts"]}
    return sorted(stored & {"cameras", "depth", "flow", "motion"})


def _find_inputs(origin: Origin, rows: list[Row], *, shot: bool, has_source_frames: bool) -> set[str]:
    """The optional inputs with which these clips were exported."""
    inputs = set.intersection(*map(find_inputs, rows))
    if has_source_frames:
        inputs.add(SOURCE_VIDEO)
    if shot and not origin.is_partial:
        inputs.add(ALL_SHARDS)
    return inputs


def _chosen_groups(
    out: str, clip_id: str | None, which: ClipFilter, left_out: Counter[str], *, shot: bool
) -> Iterator[list[Row]]:
    """The index rows of the clips that are exported together. Raises InputError at once if there are none."""
    rows = which.rows(out, left_out)
    groups = shots.consecutive(rows) if shot else ([row] for row in rows)
    if clip_id is None:
        if (first := next(groups, None)) is None:
            raise InputError(f"{out}: no clip can be exported ({why_none(left_out)})")
        return itertools.chain([first], groups)
    row = find_row(out, clip_id)
    if (group := next((each for each in groups if shots.has_clip(each, clip_id)), None)) is None:
        raise InputError(f"{out}: clip {clip_id} is left out ({row['reason'] or 'by --kept or --commercial'})")
    left_out.clear()  # the user did not ask for the other clips
    return iter([group])

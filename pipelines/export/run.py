"""`worldreel export`: clips and shots in the formats of other tools.

A worker stages the files of a clip, or of consecutive clips. They are committed together with `exported/CLIP_ID.json`, which
describes them. Clips that are up to date are skipped, so the same command resumes.
"""

import functools
import itertools
import json
import logging
import re
import shutil
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from importlib import import_module
from pathlib import Path
from typing import Any

from ...curate.find import find_row
from ...shared import config, files, output, shards
from ...shared.errors import InputError
from ...shared.output import Output, Result, WorseResult, kinds
from ...shared.process import heartbeat, terminal
from ...shared.process.terminal import number
from ...shared.shards.index import SCORE
from ...shared.shards.kept import read_kept
from ..curate.kept import ClipFilter, Row, why_none
from ..engine import journal
from ..engine.config import Fleet
from ..engine.parallel import map_tasks
from ..engine.tasks import Done, Task, Worker
from ..engine.workers.pool import InlinePool, LocalPool, this_machine
from . import shots, upgrade, viewer
from .formats import single
from .origin import ALL_SHARDS, MOTION, SOURCE_VIDEO, Origin, find_inputs
from .sequence import Format, Sequence, SizeChoice
from .source import SourceReader

log = logging.getLogger(__name__)


SETTINGS = "export.json"
RECORDS = "exported"
SPLITS = "splits.json"
_LISTS = "lists"
"""The key of the result with the files that list many clips."""
PROGRESS_EVERY_S = 20.0
SHOWN_NOTES = 10
_IGNORED_COLUMNS = (SCORE, "embedding")
"""Prefixes of the index columns that no format exports, so that their changes outdate no export."""


def export(out: str, clip_id: str | None, to: str, *, size: str = "stored", shot: bool = False) -> Path:
    """Writes all labels of one clip, or of its shot, into the local folder `to`. See `viewer.find_clip` for the default clip.

    Raises InputError if OUT does not have the clip, or if `to` holds another clip.
    """
    if files.is_remote(to):
        raise InputError(f"{to}: is no local folder; an export to a bucket needs --format")
    origin = Origin(out)
    with output.write(to, kinds.CLIP_EXPORT, inputs=[origin.folder]) as target:
        sequence = Sequence(viewer.find_shot(out, clip_id, join=shot), _parse_size(size), SourceReader(out), even=False)
        row = origin.with_split(sequence.shot.rows[0])
        if other := target.results.keys() - {row["clip_id"]}:
            raise InputError(f"{to}: holds the export of another clip, {min(other)}; choose another folder")
        options = config.digest([size, shot])
        if any(result.fingerprint != options for result in target.results.values()):
            raise InputError(f"{to}: holds an export with other options (--size or --shot); choose another folder")
        single.write(sequence, Path(staging := target.staging()))
        contents = output.staged_files(staging) | _splits_file({sequence.name: row["split"]})
        inputs = _find_inputs(origin, [row], shot=shot, has_source_frames=sequence.has_source_frames)
        upgrade.record_inputs(target, row["clip_id"], size)
        target.put(row["clip_id"], options, contents, output.made_with(inputs))
    journal.record(files.absolute(out), "exported", to=files.absolute(to))
    for note in sequence.notes:
        log.warning(terminal.plain(f"{sequence.name}: {note}"))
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
    motion: bool = True,
    workers: int | None = None,
) -> None:
    """Writes the chosen clips in one format to a folder or a bucket, and prints the counts. `shot` joins consecutive clips.

    Clips that the same choice exported before and no longer takes are deleted, unless OUT is a partial copy. Those of
    another OUT or choice remain.
    Raises InputError if no clip is chosen or `to` holds something else, and at the end if some clips could not be exported.
    """
    out = files.absolute(out)
    to = files.absolute(to)
    format_ = _format(format_name, motion=motion)
    size_choice = _parse_size(size)
    if format_.has_video and not isinstance(size_choice, str) and (size_choice[0] % 2 or size_choice[1] % 2):
        raise InputError(f"--size {size}: expected an even width and height, which H.264 video needs")
    left_out = Counter[str]()
    settings = {"format": format_name, "size": size, "shot": shot}
    groups = _chosen_groups(out, clip_id, ClipFilter(kept=kept, commercial=commercial), left_out, shot=shot)
    origin = Origin(out)
    count = 1 if clip_id is not None else workers or int(this_machine(with_gpus=False)["CPU"])
    arguments = {"out": out, "format_name": format_name, "size": size, "motion": motion}
    worker = Worker(factory=f"{__name__}:Exporter", arguments=arguments, kinds=frozenset(("export",)))
    with (
        output.write(to, kinds.EXPORT, inputs=[origin.folder]) as target,
        closing(InlinePool(worker) if count == 1 else LocalPool([worker] * count)) as pool,
    ):
        _begin(target, settings, [*format_.lists])
        journal.record(out, "exported", to=to)
        report = _Report()
        choice = config.digest([out, clip_id, kept, commercial])
        others = target.results.keys() - {SETTINGS, _LISTS}
        tasks = _tasks(groups, origin, target, settings, format_.version, report, others)
        for task, outcome in map_tasks(pool, tasks):
            if not isinstance(outcome, Done):
                report.fail(task, outcome.message)
                continue
            has_source_frames = size != "stored" and "source_stamp" not in outcome.value
            inputs = _find_inputs(origin, task.arguments["rows"], shot=shot, has_source_frames=has_source_frames)
            if format_name == "npz" and motion:
                inputs.add(MOTION)
            try:
                _commit_clips(target, task, outcome.value, size, {"choice": choice, **output.made_with(inputs)})
                report.add(outcome.value, is_new=True)
            except WorseResult as worse:
                _keep_existing(target, task, outcome.value, worse.lost, report)
        dropped = {key for key in others if target.results[key].facts.get("choice") == choice}
        if dropped and origin.is_partial:  # these clips may only be absent
            for key in dropped:
                report.list_sequences(_read_sequences(target, key))
            dropped.clear()
        _commit_lists(target, format_, report.captions, dropped)
    report.finish(to, left_out, deleted=len(dropped), remaining=len(others - dropped))


def _find_inputs(origin: Origin, rows: list[Row], *, shot: bool, has_source_frames: bool) -> set[str]:
    """The optional inputs with which these clips were exported."""
    inputs = set.intersection(*map(find_inputs, rows))
    if has_source_frames:
        inputs.add(SOURCE_VIDEO)
    if shot and not origin.is_partial:
        inputs.add(ALL_SHARDS)
    return inputs


def _commit_clips(target: Output, task: Task, record: Row, size: str, facts: Mapping[str, Any]) -> None:
    """Commits the files that a worker has staged. Raises WorseResult if the existing files are better."""
    key = _key(task.key)
    contents = output.staged_files(task.arguments["staging"]) | {key: _to_json(record)}
    upgrade.adopt_exported(target, key, contents, marker=_LISTS)
    upgrade.record_inputs(target, key, size)
    existing = target.results.get(key, Result())
    if not any(files.exists(target.uri(name)) for name in existing.files if name != key):
        target.commit({key: None})  # only the description is left, so there is nothing to protect
    target.put(key, task.arguments["fingerprint"], contents, {**facts, "splits": _splits_of(record["sequences"])})


def _keep_existing(target: Output, task: Task, record: Row, lost: str, report: "_Report") -> None:
    """Discards the staged files of clips whose existing export is better. Only a new split is taken over.

    The clips count as failed if the existing export lacks files, or has other frames than were asked for.
    """
    files.remove_folder(task.arguments["staging"])
    key = _key(task.key)
    existing = target.results[key]
    sequences = _read_sequences(target, key)
    if not target.is_whole(existing) or _frame_ranges(sequences) != _frame_ranges(record["sequences"]):
        report.list_sequences(sequences)
        report.fail(task, f"its earlier export was kept, because a new one would lack {lost}")
        return
    for old, new in zip(sequences, record["sequences"]):
        old["split"] = new["split"] or old.get("split")
    description = json.loads(files.read_bytes(target.uri(key))) | {"sequences": sequences}
    if (splits := _splits_of(sequences)) != existing.facts.get("splits"):
        updated = replace(existing, fingerprint="outdated", facts={**existing.facts, "splits": splits})
        target.commit({key: updated}, {key: _to_json(description)})
    report.add(description, is_new=False)
    report.not_updated[lost] += len(task.arguments["rows"])


def _read_sequences(target: Output, key: str) -> list[dict[str, Any]]:
    """The descriptions of the sequences of an exported result; none if the user has deleted that file."""
    uri = target.uri(key)
    return json.loads(files.read_bytes(uri))["sequences"] if files.exists(uri) else []


def _frame_ranges(sequences: Iterable[Row]) -> list[list[tuple[int, int]]]:
    return [[(clip["first_frame"], clip["last_frame"]) for clip in each["clips"]] for each in sequences]


def _splits_of(sequences: Iterable[Row]) -> dict[str, str | None]:
    return {each["name"]: each["split"] for each in sequences}


def _begin(target: Output, settings: dict[str, Any], lists: list[str]) -> None:
    """Writes the options. Raises InputError if the folder has an export with other ones, or a list of the user's."""
    uri = target.uri(SETTINGS)
    text = json.dumps(settings)
    before = (
        files.read_bytes(uri).decode(errors="replace") if SETTINGS in target.results and files.exists(uri) else text
    )
    if before != text:
        advice = "repeat them, or choose a new folder"
        raise InputError(f"{target.folder}: holds an export with other options ({before[:200]}); {advice}")
    target.check_names([SPLITS])
    upgrade.adopt_exported(target, _LISTS, lists, marker=SETTINGS)
    target.check_names(lists)
    target.put(SETTINGS, config.digest(settings), {SETTINGS: text.encode()})


def _commit_lists(target: Output, format_: Format, captions: Mapping[str, str], dropped: set[str]) -> None:
    """Drops these results, and writes the format's lists of the chosen sequences, and the splits of all in the folder."""
    facts = (result.facts for key, result in target.results.items() if key not in dropped)
    splits = dict(sorted(pair for each in facts for pair in each.get("splits", {}).items() if pair[1]))
    contents = _splits_file(splits)
    marks = {name: {"split": split} for name, split in splits.items()}
    for file, entry in format_.lists.items():
        contents[file] = _to_json([entry(name, captions[name]) | marks.get(name, {}) for name in sorted(captions)])
    lists = Result(fingerprint=config.digest([captions, splits]), files=sorted(contents))
    target.commit({**dict.fromkeys(dropped), _LISTS: lists}, contents)


def _splits_file(splits: Mapping[str, str | None]) -> dict[str, bytes]:
    """The file with the split of each sequence by its name; no file if the clips were not curated."""
    return {SPLITS: _to_json(splits)} if any(splits.values()) else {}


def _key(clip_id: str) -> str:
    return f"{RECORDS}/{clip_id}.json"


def _to_json(value: Any) -> bytes:
    return json.dumps(value, indent=1).encode()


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


def _format(name: str, *, motion: bool) -> Format:
    module = import_module(f"worldreel.pipelines.export.formats.{name}")
    return module.FORMAT if motion else module.WITHOUT_MOTION


def _parse_size(text: str) -> SizeChoice:
    if text == "source" or text == "stored":
        return text
    found = re.fullmatch(r"(\d{2,4})x(\d{2,4})", text)
    if found is None or min(int(found[1]), int(found[2])) < 16:
        raise InputError(
            f"--size {text}: expected source, stored, or WIDTHxHEIGHT from 16 to 9999 pixels, such as 1280x720"
        )
    return int(found[2]), int(found[1])


@dataclass
class _Report:
    """Counts the outcomes, and tells the user the first notes and failures."""

    captions: dict[str, str] = field(default_factory=dict)
    """The caption of each chosen sequence, by its name."""
    held_out: int = 0
    new: int = 0
    old: int = 0
    notes: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    not_updated: Counter[str] = field(default_factory=Counter)
    """The number of clips whose existing files were kept, by what their replacements lacked."""
    shown_at: float = field(default_factory=time.monotonic)

    def list_sequences(self, sequences: Iterable[Row]) -> None:
        """Enters these sequences in the format's lists."""
        self.captions |= {sequence["name"]: sequence["caption"] for sequence in sequences}

    def add(self, record: Mapping[str, Any], *, is_new: bool) -> None:
        self.list_sequences(record["sequences"])
        for sequence in record["sequences"]:
            self.held_out += len(sequence["clips"]) * (sequence["split"] not in (None, "train"))
            if is_new:
                self.new += len(sequence["clips"])
            else:
                self.old += len(sequence["clips"])
            for note in sequence["notes"]:
                self.notes += 1
                if self.notes <= SHOWN_NOTES:
                    log.warning(terminal.plain(f"{sequence['name']}: {note}"))
        if time.monotonic() - self.shown_at > PROGRESS_EVERY_S:
            self.shown_at = time.monotonic()
            log.info(f"{number(self.new + self.old, 'clip')} so far")

    def fail(self, task: Task, reason: str) -> None:
        if self.failures.total() < SHOWN_NOTES:
            log.warning(terminal.plain(f"{task.key}: {reason}"))
        self.failures[reason] += len(task.arguments["rows"])

    def finish(self, to: str, left_out: Counter[str], *, deleted: int, remaining: int) -> None:
        """Prints the counts. Raises InputError if a clip failed."""
        counts = [f"{self.old} there before", f"{self.failures.total()} failed"]
        counts += [f"{count} left out ({reason})" for reason, count in left_out.most_common()]
        lines = [f"{number(self.new, 'clip')} exported to {to}, {', '.join(counts)}"]
        if len(self.captions) < self.new + self.old:
            lines.append(f"The clips are joined into {number(len(self.captions), 'shot')}.")
        if self.notes > SHOWN_NOTES:
            lines.append(f"All {self.notes} notes are in the records under {files.join(to, RECORDS)}.")
        if self.held_out:
            lines.append(f"{files.join(to, SPLITS)} marks {number(self.held_out, 'clip')} as held out from training.")
        if deleted:
            lines.append(f"The files of {number(deleted, 'clip')} that this command no longer chooses were deleted.")
        if remaining:
            lines.append(f"The files of {number(remaining, 'clip')} that this command did not choose remain there.")
        print("\n".join(map(terminal.plain, lines)))
        for lost, count in self.not_updated.items():
            log.warning(
                f"Kept the earlier export of {number(count, 'clip')}, because a new one would lack {lost}. "
                "Restore what is missing and repeat the command, or export to another folder."
            )
        if self.failures:
            ((reason, _),) = self.failures.most_common(1)
            failed = number(self.failures.total(), "clip")
            raise InputError(f"{to}: {failed} could not be exported ({reason}); the same command tries again")


def _tasks(
    groups: Iterable[list[Row]],
    origin: Origin,
    target: Output,
    settings: dict[str, Any],
    version: int,
    report: _Report,
    others: set[str],
) -> Iterator[Task]:
    """Yields a task for each group of clips that is missing or outdated, and reports the rest. Each is taken out of `others`."""
    timeout_s = Fleet().clip_timeout_s
    sources = SourceReader(origin.out)
    for group in groups:
        rows = [{name: value for name, value in row.items() if not name.startswith(_IGNORED_COLUMNS)} for row in group]
        clip_id = rows[0]["clip_id"]
        rows = list(map(origin.with_split, rows))
        fingerprint = origin.fingerprint(rows, settings, version)
        others.discard(key := _key(clip_id))
        if target.is_up_to_date(key, fingerprint):
            record = json.loads(files.read_bytes(target.uri(key)))
            if "source_stamp" not in record or record["source_stamp"] == sources.stamp(rows[0]["source"]):
                report.add(record, is_new=False)
                continue
        arguments = {"rows": rows, "fingerprint": fingerprint, "staging": target.staging()}
        yield Task(kind="export", key=clip_id, batch=rows[0]["shard"], arguments=arguments, timeout_s=timeout_s)


class Exporter:
    """The worker. It is called with the index rows of consecutive clips, and returns their record."""

    def __init__(self, *, out: str, format_name: str, size: str, motion: bool) -> None:
        self._read = functools.partial(read_kept, shards.folder_of(out))
        self._format = _format(format_name, motion=motion)
        self._sources = SourceReader(out)
        self._size: SizeChoice = _parse_size(size)

    def __call__(self, task: Task) -> dict[str, Any]:
        joined = shots.join_clips(task.arguments["rows"], self._read)
        sequences = [Sequence(shot, self._size, self._sources, even=self._format.has_video) for shot in joined]
        written = [self._write(sequence, task.arguments["staging"]) for sequence in sequences]
        if self._size != "stored" and not all(sequence.has_source_frames for sequence in sequences):
            return {"sequences": written, "source_stamp": self._sources.stamp(written[0]["source"])}
        return {"sequences": written}

    def _write(self, sequence: Sequence, staging: str) -> dict[str, Any]:
        shot = sequence.shot
        if missing := [label for label in self._format.requires if not sequence.has(label)]:
            raise InputError(f"has no {' and no '.join(missing)}, which this format needs")
        with files.scratch_folder() as scratch:
            self._format.write(sequence, Path(scratch))
            for path in filter(Path.is_file, sorted(Path(scratch).rglob("*"))):
                heartbeat.move_on()
                with open(path, "rb") as file:
                    uri = files.join(staging, path.relative_to(scratch).as_posix())
                    files.write_whole(uri, functools.partial(shutil.copyfileobj, file))
        columns = ("clip_id", "first_frame", "last_frame", "num_frames", "degenerate", "licence", "annotator_licences")
        return {
            "name": sequence.name,
            "source": sequence.source,
            "caption": sequence.caption,
            "split": shot.rows[0]["split"],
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

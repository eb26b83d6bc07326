"""`worldreel evaluate audit`: finds wrong labels by comparing them with flow that is measured in each clip's frames.

REPORT is laid out like an annotated folder: its index has a row of findings for each clip, its selection keeps the clips without
errors, and its pages show the others. Work is done in parts; a part is reused as long as its labels are the same.
"""

import contextlib
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import cv2
import numpy as np
import pyarrow as pa
import torch

from curate.config import CurateRecipe
from curate.report import gallery
from curate.report.page import page
from curate.report.summary import Summary
from pipelines import sources
from pipelines.engine import parallel
from pipelines.evaluate.audit import diagnose, evidence, parts
from pipelines.evaluate.audit.diagnose import Audit
from pipelines.evaluate.audit.parts import Part
from shared import files, output, shards
from shared.clip import AnnotatedClip
from shared.config import digest
from shared.errors import InputError
from shared.output import Output, kinds
from shared.process import limits
from shared.shards import current, selection

WIDTH = 160
"""Frames and labels are reduced to about this width in pixels."""
_PARTS_PER_WORKER, _PARTS_PER_CLUSTER = 4, 512
"""Finished parts are committed in batches of this size."""
_SEPARATOR = " | "
"""The text between verdict and findings in the `reason` of an index row."""
_OUTCOMES = {"sound": "pass", "not determined": "flag", "doubtful": "flag", "wrong": "fail"}
_KEPT = ("sound", "not determined")
_NUM_SOUND_SHOWN = 4
"""The report can show this many sound clips of each part."""
_NUM_NAMED = 3
"""The summary names this many scenes that have incomplete frames."""
_PAGE = "report/index.html"

_Item = tuple[str, dict[str, bytes], dict[str, Any]]
"""The ID, the members and the index row of a clip in a shard."""
_Examined = tuple[AnnotatedClip, dict[str, Any], Audit]
"""A clip, the columns of its index row that it does not hold itself, and its audit."""


class _Task(NamedTuple):
    """A part, and the folders that lack its shard."""

    part: Part
    report: str | None
    repair: str | None = None


def audit(
    source: str,
    to: str,
    *,
    sample: int | None = None,
    repair: str | None = None,
    workers: int | None = None,
    address: str | None = None,
) -> Summary:
    """Audits SOURCE, a dataset (`KIND:FOLDER`) or an annotated folder. Writes the findings to the folder `to`.

    `sample` audits only this many clips or scenes, chosen by a hash of their names. `repair` is a folder for the clips in which no
    error was found, or none remains after their repair. Runs in `workers` processes of this machine, or on the Ray cluster at
    `address`. Raises InputError if there is nothing to audit, and if the cluster's machines do not share the folder.
    """
    source, to = sources.canonical(source), files.absolute(to)  # a cluster's processes run in other folders
    repair = None if repair is None else files.absolute(repair)
    inputs = [current.locate(shards.folder_of(place))[0]] if (place := sources.place(source)) else []
    output.check(to, kinds.AUDIT, inputs=inputs)
    if repair is not None:
        output.check(repair, kinds.REPAIR, inputs=[*inputs, to])
    wanted, extent = parts.divide(source, sample)
    with contextlib.ExitStack() as stack:
        report = stack.enter_context(output.write(to, kinds.AUDIT))
        report.check_names((selection.FILE_NAME, _PAGE))
        targets = [report] if repair is None else [report, stack.enter_context(output.write(repair, kinds.REPAIR))]
        _finish_parts(wanted, targets, workers, address)
        summary, verdicts, staging = Summary(), Counter[str](), report.staging()
        selection.write_selection(staging, _read_verdicts(to, wanted, summary, verdicts))
        fingerprint = digest([extent, *(part.fingerprint for part in wanted)])
        report.put(selection.FILE_NAME, fingerprint, output.staged_files(staging))
        facts = [(f"{verdicts[verdict]:,}", verdict) for verdict in _OUTCOMES] + [(extent, "examined")]
        html = page(to, summary, CurateRecipe(), [], gallery.cards(report, CurateRecipe()), facts)
        report.put(_PAGE, fingerprint, {_PAGE: html.encode()})
    print(_format_summary(summary, verdicts, extent))
    if repair is not None:
        written = sum(len(table) for table in shards.iter_index(repair, ["clip_id"]))
        print(
            f"{repair}: has {written} of the {summary.found} clips; the others are unreadable, doubtful or beyond repair"
        )
    print(files.join(to, _PAGE))
    return summary


def examine(clip: AnnotatedClip) -> Audit:
    """Finds what is wrong with a clip's labels, from all of its frames. Flow is compared at a small size."""
    small = _reduce(clip)
    return diagnose.audit(small, evidence.measure(small.rgb), evidence.match_edges(clip))


def _finish_parts(wanted: Sequence[Part], targets: Sequence[Output], workers: int | None, address: str | None) -> None:
    """Audits the parts that are not up to date. They replace the shards of an earlier audit only when all are finished.

    `targets` are the report and, if it was asked for, the folder of the repaired clips.
    """
    tasks = [_Task(part, *(_folder_if_stale(part, target) for target in targets)) for part in wanted]
    tasks = [task for task in tasks if task.report or task.repair]
    size = _PARTS_PER_CLUSTER if address else _PARTS_PER_WORKER * (workers or limits.num_cores())
    for batch in (tasks[first : first + size] for first in range(0, len(tasks), size)):
        new = {each: [task.part for task in batch if each.folder in (task.report, task.repair)] for each in targets}
        for target, some in new.items():
            target.reserve([name for part in some for name in current.files_of(part.name)])
        parallel.for_each(batch, _audit_part, address=address, workers=workers)
        for target, some in new.items():
            if not all(files.exists(target.uri(f"{part.key}.parquet")) for part in some):
                advice = "use a disk that all share, or a bucket"
                raise InputError(f"{target.folder}: is another folder on other machines of the cluster; {advice}")
            target.commit({part.key: current.result_of(part.name, part.fingerprint, is_current=False) for part in some})
    for target in targets:
        earlier = dict.fromkeys(key for key in target.results if key.startswith("shards/"))
        target.commit(earlier | {part.key: current.result_of(part.name, part.fingerprint) for part in wanted})


def _folder_if_stale(part: Part, target: Output) -> str | None:
    return None if target.is_up_to_date(part.key, part.fingerprint) else target.folder


def _audit_part(task: _Task) -> None:
    torch.set_num_threads(1)
    cv2.setNumThreads(1)
    audited: list[_Item] = []
    examined = _examine_all(task.part, audited)
    if task.repair is None:
        deque(examined, maxlen=0)
    else:
        shards.write_shard(files.join(task.repair, "shards"), task.part.name, _repair_all(examined))
    if task.report is not None:
        shards.write_shard(files.join(task.report, "shards"), task.part.name, audited)


def _examine_all(part: Part, audited: list[_Item]) -> Iterator[_Examined]:
    """Yields the readable clips of a part with their audits, and appends the report's item of every clip to `audited`.

    The report stores the clips that are not sound and a few others, but of a long scene only the first `CLIPS_PER_PART` of these.
    """
    num_stored = 0
    for number, (name, columns, read) in enumerate(part.readers()):
        try:
            clip = read()
        except ValueError as error:
            row = {"clip_id": digest(name), "status": "failed", "reason": str(error), "source": name}
            audited.append((row["clip_id"], {}, row))
            continue
        result = examine(clip)
        reasons = [f"{one.cause} ({one.evidence})" for one in result.findings] or filter(None, [result.remark])
        scored = clip.with_(scores={} if result.agreement is None else {"audit_agreement": result.agreement})
        row = shards.index_row(scored) | columns | {"reason": _SEPARATOR.join((result.verdict, *reasons))}
        is_stored = (result.verdict != "sound" or number < _NUM_SOUND_SHOWN) and num_stored < parts.CLIPS_PER_PART
        num_stored += is_stored
        audited.append((clip.id, shards.encode(scored, shards.Store()) if is_stored else {}, row))
        yield clip, columns, result


def _repair_all(examined: Iterable[_Examined]) -> Iterator[_Item]:
    """Yields the clips in which no error was found, and those in which a second audit finds none after their repair."""
    for clip, columns, result in examined:
        if result.findings and all(one.repair for one in result.findings):
            clip = diagnose.apply_repairs(clip, result.findings)
            result = examine(clip)
        if result.verdict in _KEPT:
            yield clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip) | columns


def _reduce(clip: AnnotatedClip) -> AnnotatedClip:
    """The clip at a small size: every n-th pixel of depth, flow and masks, averaged colors. Other labels are dropped."""
    step = max(1, round(clip.shape[2] / WIDTH))
    at = np.s_[:, step // 2 :: step, step // 2 :: step]

    def thin(label: Any, *names: str, divisor: int = 0) -> Any:
        """The label with only these arrays."""
        arrays = {name: array for name, array in vars(label).items() if isinstance(array, np.ndarray)}
        thinned = {
            name: arrays[name][at] / divisor if divisor else arrays[name][at] for name in names if name in arrays
        }
        return replace(label, **dict.fromkeys(arrays) | thinned)

    height, width = clip.rgb[at].shape[1:3]
    return clip.with_(
        rgb=np.stack([cv2.resize(frame, (width, height), interpolation=cv2.INTER_AREA) for frame in clip.rgb]),
        overlay=None if clip.overlay is None else clip.overlay[at],
        depth=clip.depth and thin(clip.depth, "z", "valid", "confidence"),
        cameras=clip.cameras and replace(clip.cameras, intrinsics=clip.cameras.intrinsics / step),
        flow=clip.flow and thin(clip.flow, "forward", "backward", divisor=step),
        motion=clip.motion and thin(clip.motion, "dynamic", "scene_flow", "scene_flow_valid"),
        **dict.fromkeys(("points", "key_flow", "tracks")),
        scores=clip.scores,
    )


def _read_verdicts(to: str, wanted: Sequence[Part], summary: Summary, verdicts: Counter[str]) -> Iterator[pa.Table]:
    """Yields the selection, one table for each part, and counts the outcomes and the verdicts."""
    for part in wanted:
        rows = []
        for row in shards.read_index(files.join(to, f"{part.key}.tar")).to_pylist():
            summary.found += 1
            summary.status[row["status"]] += 1
            if row["unused"]:
                summary.partly_used[row["source"]] = row["unused"]
            if row["status"] != "annotated":
                summary.not_annotated = summary.not_annotated or row["reason"]
                continue
            verdict, *reasons = row["reason"].split(_SEPARATOR)
            outcome = _OUTCOMES[verdict]
            counted = summary.failed_by if outcome == "fail" else summary.flagged_by
            counted.update(reason.partition(":")[0] for reason in reasons)
            summary.outcome[outcome] += 1
            verdicts[verdict] += 1
            if verdict in _KEPT:
                summary.kept += 1
                summary.kept_frames[row["fps"]] += row["num_frames"]
            decision = {"keep": verdict in _KEPT, "weight": 1.0, "outcome": outcome, "split": "test"}
            rows.append({**row, **decision, "reasons": reasons, "shard": f"shards/{row['shard']}"})
        yield pa.Table.from_pylist(rows, selection.SELECTION)


def _format_summary(summary: Summary, verdicts: Counter[str], extent: str) -> str:
    counts = ", ".join(f"{verdicts[verdict]} {verdict}" for verdict in ("sound", "doubtful", "wrong", "not determined"))
    lines = [f"{summary.found} clips: {counts}"]
    if unread := summary.found - verdicts.total():
        lines.append(f"  {unread} could not be read, for example: {summary.not_annotated}")
    lines += [f"  not examined in {uri}: {what}" for uri, what in list(summary.partly_used.items())[:_NUM_NAMED]]
    if len(summary.partly_used) > _NUM_NAMED:
        lines.append(f"  the column `unused` of the report's shards names {len(summary.partly_used) - _NUM_NAMED} more")
    lines += [f"  {number} {cause}" for cause, number in (summary.failed_by + summary.flagged_by).most_common()]
    return "\n".join([*lines, f"Examined: {extent}"])

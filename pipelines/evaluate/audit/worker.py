"""Audits and repairs one group of clips in a worker process, and writes the results as shards."""

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import cv2
import numpy as np
import torch

from ....shared import files, shards
from ....shared.arrays import ArraySpec, Kind
from ....shared.clip import AnnotatedClip, map_arrays
from ....shared.config import digest
from ....shared.process import heartbeat
from ...engine import tasks as engine_tasks
from . import dependents, diagnose, evidence, parts
from .diagnose import KEPT_VERDICTS, AuditResult
from .parts import AuditPart
from .report import format_verdict

WIDTH = 160
"""Frames and labels are reduced to about this width in pixels."""
_NUM_SOUND_SHOWN = 4
"""This many clips at the start of each group are stored for the report even if their labels are sound."""
_AUDITED_MAPS = {
    *("overlay", "depth.z", "depth.valid", "depth.confidence", "flow.forward", "flow.backward"),
    *("motion.dynamic", "motion.scene_flow", "motion.scene_flow_valid"),
}
"""The arrays with an entry for each pixel that the audit reads, besides the frames."""
_Item = tuple[str, dict[str, bytes], dict[str, Any]]
"""A clip's ID, its encoded files by name, and its index row, ready to be written to a shard."""


class _AuditedClip(NamedTuple):
    """A clip together with the result of checking its labels against its frames."""

    clip: AnnotatedClip
    columns: dict[str, Any]
    """The columns of its index row that the clip does not hold itself."""
    audit: AuditResult


class _NewDamage(Exception):
    """A clip of a dataset folder cannot be read, and the fingerprint of its group does not say so yet."""


class Task(NamedTuple):
    """A group of clips to audit, with the output folders to write to. A folder that needs no shard is None."""

    part: AuditPart
    report: str | None
    repair: str | None = None


def examine(clip: AnnotatedClip) -> AuditResult:
    """Audits one clip: checks its labels against its frames, and returns a verdict with the errors found.

    Optical flow is measured and compared at a reduced resolution.
    """
    small = _downsample_clip(clip)
    audit = diagnose.audit(small, evidence.measure_flow(small.rgb), evidence.match_edges(clip))

    # Other errors, such as a jump in the scale of depth, also put objects behind the scene, and are the better cause.
    if audit.verdict in KEPT_VERDICTS and (finding := diagnose.find_object_behind_scene(clip)):
        return AuditResult(verdict="wrong", findings=(finding,), agreement=audit.agreement)
    return audit


class Auditor:
    """Runs the tasks of an audit in a worker."""

    def __call__(self, task: engine_tasks.Task) -> dict[str, Any]:
        """Audits a group of clips. If some turn out to be damaged, it writes nothing, and returns their names."""
        torch.set_num_threads(1)
        audit_task = Task(**task.arguments)
        try:
            audit_part(audit_task)
        except _NewDamage as damage:
            return {"unreadable": sorted({str(damage), *_find_unreadable(audit_task.part)})}
        return {}


def _find_unreadable(part: AuditPart) -> Iterator[str]:
    for name, _, read in part.readers():
        heartbeat.report_progress()
        try:
            read()
        except ValueError:
            yield name


def audit_part(task: Task) -> None:
    """Checks a group of clips for label errors, and writes a shard of findings, a shard of repaired clips, or both.

    Repaired clips are written one at a time, so that they do not fill the memory.
    """
    cv2.setNumThreads(1)
    report_items: list[_Item] = []
    examined = _audit_clips(task.part, report_items)
    if task.repair is None:
        deque(examined, maxlen=0)  # exhausts the generator, which fills `report_items`
    else:
        shards.write_shard(files.join(task.repair, "shards"), task.part.name, _repair_clips(examined))
    if task.report is not None:
        shards.write_shard(files.join(task.report, "shards"), task.part.name, report_items)


def _audit_clips(part: AuditPart, report_items: list[_Item]) -> Iterator[_AuditedClip]:
    """Checks the labels of each clip in `part` against its frames, and yields the readable clips with their results.

    It also appends (clip ID, encoded files, metadata with the verdict) to `report_items` for every clip, even an
    unreadable one. The files are included only for clips that the report may display.
    """
    num_stored = 0
    for number, (name, columns, read) in enumerate(part.readers()):
        heartbeat.report_progress()
        try:
            clip = read()
        except ValueError as error:
            if part.splits and name not in part.unreadable:
                raise _NewDamage(name) from error
            row = {"clip_id": digest(name), "status": "failed", "reason": str(error), "source": name}
            report_items.append((row["clip_id"], {}, row))
            continue

        result = examine(clip)
        scored = clip.with_(scores={} if result.agreement is None else {"audit_agreement": result.agreement})
        row = shards.index_row(scored) | columns | {"reason": format_verdict(result)}

        # Frames and labels are stored only for suspect clips and a few examples, up to a limit for long scenes.
        is_shown = result.verdict != "sound" or number < _NUM_SOUND_SHOWN
        encoded_files = {}
        if is_shown and num_stored < parts.CLIPS_PER_PART:
            encoded_files = shards.encode(scored, shards.Store())
            num_stored += 1
        report_items.append((clip.id, encoded_files, row))
        yield _AuditedClip(clip, columns, result)


def _repair_clips(examined: Iterable[_AuditedClip]) -> Iterator[_Item]:
    """Repairs the label errors that the audit found, and yields the encoded clips of the cleaned dataset.

    A repaired clip is included only if a second audit finds it sound. Doubtful clips and those with an error that
    cannot be repaired are left out. All other clips keep their labels.
    """
    for clip, columns, result in examined:
        if result.findings and all(finding.repair for finding in result.findings):
            repaired = diagnose.apply_repairs(clip, result.findings)
            if examine(repaired).verdict != "sound":
                continue
            clip = dependents.update(repaired, clip)
        elif result.verdict not in KEPT_VERDICTS:
            continue

        # Even a sound clip is compressed again, so no cache may take it for the original.
        work_key = digest([columns.get("work_key"), parts.VERSION, [finding.cause for finding in result.findings]])
        row = shards.index_row(clip) | columns | {"work_key": work_key}
        yield clip.id, shards.encode(clip, shards.Store(), truth=row["dataset"]), row


def _downsample_clip(clip: AnnotatedClip) -> AnnotatedClip:
    """Shrinks a clip to a width of about `WIDTH` pixels, and drops the labels that the audit does not read.

    Colors are averaged, while depth, flow and masks keep every n-th pixel.
    """
    step = max(1, round(clip.shape[2] / WIDTH))
    grid = np.s_[:, step // 2 :: step, step // 2 :: step]

    def subsample(spec: ArraySpec, array: np.ndarray) -> np.ndarray | None:
        if not spec.is_map:
            return array
        if spec.name not in _AUDITED_MAPS:
            return None
        return array[grid] / step if spec.kind is Kind.FLOW else array[grid]

    height, width = clip.rgb[grid].shape[1:3]
    return map_arrays(
        clip,
        subsample,
        rgb=np.stack([cv2.resize(frame, (width, height), interpolation=cv2.INTER_AREA) for frame in clip.rgb]),
        cameras=clip.cameras and replace(clip.cameras, intrinsics=clip.cameras.intrinsics / step),
        tracks=None,
    )

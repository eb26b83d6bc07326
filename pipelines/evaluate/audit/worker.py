"""Audits and repairs the clips of one part, in a worker process, and writes the part's shards."""

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import cv2
import numpy as np
import torch

from ....shared import files, shards
from ....shared.clip import AnnotatedClip
from ....shared.config import digest
from ....shared.process import heartbeat
from ...engine import tasks as engine_tasks
from . import diagnose, evidence, parts
from .diagnose import Audit
from .parts import Part
from .report import Verdict

WIDTH = 160
"""Frames and labels are reduced to about this width in pixels."""
_NUM_SOUND_SHOWN = 4
"""The report can show this many sound clips of each part."""
_Item = tuple[str, dict[str, bytes], dict[str, Any]]
"""The ID, the members and the index row of a clip in a shard."""


class _Examined(NamedTuple):
    """A clip with its audit."""

    clip: AnnotatedClip
    columns: dict[str, Any]
    """The columns of its index row that the clip does not hold itself."""
    audit: Audit


class Task(NamedTuple):
    """A part, and the folders that lack its shard."""

    part: Part
    report: str | None
    repair: str | None = None


def examine(clip: AnnotatedClip) -> Audit:
    """Finds what is wrong with a clip's labels, from all of its frames. Flow is compared at a small size."""
    small = _reduce(clip)
    audit = diagnose.audit(small, evidence.measure(small.rgb), evidence.match_edges(clip))

    # Other errors, such as a jump in the scale of depth, also put objects behind the scene, and are the better cause.
    if Verdict.of(audit).is_kept and (finding := diagnose.find_object_behind_scene(clip)):
        return Audit(verdict="wrong", findings=(finding,), agreement=audit.agreement)
    return audit


class Auditor:
    """Runs the tasks of an audit in a worker."""

    def __call__(self, task: engine_tasks.Task) -> dict[str, Any]:
        torch.set_num_threads(1)
        audit_part(Task(**task.arguments))
        return {}


def audit_part(task: Task) -> None:
    """Writes the shards that the task asks for. Repaired clips are written one by one, so that they do not fill the memory."""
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
        heartbeat.move_on()
        try:
            clip = read()
        except ValueError as error:
            row = {"clip_id": digest(name), "status": "failed", "reason": str(error), "source": name}
            audited.append((row["clip_id"], {}, row))
            continue
        result = examine(clip)
        scored = clip.with_(scores={} if result.agreement is None else {"audit_agreement": result.agreement})
        row = shards.index_row(scored) | columns | Verdict.of(result).to_columns()
        is_shown = result.verdict != "sound" or number < _NUM_SOUND_SHOWN
        members = {}
        if is_shown and num_stored < parts.CLIPS_PER_PART:
            members = shards.encode(scored, shards.Store())
            num_stored += 1
        audited.append((clip.id, members, row))
        yield _Examined(clip, columns, result)


def _repair_all(examined: Iterable[_Examined]) -> Iterator[_Item]:
    """Yields the clips in which no error was found, and those that a second audit calls sound after their repair."""
    for clip, columns, result in examined:
        is_kept = Verdict.of(result).is_kept
        if result.findings and all(one.repair for one in result.findings):
            clip = diagnose.apply_repairs(clip, result.findings)
            is_kept = examine(clip).verdict == "sound"
        if is_kept:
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

"""What a stored clip records of the stages that made it, so that `--redo` can take their results back out of it."""

import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, is_dataclass, replace
from typing import Any

import numpy as np

from ..shared.clip import AnnotatedClip
from ..shared.config import digest
from .labels import LABELS, Labels, Unit, fields_of
from .stage import Stage

ReadEarlier = Callable[[Collection[str]], AnnotatedClip]
"""Reads these slots of a clip as it was stored before `--redo`."""

_IMPORT = "import"
_STORED = fields_of(name for name, label in LABELS.items() if label.is_stored)


@dataclass(frozen=True)
class StageOutput:
    """The output of one stage for one clip."""

    labels: Labels
    left_out: frozenset[str] = frozenset()
    """Labels that the stage gave earlier, but that are not stored. The stage runs again if another one reads them."""

    @property
    def names(self) -> set[str]:
        return self.labels.by_name().keys() | self.left_out


def fingerprint(clip: AnnotatedClip, brought: Labels) -> str:
    """A hash of all that stages read of a clip before any has run. Texts are left out, because they can be corrected."""
    values = _leaves([clip.rgb, clip.fps, clip.overlay, clip.known_intrinsics, replace(brought, embedding=None)])
    numbers = (np.ascontiguousarray(one) for one in values if isinstance(one, np.ndarray | float | bool))
    return digest([[one.shape, zlib.crc32(one.data)] for one in numbers])


def _leaves(value: Any) -> Iterator[Any]:
    """All values within nested lists and dataclasses."""
    if is_dataclass(value) or isinstance(value, list):
        for part in value if isinstance(value, list) else vars(value).values():
            yield from _leaves(part)
    else:
        yield value


def record(results: Mapping[Stage, StageOutput], keys: Mapping[Stage, str]) -> dict[str, Any]:
    """The value of `AnnotatedClip.provenance`: each stage's key and outputs, and what composing the clip overwrites."""
    records = {}
    for stage, result in results.items():
        labels = result.labels
        records[stage.name] = entry = {
            "key": keys[stage],
            "labels": sorted(result.names),
            "scores": sorted(labels.scores),
        }
        if tuned := {name: value for name, value in stage.options.items() if stage.recorded.get(name, value) != value}:
            entry["options"] = tuned
        if (cameras := labels.cameras) is not None:
            entry["cameras"] = [cameras.world_from_cam[:, :3, 3].tolist(), cameras.metric, cameras.degenerate]
        if labels.unit is not None:
            entry["unit"] = vars(labels.unit)
    return records


def record_import(first_pose: np.ndarray) -> dict[str, Any]:
    """Returns the provenance of imported cameras: the clip's first pose in the label file, by which clips are joined."""
    return {_IMPORT: {"labels": [], "first_pose": first_pose.tolist()}}


def import_of(clip: AnnotatedClip) -> dict[str, Any]:
    """Returns the part of a clip's provenance that `record_import` made, which labeling must keep."""
    return {name: entry for name, entry in clip.provenance.items() if name == _IMPORT}


def restore(read: ReadEarlier, keys: Mapping[Stage, str]) -> dict[Stage, StageOutput]:
    """The stored results of the stages whose keys have not changed. Clips of releases up to 53f2311 have no provenance."""
    records = read(()).provenance
    same = {stage: records[stage.name] for stage, key in keys.items() if records.get(stage.name, {}).get("key") == key}
    names = {name for entry in same.values() for name in entry["labels"]}
    stored = Labels.of(read({slot for name in names & LABELS.keys() for slot in LABELS[name].slots}))
    results = {}
    for stage, entry in same.items():
        labels = replace(stored.only(entry["labels"]), scores={name: stored.scores[name] for name in entry["scores"]})
        if labels.cameras is not None:
            world_from_cam = labels.cameras.world_from_cam.copy()
            world_from_cam[:, :3, 3], metric, degenerate = entry["cameras"]
            cameras = replace(labels.cameras, world_from_cam=world_from_cam, metric=metric, degenerate=degenerate)
            labels = replace(labels, cameras=cameras)
        if "unit" in entry:
            labels = replace(labels, unit=Unit(**entry["unit"]))
        missing = frozenset(entry["labels"]).difference(labels.by_name())
        if missing.isdisjoint(_STORED):  # a captioner that failed is asked again
            results[stage] = StageOutput(labels, missing)
    return results

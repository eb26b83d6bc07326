"""Records in a stored clip which stage produced which label, so that `--redo` can reuse the stages' outputs."""

import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, is_dataclass, replace
from typing import Any

import numpy as np

from ..shared.clip import AnnotatedClip
from ..shared.config import digest
from ..shared.origin import is_from_stage
from .labels import LABELS, Labels, Unit, fields_of
from .stage import Stage

ReadEarlier = Callable[[Collection[str]], AnnotatedClip]
"""Reads the named fields of a clip as it was stored before `--redo`."""

_IMPORT = "import"
_TEXTS = frozenset(fields_of(("caption", "embedding")))
_STORED = fields_of(name for name, label in LABELS.items() if label.is_stored)


@dataclass(frozen=True)
class StageOutput:
    """The labels that one labeling stage produced for one clip, either just now or restored from a shard."""

    labels: Labels
    left_out: frozenset[str] = frozenset()
    """The stage's labels that shards do not store, and so were not restored. It runs again if another reads them."""

    @property
    def names(self) -> set[str]:
        return self.labels.by_name().keys() | self.left_out


def fingerprint(clip: AnnotatedClip, dataset_labels: Labels) -> str:
    """Hashes the inputs for labeling a clip, so that cached results are reused only if those inputs are unchanged.

    The hash covers the frames and any labels that came with them, such as ground-truth depth. It ignores the clip's
    embedding, and texts such as the caption, which may be corrected later.
    """
    lens = [clip.known_intrinsics, clip.source_map and clip.source_map.stated_focal]
    values = _leaves(
        [clip.rgb, clip.fps, clip.uneven_seconds, clip.overlay, lens, replace(dataset_labels, embedding=None)]
    )
    numbers = (np.ascontiguousarray(value) for value in values if isinstance(value, np.ndarray | float | bool))
    hashes: list[Any] = [[value.shape, zlib.crc32(value.data)] for value in numbers]
    if clip.cameras is not None:
        hashes += [clip.cameras.focal_source, clip.cameras.degenerate]
    origins = [label.origin for label in (clip.cameras, clip.depth) if label is not None]
    return digest([*hashes, *origins])


def _leaves(value: Any) -> Iterator[Any]:
    """Yields all values within nested lists and dataclasses."""
    if isinstance(value, list):
        for item in value:
            yield from _leaves(item)
    elif is_dataclass(value):
        yield from _leaves(list(vars(value).values()))
    else:
        yield value


def record(results: Mapping[Stage, StageOutput], keys: Mapping[Stage, str]) -> dict[str, Any]:
    """Returns metadata that says which labeling stage produced which of a clip's labels and scores.

    It is stored with the clip, and includes each stage's cache key. When the clip is labeled again (`annotate --redo`),
    stages with an unchanged key can then reuse their results.
    """
    provenance = {}
    for stage, result in results.items():
        labels = result.labels
        provenance[stage.name] = stage_provenance = {
            "key": keys[stage],
            "labels": sorted(result.names),
            "scores": sorted(labels.scores),
        }
        non_default = {name: value for name, value in stage.options.items() if stage.recorded.get(name, value) != value}
        if non_default:
            stage_provenance["options"] = non_default

        # The stored cameras are rescaled and flagged by later stages, so keep this stage's own values.
        cameras = labels.cameras
        if cameras is not None:
            stage_provenance["cameras"] = [
                cameras.world_from_cam[:, :3, 3].tolist(),
                cameras.metric,
                cameras.degenerate,
            ]
        if labels.unit is not None:
            stage_provenance["unit"] = vars(labels.unit)
        if labels.focal_rel_ci is not None:
            stage_provenance["focal_rel_ci"] = labels.focal_rel_ci
    return provenance


def record_import(first_pose: np.ndarray, file_id: str | None = None) -> dict[str, Any]:
    """Returns the provenance of imported cameras, with which clips are joined.

    It holds the clip's first pose in the label file, and an ID that tells the label files of one video apart.
    """
    return {_IMPORT: {"labels": [], "first_pose": first_pose.tolist(), "file": file_id}}


def import_of(clip: AnnotatedClip) -> dict[str, Any]:
    """Returns the part of a clip's provenance that `record_import` made, which labeling must keep."""
    return {name: entry for name, entry in clip.provenance.items() if name == _IMPORT}


def has_same_labels(clip: AnnotatedClip, earlier: AnnotatedClip) -> bool:
    """Tells whether labeling a clip again has changed at most its caption and its embedding."""

    def list_keys(provenance: Mapping[str, Any]) -> dict[str, str | None]:
        return {name: entry.get("key") for name, entry in provenance.items() if not _TEXTS.issuperset(entry["labels"])}

    keys = list_keys(clip.provenance)
    return bool(keys) and keys == list_keys(earlier.provenance)


def restore(read: ReadEarlier, keys: Mapping[Stage, str]) -> dict[Stage, StageOutput]:
    """Loads the results that can be reused when a clip is labeled again, and returns them by labeling stage.

    A stage's result is reused if its current cache key, in `keys`, equals the key that was stored with the clip.
    Releases up to 0.2.998 stored no keys, so nothing is reused from their clips.
    """
    provenance = read(()).provenance
    unchanged = {
        stage: provenance[stage.name] for stage, key in keys.items() if provenance.get(stage.name, {}).get("key") == key
    }
    names = {name for entry in unchanged.values() for name in entry["labels"]}
    stored = Labels.from_clip(read({field_name for name in names & LABELS.keys() for field_name in LABELS[name].slots}))

    results = {}
    for stage, entry in unchanged.items():
        labels = replace(stored.only(entry["labels"]), scores={name: stored.scores[name] for name in entry["scores"]})

        # Undo the rescaling, the flags and the uncertainty that later stages applied to the cameras.
        if labels.cameras is not None:
            world_from_cam = labels.cameras.world_from_cam.copy()
            world_from_cam[:, :3, 3], metric, degenerate = entry["cameras"]
            cameras = replace(labels.cameras, world_from_cam=world_from_cam, metric=metric, degenerate=degenerate)
            if is_from_stage("focal_rel_ci", provenance):
                cameras = replace(cameras, focal_rel_ci=None)
            labels = replace(labels, cameras=cameras)
        if "focal_rel_ci" in entry:
            labels = replace(labels, focal_rel_ci=entry["focal_rel_ci"])
        if "unit" in entry:
            labels = replace(labels, unit=Unit(**entry["unit"]))

        missing = frozenset(entry["labels"]).difference(labels.by_name())
        if missing.isdisjoint(_STORED):  # a captioner that failed is asked again
            results[stage] = StageOutput(labels, missing)
    return results

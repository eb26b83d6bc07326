"""Annotates and curates a list of videos, and records each clip's labels, scores, verdict and loss weights.

Its arguments are the list and the options of `annotate`.
"""

import shutil
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from pyarrow import parquet

from tests.benchmarks.comparison import record
from tests.benchmarks.comparison.record import Fingerprint, Record
from tests.support.observing import list_fields, run
from worldreel.shared import shards
from worldreel.shared.clip import KEY_STRIDE, AnnotatedClip
from worldreel.shared.labels.exclusions import Frames
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.labels.weights import LabelWeights
from worldreel.shared.shards import kept

DATASET = "dataset"
STORAGE_COLUMNS = ("work_key", "shard", "parts", "shard_version")
"""The columns of the selection that say where a clip is stored. They change with the version of a stage."""


def observe(videos: str, *options: str) -> Record:
    # Both commands also fail if a video is damaged or no clip is kept, and those are results.
    status = run("annotate", videos, DATASET, "--inline", *options)
    rows = shards.read_index(f"{DATASET}/shards").to_pylist() if any(Path(DATASET).glob("shards/*.parquet")) else []
    if not any(row["status"] == "annotated" for row in rows):
        sys.exit(f"annotate labeled no clip: {status}")

    status = run("curate", DATASET, "--set=report.previews=0")
    if not Path(DATASET, "selection.parquet").exists():
        sys.exit(f"curate wrote no selection: {status}")
    selection = parquet.read_table(f"{DATASET}/selection.parquet")
    verdicts = {row["clip_id"]: row for row in selection.to_pylist()}
    pixels = PixelFilter.of(selection.schema.metadata)

    seen = {}
    for name, row in name_rows(rows):
        if row["status"] == "annotated":
            clip = shards.read_clip(shards.folder_of(DATASET), row)
            seen |= observe_clip(name, clip, verdicts[clip.id], pixels)
        else:
            seen[f"{name}: not labeled"] = {"status": row["status"], "reason": row["reason"]}
        if row["status"] in ("failed", "quarantined"):
            Path(record.DO_NOT_CACHE).touch()
    shutil.rmtree(DATASET)
    return seen


def name_rows(rows: list[dict[str, Any]]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Names each row of the index by its video and its number, which stay the same if a cut moves by a frame."""
    counts = Counter[tuple[str, str]]()
    for row in sorted(rows, key=lambda row: (row["source"], row["first_frame"] or 0)):
        video = Path(row["source"]).name
        kind = "clip" if row["status"] == "annotated" else "part"
        counts[video, kind] += 1
        yield f"{video}, {kind} {counts[video, kind]}", row


def observe_clip(name: str, clip: AnnotatedClip, verdict: dict[str, Any], pixels: PixelFilter) -> Record:
    labels = {field: value for field, value in list_fields(clip) if value is not None}
    del labels["provenance"]  # its versions and options may change while the labels stay the same
    scores = labels.pop("scores")

    exclusions = kept.exclusions_in(verdict, Frames(0, len(clip.frames) - 1), pixels)
    weights = LabelWeights(kept.mark_behind_scene(clip, verdict), exclusions)
    return {
        f"{name}: labels": drop_arrays(labels),
        f"{name}: scores": dict(scores),
        f"{name}: verdict": {column: value for column, value in verdict.items() if column not in STORAGE_COLUMNS},
        f"{name}: loss weights": drop_arrays(list_loss_weights(weights)),
    }


def list_loss_weights(weights: LabelWeights) -> dict[str, Any]:
    methods = ("video", "depth", "points", "sky", "dynamic", "flow", "key_flow", "geometry")
    found = {name: getattr(weights, name)() for name in methods}
    groups = {
        "cameras": weights.cameras(),
        "scene_flow": weights.scene_flow(),
        "key_scene_flow": weights.scene_flow(KEY_STRIDE),
    }
    for group, parts in groups.items():
        found |= {f"{group}.{name}": value for name, value in parts._asdict().items()}
    return found


def drop_arrays(values: dict[str, Any]) -> dict[str, Any]:
    """Replaces each array with its fingerprint, so that only one clip is in memory at a time."""
    return {name: Fingerprint.of(value) if isinstance(value, np.ndarray) else value for name, value in values.items()}


if __name__ == "__main__":
    record.save(observe(*sys.argv[1:]))

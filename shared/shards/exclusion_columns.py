"""Encodes the labels, frames and regions that curation excludes as columns of selection.parquet, and decodes them.

Users read these columns, and each release has added some. Older selections may lack any of them.
"""

from collections.abc import Callable, Collection
from typing import Any

import numpy as np
import pyarrow as pa

from ..labels.exclusions import ACROSS, BEHIND_SCENE, LABELS, UNSURE_DEPTH, Exclusion, Frames, frames_with, other_frames
from .distinct_rows import map_rows
from .row_types import ClipRow, ColumnValues

FRAMES = pa.list_(pa.struct([("first", pa.int32()), ("last", pa.int32())]))
"""A sorted list of frame ranges. Frames are counted from 0, and both ends belong to a range."""
OF_LABELS = pa.schema(
    [
        ("trusted", pa.list_(pa.string())),  # the labels that the clip has, and that are excluded in no frame
        ("trusted_frames", pa.struct([(label, FRAMES) for label in LABELS])),  # null for a label that the clip lacks
        ("across_frames", FRAMES),  # where scene flow is usable at least across the viewing ray
    ]
)
OF_REGIONS = pa.schema(
    [
        ("doubted_instances", pa.list_(pa.int32())),  # their scene flow is excluded along the viewing ray
        ("doubted_depth", pa.bool_()),  # whether depth of a low confidence is excluded
        ("behind_scene", pa.bool_()),  # whether the moving pixels that lie behind the static scene are excluded
    ]
)
UNTESTED_WEIGHT = pa.field("untested_weight", pa.float32())
"""The weight that a 4-D model has earned for the vectors which the video could not test. Null without such a model."""
NAMES = (*OF_LABELS.names, *OF_REGIONS.names, UNTESTED_WEIGHT.name)
SUMMARY = "trusted"
"""The only column that `unusable_labels` and `map_unusable_labels` need."""
_EVERY_INSTANCE = -1
_BEHIND_SCENE_VERSION = 2
"""Raise it if `find_contradictions` marks other pixels than before, so that what depends on them is made again."""


def encode_labels(exclusions: Collection[Exclusion], present: Collection[str], num_frames: int) -> dict[str, Any]:
    """Builds the columns of selection.parquet that say in which frames each label of a clip is usable.

    `present` names the labels that the clip has, and `exclusions` lists what curation found unreliable.
    """
    usable_frames = {label: frames_with(exclusions, (label,), num_frames) for label in present}
    return {
        "trusted": [label for label in LABELS if usable_frames.get(label) == [(0, num_frames - 1)]],
        "trusted_frames": {label: usable_frames.get(label) for label in LABELS},
        "across_frames": usable_frames.get(ACROSS, []),
    }


def encode_regions(exclusions: Collection[Exclusion]) -> dict[str, Any]:
    """Builds the columns of selection.parquet that say which instances and pixels of a clip curation has excluded."""
    instances = sorted(exclusion.region for exclusion in exclusions if isinstance(exclusion.region, int))
    return {
        "doubted_instances": instances,
        "doubted_depth": UNSURE_DEPTH in exclusions,
        "behind_scene": BEHIND_SCENE in exclusions,
    }


def decode(row: ClipRow) -> list[Exclusion]:
    """Lists the labels, frame ranges and regions that curation excluded from a clip, given its selection.parquet row.

    A label that the clip lacks is excluded in all frames.
    """
    usable_frames = {label: (row.get("trusted_frames") or {}).get(label) for label in unusable_labels(row)}
    if "scene_flow" in usable_frames:
        usable_frames[ACROSS] = row.get("across_frames") or usable_frames["scene_flow"]

    exclusions = [UNSURE_DEPTH] if row.get("doubted_depth") else []
    if excludes_behind_scene(row):
        exclusions.append(BEHIND_SCENE)

    # The columns store the usable frames, so take their complement. None stands for all frames.
    for label, ranges in usable_frames.items():
        excluded = other_frames((Frames(**bounds) for bounds in ranges), row["num_frames"]) if ranges else [None]
        exclusions += [Exclusion(label, frames) for frames in excluded]
    for instance in row.get("doubted_instances") or ():
        exclusions.append(Exclusion("scene_flow", region="all" if instance == _EVERY_INSTANCE else instance))
    return exclusions


def name_behind_scene() -> str:
    """Returns what the exclusion `BEHIND_SCENE` adds to the keys of a clip's exports, publications and caches."""
    return f"behind_scene_{_BEHIND_SCENE_VERSION}"


def excludes_behind_scene(row: ClipRow) -> bool:
    """Checks whether a row has the exclusion `BEHIND_SCENE`, without decoding its other exclusions."""
    return bool(row.get("behind_scene"))


def lacks_label(row: ColumnValues, label: str) -> bool:
    """Checks whether a clip does not have a label at all, as opposed to one that curation has excluded."""
    usable_frames = row.get("trusted_frames")
    return usable_frames is not None and usable_frames[label] is None


def unusable_labels(row: ColumnValues) -> frozenset[str]:
    """Returns the labels that a clip lacks, or that curation has excluded in at least one frame."""
    return frozenset() if row.get("trusted") is None else frozenset(LABELS).difference(row["trusted"])


def map_unusable_labels(batch: pa.RecordBatch, function: Callable[[frozenset[str]], Any]) -> np.ndarray:
    """Applies `function` to each clip's set of missing or excluded labels, and returns one result for each row.

    The function is called only once for each distinct set, of which there are few.
    """
    import pyarrow.compute as pc

    if "trusted" not in batch.schema.names or not len(batch):
        return np.full(len(batch), function(frozenset()))

    joined = pc.binary_join(batch["trusted"].cast(pa.list_(pa.string())), ",")  # pyright: ignore[reportAttributeAccessIssue]
    distinct = joined.fill_null(",".join(LABELS)).dictionary_encode()
    values = [function(unusable_labels({"trusted": names.split(",")})) for names in distinct.dictionary.to_pylist()]
    return np.array(values)[distinct.indices.to_numpy()]


def for_index_row(row: ClipRow, *, all_instances: bool) -> dict[str, Any]:
    """Extracts the columns that say which objects and pixels to mask out, from a clip's row of selection.parquet.

    The caller adds them to the clip's index row, and exports store a hash of them. Empty columns are omitted.
    `all_instances` excludes the scene flow of every object.
    """
    columns = {name: row.get(name) for name in OF_REGIONS.names}
    if all_instances:
        columns["doubted_instances"] = [_EVERY_INSTANCE]
    unearned = {UNTESTED_WEIGHT.name: 0.0} if row.get("untested_weight") == 0 else {}
    return {name: value for name, value in columns.items() if value} | unearned


def fingerprints(batch: pa.RecordBatch) -> pa.Array:
    """Summarizes what curation excluded from each clip as one string, so that a changed selection can be detected.

    The string covers instances and `behind_scene`, but not `doubted_depth`. It covers labels and frame ranges only for
    clips that are not kept. Training checkpoints store a hash of these strings, so their format must never change.
    `further_fingerprints` covers the rest.
    """
    import pyarrow.compute as pc

    texts = [""] * len(batch)
    rows_not_kept = np.flatnonzero(~batch["keep"].to_numpy(zero_copy_only=False))
    for row, text in zip(rows_not_kept, map_rows(batch.take(rows_not_kept), OF_LABELS.names, _fingerprint_labels)):
        texts[row] = text
    if "behind_scene" in batch.schema.names:
        for row in np.flatnonzero(batch["behind_scene"].to_pylist()):
            texts[row] += "behind_scene"

    instance_ids = ""
    if "doubted_instances" in batch.schema.names:
        instance_ids = pc.binary_join(batch["doubted_instances"].cast(pa.list_(pa.string())), ",")  # pyright: ignore[reportAttributeAccessIssue]
    label_texts = pa.array(texts, pa.string())
    return pc.binary_join_element_wise(label_texts, instance_ids, "", null_handling="replace")  # pyright: ignore[reportAttributeAccessIssue]


def further_fingerprints(batch: pa.RecordBatch, *, soft_weights: bool, partial_clips: bool) -> list[str]:
    """Summarizes for each clip the exclusions that affect training, but that `fingerprints` leaves out.

    These are the labels of kept clips, the weight of untested vectors, unsure depth unless training has `soft_weights`,
    and the frames that passed curation unless it has `partial_clips`. Checkpoints store a hash of these strings too.
    """

    def fingerprint(row: ColumnValues) -> str:
        pixels = "doubted_depth" if row.get("doubted_depth") and not soft_weights else ""
        if row.get("untested_weight") is not None:
            pixels += f"untested_weight={row['untested_weight']}"
        if row["keep"]:
            # Objects without scene flow have no weight, whether or not the selection says that they lack it.
            without_effect = {"scene_flow"} if lacks_label(row, "scene_flow") else set()
            return f"{pixels} {_fingerprint_labels(row) if unusable_labels(row) - without_effect else ''}"
        return f"{pixels} {'' if partial_clips else row.get('kept_frames')}{row.get('jumps') or ''}"

    names = ("keep", "kept_frames", "jumps", "doubted_depth", UNTESTED_WEIGHT.name, *OF_LABELS.names)
    return map_rows(batch, names, fingerprint)


def _fingerprint_labels(row: ColumnValues) -> str:
    labels = sorted(unusable_labels(row))
    frames = row.get("trusted_frames") or {}
    partly_usable = {label: frames[label] for label in labels if frames.get(label)}
    across = row.get("across_frames") != frames.get("scene_flow") and row.get("across_frames")
    return f"{','.join(labels)}{partly_usable or ''}{across or ''}"

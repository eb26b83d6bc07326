"""Gives each object one ID for a whole shot, by matching instance masks across the boundaries of its clips."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace

import numpy as np
from jaxtyping import Int32

from ....annotate.joining.seams import sample_nearest
from ....shared import camera
from ....shared.clip import Flow, Motion

MIN_IOU = 0.3
"""The least overlap of two masks of one object, after optical flow has aligned them."""
MIN_IOU_ACROSS_CLASSES = 0.6
"""The same for masks with different class names. A detector may call one vehicle a car, and later a truck."""
SEAM_FRAMES = 3
"""The number of frames at each end of a clip in which an object's mask is looked for, to match it to the next clip."""

IdMap = Int32[np.ndarray, "H W"]


@dataclass(frozen=True, kw_only=True, eq=False)
class ShotInstances:
    """Maps the instance IDs of each clip to IDs that are consistent throughout the shot."""

    id_tables: list[np.ndarray]
    """For each clip, an array that maps its stored IDs to those of the shot."""
    classes: tuple[str, ...]

    def renumber(self, motion: Motion, clip_index: int) -> Motion:
        """Returns the motion labels of a clip with the IDs and class names of the shot."""
        return replace(motion, instances=self.id_tables[clip_index][motion.instances], classes=self.classes)


def link_instances(motions: Iterable[Motion | None], flow_after: Callable[[int], Flow]) -> ShotInstances:
    """Gives each object one ID throughout a shot, by matching instance masks at the boundaries of its clips.

    `flow_after(i)` returns the optical flow from the last frame of clip i to the first frame of the next clip.
    """
    id_tables = []
    shot_classes: list[str] = []
    last_ids = None
    for index, motion in enumerate(motions):
        if motion is None or motion.instances is None:
            id_tables.append(np.zeros(1, np.int32))
            last_ids = None
            continue
        num_unnamed = int(motion.instances.max(initial=0)) - len(motion.classes)
        clip_classes = [*motion.classes, *[""] * num_unnamed]
        id_table = np.zeros(len(clip_classes) + 1, np.int32)

        # Match the masks greedily, beginning with the highest IoU.
        if last_ids is not None:
            first_ids = _find_first_masks(motion.instances)
            overlaps = _measure_overlaps(last_ids, first_ids, flow_after(index - 1))
            for iou, shot_id, local_id in sorted(overlaps, reverse=True):
                names = {shot_classes[shot_id - 1], clip_classes[local_id - 1]} - {""}
                min_iou = MIN_IOU_ACROSS_CLASSES if len(names) > 1 else MIN_IOU
                if iou >= min_iou and not id_table[local_id] and shot_id not in id_table:
                    id_table[local_id] = shot_id
                    shot_classes[shot_id - 1] = shot_classes[shot_id - 1] or clip_classes[local_id - 1]

        # Objects without a match get new IDs.
        for local_id, name in enumerate(clip_classes, 1):
            if not id_table[local_id]:
                shot_classes.append(name)
                id_table[local_id] = len(shot_classes)
        id_tables.append(id_table)
        last_ids = id_table[_find_first_masks(motion.instances[::-1])]
    return ShotInstances(id_tables=id_tables, classes=tuple(shot_classes))


def _find_first_masks(ids: Int32[np.ndarray, "T H W"]) -> IdMap:
    """Returns the first frame's instance map, and adds the objects that it misses but the next few frames have."""
    first_ids = ids[0]
    for frame_ids in ids[1:SEAM_FRAMES]:
        is_missed = (first_ids == 0) & ~np.isin(frame_ids, np.unique(first_ids))
        first_ids = np.where(is_missed, frame_ids, first_ids)
    return first_ids


def _measure_overlaps(last_ids: IdMap, first_ids: IdMap, flow: Flow) -> Iterator[tuple[float, int, int]]:
    """Warps one frame's instance masks to the next frame, and yields (IoU, old ID, new ID) for each overlap."""
    origins = camera.pixel_centers(*first_ids.shape).numpy() + flow.backward[0]
    before = sample_nearest(last_ids, origins.reshape(-1, 2))
    after = first_ids.ravel()
    areas_before = np.bincount(before)
    areas_after = np.bincount(after)

    on_objects = (before > 0) & (after > 0)
    pairs, intersections = np.unique(np.column_stack((before, after))[on_objects], axis=0, return_counts=True)
    for (id_before, id_after), intersection in zip(pairs.tolist(), intersections):
        union = areas_before[id_before] + areas_after[id_after] - intersection
        yield float(intersection / union), id_before, id_after

"""Finds moving objects without a class, by prompting SAM at the points where motion is likely."""

from collections import Counter
from dataclasses import replace

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32

from ...shared.clip import Instances
from ...shared.geometry import stacks
from .tracking import MIN_QUALITY, Mask, Proposal, ScoredMask, Track, Tracker, is_mostly_free

MAX_POINTS = 8
"""The most point prompts in a keyframe. Each costs a core about 0.03 s."""
BORDER_CONTACT = 3.0
"""The largest ratio of an object's squared contact length with the frame's border to its area. Half a disc has 2.5."""
MAX_PART = 0.2
"""The largest area of a part, as a share of the area of its instance."""
AREA_EXPONENT = 0.3
"""The exponent of the area in a mask's score, quality times area ** this.

Of two masks of similar quality, the larger wins.
"""


def suppress_border_regions(
    logits: Float32[np.ndarray, "T h w"], occupied: Bool[np.ndarray, "T h w"]
) -> Float32[np.ndarray, "T h w"]:
    """Removes false motion detections that form a strip along the image border, by negating their motion logits.

    Such strips are usually water or nearby ground, whose flow the camera motion explains badly. The pixels of detected
    objects (`occupied`) are left unchanged.
    """
    logits = logits.copy()
    for frame_logits, is_instance in zip(logits, occupied):
        _, regions = cv2.connectedComponents(((frame_logits > 0) & ~is_instance).view(np.uint8))
        frame_logits[_lies_along_border(regions, np.bincount(regions.ravel()))[regions]] *= -1
    return logits


def _lies_along_border(regions: np.ndarray, areas: np.ndarray) -> Bool[np.ndarray, " N"]:
    """Returns whether each numbered region lies along the frame's border, as water or ground does. 0 is no region."""
    inner = regions[2:-2, 2:-2]  # SAM's masks often stop short of the border
    contact = np.bincount(np.concatenate((inner[0], inner[-1], inner[1:-1, 0], inner[1:-1, -1])), minlength=len(areas))
    contact[0] = 0
    return contact**2 > BORDER_CONTACT * areas


def add_moving_instances(
    detected: Instances, tracker: Tracker, probability: Float32[np.ndarray, "T h w"]
) -> tuple[Instances, list[int]]:
    """Segments the moving objects that the detector missed, by prompting SAM where motion is likely.

    Returns all instances, old and new, and a list `parents` for merging them. If the new instance i is only a part of a
    detected object, such as its arm, `parents[i]` is that object's ID. Otherwise, it is i.
    """
    motion_probability = stacks.resized(probability, tracker.size, cv2.INTER_LINEAR)
    detected_ids = stacks.resized_mask(detected.ids, tracker.size)

    def propose(t: int, masks: list[ScoredMask]) -> list[Proposal]:
        binary_masks = [(logits > 0, iou) for logits, iou in masks]
        selected = select_moving_masks(binary_masks, motion_probability[t], detected_ids[t] > 0)
        return [Proposal(logits=masks[k][0].copy()) for k in selected]  # a view would keep all masks in memory

    points = {
        t: sample_point_prompts((motion_probability[t] > 0.5) & (detected_ids[t] == 0)) for t in tracker.keyframes
    }
    proposed = {t: propose(t, masks) for t, masks in tracker.predict_masks(points)}
    tracks = tracker.track(proposed, lambda t: detected_ids[t] > 0)
    count = detected.count
    parents = [
        _find_parent_instance(track, tracker, detected_ids, motion_probability) or k
        for k, track in enumerate(tracks, count + 1)
    ]

    # The new IDs follow the existing ones, and never overwrite them.
    ids = tracker.ids(tracks, detected.ids.shape[1:])
    for new_ids, old_ids in zip(ids, detected.ids):
        new_ids[...] = np.where((old_ids == 0) & (new_ids > 0), new_ids + count, old_ids)
    classes = (*detected.classes, *[""] * (count + len(tracks) - len(detected.classes)))
    return replace(detected, ids=ids, classes=classes), [*range(count + 1), *parents]


def _find_parent_instance(
    track: Track,
    tracker: Tracker,
    detected_ids: Int32[np.ndarray, "T h w"],
    motion_probability: Float32[np.ndarray, "T h w"],
) -> int:
    """Finds the detected object that a tracked mask is a part of, such as the person to whom an arm belongs.

    Returns that object's instance ID, or 0 if the mask is an object of its own.
    """
    # The candidate is the instance that the track touches in the most keyframes.
    touched = {
        t: detected_ids[t][cv2.dilate(logits, np.ones((5, 5), np.uint8)) > 0] for t, logits in track.logits.items()
    }
    counts = Counter(k for ids in touched.values() for k in np.unique(ids[ids > 0]).tolist())
    parent = max(
        sorted(counts), key=lambda k: (counts[k], sum((ids == k).sum() for ids in touched.values())), default=0
    )

    # A part is either brief and always touches the instance, or it is small and mostly touches an instance that moves.
    frames = list(track.logits)
    parent_motion = motion_probability[frames][detected_ids[frames] == parent]
    area = sum(np.count_nonzero(logits > 0) for logits in track.logits.values())
    is_small = area < MAX_PART * len(parent_motion) and parent_motion.mean() > 0.5
    is_brief = 3 * len(touched) <= len(tracker.keyframes)
    if (is_brief and counts[parent] == len(touched)) or (is_small and 2 * counts[parent] > len(touched)):
        return parent
    return 0


def sample_point_prompts(region: Mask) -> Float32[np.ndarray, "N 2"]:
    """Picks point prompts for SAM that are spread over a region, the innermost first. Thin strips get none.

    The points are (x, y), normalized to 0..1.
    """
    remaining = region.astype(np.uint8)
    prompts = []
    side = max(region.shape)
    while len(prompts) < MAX_POINTS:
        distance = cv2.distanceTransform(np.pad(remaining, 1), cv2.DIST_L2, 3)[1:-1, 1:-1]
        row, column = np.unravel_index(int(distance.argmax()), distance.shape)
        if distance[row, column] < side / 100:
            break
        prompts.append(((column + 0.5) / region.shape[1], (row + 0.5) / region.shape[0]))
        cv2.circle(remaining, (int(column), int(row)), side // 16, 0, -1)
    return np.array(prompts, np.float32).reshape(-1, 2)


def select_moving_masks(
    masks: list[tuple[Mask, float]], motion_probability: Float32[np.ndarray, "h w"], occupied: Mask
) -> list[int]:
    """Greedily selects the SAM masks that cover moving objects, and returns their indices, the best first.

    `masks` holds pairs of a mask and its predicted IoU. Each is scored without the pixels that are already `occupied`.
    """
    candidates = []
    for k, (mask, quality) in enumerate(masks):
        areas = np.array((0, np.count_nonzero(mask)))
        if quality > MIN_QUALITY and not _lies_along_border(mask.view(np.uint8), areas)[1]:
            candidates.append(k)

    selected: list[int] = []
    while True:
        scores = {}
        for k in candidates:
            mask, quality = masks[k]
            if not is_mostly_free(mask, occupied):
                continue
            probabilities = motion_probability[mask & ~occupied]
            if probabilities.mean() > 0.5:
                scores[k] = len(probabilities) ** AREA_EXPONENT * quality * probabilities.mean()
        if not scores:
            return selected

        best = max(scores, key=scores.__getitem__)
        selected.append(best)
        candidates = list(scores)
        occupied = occupied | masks[best][0]

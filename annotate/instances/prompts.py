"""Finds moving objects without a class, by prompting SAM at the points where motion is likely."""

from collections import Counter
from dataclasses import replace

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32

from ...shared.clip import Instances
from ..flow import warping
from .tracking import MIN_QUALITY, Mask, Proposal, Track, Tracker, is_mostly_free

MAX_POINTS = 8
"""The most point prompts in a keyframe. Each costs a core about 0.03 s."""
BORDER_CONTACT = 3.0
"""The largest ratio of an object's squared contact length with the frame's border to its area. Half a disc has 2.5."""
MAX_PART = 0.2
"""The largest area of a part, as a share of the area of its instance."""
AREA_EXPONENT = 0.3
"""The exponent of the area in a mask's score, quality times area ** this. Of two masks of similar quality, the larger wins."""


def without_stuff(odds: Float32[np.ndarray, "T h w"], taken: Bool[np.ndarray, "T h w"]) -> Float32[np.ndarray, "T h w"]:
    """Log odds of motion without the regions that lie along the frame's border rather than reach in from it.

    Such regions are not objects, but water, or near ground that the cameras explain badly. Pixels `taken` by an instance stay.
    """
    odds = odds.copy()
    for one, of_instances in zip(odds, taken):
        _, parts = cv2.connectedComponents(((one > 0) & ~of_instances).view(np.uint8))
        one[_is_stuff(parts, np.bincount(parts.ravel()))[parts]] *= -1
    return odds


def _is_stuff(parts: np.ndarray, areas: np.ndarray) -> Bool[np.ndarray, " N"]:
    """Whether each numbered region lies along the frame's border, as water or ground does. The number 0 is no region."""
    inner = parts[2:-2, 2:-2]  # SAM's masks often stop short of the border
    contact = np.bincount(np.concatenate((inner[0], inner[-1], inner[1:-1, 0], inner[1:-1, -1])), minlength=len(areas))
    contact[0] = 0
    return contact**2 > BORDER_CONTACT * areas


def with_prompted(
    given: Instances, tracker: Tracker, probability: Float32[np.ndarray, "T h w"]
) -> tuple[Instances, list[int]]:
    """Adds to the given instances those that SAM finds where most pixels move.

    Also returns the owner of each ID from 0 on: the instance of which it is a part, or itself.
    """
    moves = warping.resized(probability, tracker.size, cv2.INTER_LINEAR)
    given_ids = warping.resized_mask(given.ids, tracker.size)

    def propose(t: int) -> list[Proposal]:
        taken = given_ids[t] > 0
        masks = tracker.masks(t, points((moves[t] > 0.5) & ~taken))
        return [Proposal(logits=masks[k][0]) for k in chosen([(one > 0, iou) for one, iou in masks], moves[t], taken)]

    tracks = tracker.track(propose, lambda t: given_ids[t] > 0)
    count = given.count
    owners = [_owner(one, tracker, given_ids, moves) or k for k, one in enumerate(tracks, count + 1)]
    ids = tracker.ids(tracks, given.ids.shape[1:])
    for found, before in zip(ids, given.ids):
        found[...] = np.where((before == 0) & (found > 0), found + count, before) if found.any() else before
    classes = (*given.classes, *[""] * (count + len(tracks) - len(given.classes)))
    return replace(given, ids=ids, classes=classes), [*range(count + 1), *owners]


def _owner(
    track: Track, tracker: Tracker, given_ids: Int32[np.ndarray, "T h w"], moves: Float32[np.ndarray, "T h w"]
) -> int:
    """The instance of which a track is a part, or 0: a limb that the detector missed for a moment, or a cap.

    Such a track is brief and always touches the instance, or it is small and mostly touches an instance that moves.
    """
    touched = {t: given_ids[t][cv2.dilate(one, np.ones((5, 5), np.uint8)) > 0] for t, one in track.logits.items()}
    counts = Counter(k for ids in touched.values() for k in np.unique(ids[ids > 0]).tolist())
    owner = max(sorted(counts), key=lambda k: (counts[k], sum((ids == k).sum() for ids in touched.values())), default=0)
    frames = list(track.logits)
    of_owner = moves[frames][given_ids[frames] == owner]
    area = sum(np.count_nonzero(one > 0) for one in track.logits.values())
    is_small = area < MAX_PART * len(of_owner) and of_owner.mean() > 0.5
    is_brief = 3 * len(touched) <= len(tracker.keyframes)
    if (is_brief and counts[owner] == len(touched)) or (is_small and 2 * counts[owner] > len(touched)):
        return owner
    return 0


def points(region: Mask) -> Float32[np.ndarray, "N 2"]:
    """Points spread over the region, the innermost first, as shares of width and height. Thin strips get none."""
    left = region.astype(np.uint8)
    found = []
    side = max(region.shape)
    while len(found) < MAX_POINTS:
        distance = cv2.distanceTransform(np.pad(left, 1), cv2.DIST_L2, 3)[1:-1, 1:-1]
        row, column = np.unravel_index(int(distance.argmax()), distance.shape)
        if distance[row, column] < side / 100:
            break
        found.append(((column + 0.5) / region.shape[1], (row + 0.5) / region.shape[0]))
        cv2.circle(left, (int(column), int(row)), side // 16, 0, -1)
    return np.array(found, np.float32).reshape(-1, 2)


def chosen(masks: list[tuple[Mask, float]], moves: Float32[np.ndarray, "h w"], taken: Mask) -> list[int]:
    """The indices of the masks that move, the best first. Each mask is scored without the pixels of those chosen before it."""
    good = [
        k
        for k, (mask, quality) in enumerate(masks)
        if quality > MIN_QUALITY and not _is_stuff(mask.view(np.uint8), np.array((0, np.count_nonzero(mask))))[1]
    ]
    found: list[int] = []
    while True:
        fresh = {k: moves[masks[k][0] & ~taken] for k in good if is_mostly_free(masks[k][0], taken)}
        scores = {
            k: len(one) ** AREA_EXPONENT * masks[k][1] * one.mean() for k, one in fresh.items() if one.mean() > 0.5
        }
        if not scores:
            return found
        found.append(max(scores, key=scores.__getitem__))
        good = list(scores)
        taken = taken | masks[found[-1]][0]

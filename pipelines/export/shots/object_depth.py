"""Gives each moving object one depth factor for its whole clip, because a factor that changes would add motion.

The alignment of a shot measures its depth factors on the static scene, anew for each keyframe. A change of 1 % between
two frames is invisible there, but it can be as large as an object's true step. Two clips also disagree about an
object's distance. The factors are therefore chosen so that the object's path continues from each clip into the next.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Int32

from ....annotate.joining.result import Placement
from ....shared import camera
from ....shared.clip import AnnotatedClip, Flow
from . import seam_depth
from .lens import Undistortion, sample_image
from .placing import place_frames

MAX_LOG_DEVIATION = 0.1
"""How far an object's steady factor may be from that of the scene around it. A larger change within one clip is not
noise but a drift of the clip's scale, and an object that did not follow it would leave the ground."""
STORED_DISTANCE_WEIGHT = 0.1
"""How much an object's stored distance counts against its continuity at a seam. Without it, errors would add up along
the shot. It assumes that a clip errs three times as much in an object's distance as in the change of that distance."""
MIN_MATCHED_PIXELS = 20
"""The fewest pixels from which an object's jump is measured. Fewer may all lie on the fringe of its mask."""

Offsets = Mapping[int, float]
"""The change of log depth of a clip's moving objects, by their IDs in `label_moving_objects`."""


class _ClipEnd(NamedTuple):
    """The frames of a clip next to a seam, in the shot's world, and the object IDs of the frame at the seam."""

    frames: AnnotatedClip
    ids: Int32[np.ndarray, "H W"]


class Jump(NamedTuple):
    """The change of an object's log depth from one clip to the next. Its ID is 0 in a clip where it is static."""

    clip_index: int
    earlier_id: int
    later_id: int
    log_ratio: float


def steady_placement(placement: Placement, clip: AnnotatedClip, offsets: Offsets) -> Placement:
    """Replaces the depth factors on each moving object of a clip by their mean, and applies the object's offset."""
    return _steady_objects(placement, _label_objects(clip), offsets)


def measure_jumps(
    clips: Iterable[AnnotatedClip],
    placements: Sequence[Placement],
    flow_after: Callable[[int], Flow],
    lens: Undistortion | None,
) -> Iterator[Jump]:
    """Measures how much the distance of each moving object jumps at each seam of a shot, reading one clip at a time.

    Args:
        clips: The stored clips, with the labels in `seam_depth.MEASURING_PARTS`.
        placements: The solved cameras and depth factors of the clips.
        flow_after: Returns the optical flow from the clip with this index to the next one.
        lens: The distortion of the stored frames, if they have any.
    """
    ends = (_place_ends(clip, placement, lens) for clip, placement in zip(clips, placements))
    for index, ((_, earlier), (later, _)) in enumerate(pairwise(ends)):
        flow = flow_after(index)
        jumps, is_measured = seam_depth.measure_pixel_jumps(earlier.frames, later.frames, flow)
        end_uv = camera.pixel_centers(*jumps.shape).numpy() + flow.forward[0]
        later_ids = sample_image(later.ids, end_uv, cv2.INTER_NEAREST)

        is_measured &= (earlier.ids > 0) | (later_ids > 0)
        earlier_ids, later_ids, jumps = earlier.ids[is_measured], later_ids[is_measured], jumps[is_measured]
        for pair, num_shared in Counter(zip(earlier_ids.tolist(), later_ids.tolist())).items():
            in_earlier, in_later = earlier_ids == pair[0], later_ids == pair[1]
            # Two masks show the same object if they share most of the smaller one.
            smaller_size = min(mask.sum() for mask, object_id in zip((in_earlier, in_later), pair) if object_id)
            if num_shared >= max(MIN_MATCHED_PIXELS, smaller_size / 2):
                yield Jump(index, *pair, float(np.median(jumps[in_earlier & in_later])))


def solve_offsets(jumps: Sequence[Jump], num_clips: int) -> list[dict[int, float]]:
    """Finds the offsets of each clip's objects that remove their jumps, by regularized least squares."""
    from scipy import sparse  # imported late: exporting single clips needs no SciPy
    from scipy.sparse.linalg import spsolve

    offsets: list[dict[int, float]] = [{} for _ in range(num_clips)]
    if not jumps:
        return offsets

    columns: dict[tuple[int, int], int] = {}
    differences = sparse.lil_array((len(jumps), 2 * len(jumps)))
    for row, jump in enumerate(jumps):
        for index, object_id, sign in ((jump.clip_index, jump.earlier_id, 1), (jump.clip_index + 1, jump.later_id, -1)):
            if object_id:  # the static scene stays where it is
                differences[row, columns.setdefault((index, object_id), len(columns))] = sign

    normal_matrix = differences.T @ differences + STORED_DISTANCE_WEIGHT * sparse.identity(2 * len(jumps))
    solution = np.asarray(spsolve(normal_matrix.tocsc(), differences.T @ np.array([jump.log_ratio for jump in jumps])))

    limit = seam_depth.MAX_LOG_JUMP / 2
    for (index, object_id), column in columns.items():
        offsets[index][object_id] = float(np.clip(solution[column], -limit, limit))
    return offsets


def _place_ends(clip: AnnotatedClip, placement: Placement, lens: Undistortion | None) -> tuple[_ClipEnd, _ClipEnd]:
    """Moves the start and the end of a clip into the shot's world, with one depth factor for each moving object."""
    ids = _label_objects(clip)
    placement = _steady_objects(placement, ids, {})
    start = _ClipEnd(place_frames(clip, placement, lens, slice(2)), ids[0])
    end = _ClipEnd(place_frames(clip, placement, lens, slice(-1, None)), ids[-1])
    return start, end


def _label_objects(clip: AnnotatedClip) -> Int32[np.ndarray, "T H W"]:
    from ....annotate.depth.scene_layers.bodies import label_moving_objects  # it imports SciPy

    return np.zeros(clip.shape, np.int32) if clip.motion is None else label_moving_objects(clip.motion)


def _steady_objects(placement: Placement, ids: Int32[np.ndarray, "T H W"], offsets: Offsets) -> Placement:
    num_ids = int(ids.max()) + 1
    if num_ids == 1:
        return placement

    # Working on one frame at a time saves memory.
    factors = np.empty(ids.shape, np.float32)
    log_sums, counts = np.zeros((2, num_ids))
    for t, frame_ids in enumerate(ids):
        factors[t] = placement.depth_factor(t, frame_ids.shape)
        is_object = frame_ids > 0
        pixel_ids = frame_ids[is_object].astype(np.intp)
        log_sums += np.bincount(pixel_ids, np.log(factors[t][is_object]), num_ids)
        counts += np.bincount(pixel_ids, minlength=num_ids)

    means = (log_sums / counts.clip(min=1)).astype(np.float32)
    offset_by_id = np.array([offsets.get(object_id, 0.0) for object_id in range(num_ids)], np.float32)
    for frame_factors, frame_ids in zip(factors, ids):
        is_object = frame_ids > 0
        pixel_ids = frame_ids[is_object].astype(np.intp)
        of_scene = np.log(frame_factors[is_object])
        steady = means[pixel_ids].clip(of_scene - MAX_LOG_DEVIATION, of_scene + MAX_LOG_DEVIATION)
        frame_factors[is_object] = np.exp(steady + offset_by_id[pixel_ids])
    return replace(placement, depth_factors=factors)

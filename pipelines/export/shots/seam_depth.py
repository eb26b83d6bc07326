"""Removes the per-pixel jump in depth that remains between two consecutive clips after they are aligned.

The alignment corrects depth by coarse fields that it measures on the static scene, and `object_depth` corrects the
distances of moving objects. Two clips still disagree about details. Each clip takes half of that difference, and
optical flow propagates the correction into the clip while it fades out.
"""

from dataclasses import dataclass, replace

import cv2
import numpy as np
from jaxtyping import Bool, Float32

from ....annotate.joining.result import Placement
from ....annotate.joining.seams import find_consistent
from ....shared import camera
from ....shared.clip import AnnotatedClip, Flow
from ....shared.video import timing
from .lens import sample_image

MEASURING_PARTS = (
    "cameras",
    "depth.z",
    "motion.dynamic",
    "motion.instances",
    "motion.scene_flow",
    "motion.scene_flow_valid",
)
BLENDING_PARTS = ("depth.z", "flow.forward", "flow.backward", "motion.dynamic", "motion.instances")
FADE_FRAMES = 24
"""The length of the fade. It is long, because the change of an object's correction moves the tracks on it."""
MAX_LOG_JUMP = 0.4
"""A larger jump is taken for a false match or a failure of one clip, which must not spread to the other."""
_SAME_SURFACE = 0.15
"""The most that the logarithm of depth changes on one surface, between neighboring pixels or frames."""
_FILL_WINDOW_PX = (13, 13)

Field = Float32[np.ndarray, "H W"]
Mask = Bool[np.ndarray, "H W"]


@dataclass(frozen=True, kw_only=True, eq=False)
class SeamCorrection:
    """Per-pixel log-depth corrections for a clip's last frame (`before`) and the next clip's first frame (`after`)."""

    before: Field
    after: Field


def measure_pixel_jumps(earlier: AnnotatedClip, later: AnnotatedClip, flow: Flow) -> tuple[Field, Mask]:
    """Measures the change of log depth from one clip to the next that the motion of cameras and objects leaves over.

    Returns it for each pixel of the earlier clip's last frame, with a mask of the pixels where it is reliable.
    """
    assert earlier.cameras is not None
    assert later.cameras is not None
    uv = camera.pixel_centers(*earlier.shape[1:]).numpy()
    end_uv = uv + flow.forward[0]
    last_z, last_dynamic = _read_frame(earlier, -1)
    first_z, first_dynamic = _read_frame(later, 0)

    # Predict the depth of each point in the later clip. A moving point is assumed to have a constant velocity.
    p_cam = camera.unproject(uv, last_z, earlier.cameras.intrinsics[-1])
    p_world = camera.transform(earlier.cameras.world_from_cam[-1], p_cam)
    is_usable_end = _is_inside_surface(first_z)
    if later.motion is not None and len(later.rgb) > 1:
        p_world += sample_image(later.motion.scene_flow[0], end_uv, cv2.INTER_NEAREST) * _seam_steps(earlier, later)
        is_usable_end &= ~first_dynamic | later.motion.scene_flow_valid[0]
    predicted_z = camera.transform(camera.invert(later.cameras.world_from_cam[0]), p_world)[..., 2]
    jumps = _log(sample_image(first_z, end_uv, cv2.INTER_LINEAR)) - _log(predicted_z)

    is_measured = find_consistent(flow)
    is_measured &= _is_inside_surface(last_z) & sample_image(is_usable_end, end_uv, cv2.INTER_NEAREST)
    is_measured &= last_dynamic == sample_image(first_dynamic, end_uv, cv2.INTER_NEAREST)
    is_measured &= np.abs(jumps) < MAX_LOG_JUMP
    return jumps, is_measured


def _seam_steps(earlier: AnnotatedClip, later: AnnotatedClip) -> float:
    """Returns the time between two consecutive clips, as a multiple of the later one's first step."""
    before, after = (clip.source_map and clip.source_map.seconds for clip in (earlier, later))
    if not before or not after:
        return 1.0
    seconds = np.array([before[-1], *after[:2]])
    is_even = timing.is_even(seconds, np.r_[earlier.recorded_frames[-1], later.recorded_frames[:2]])
    return 1.0 if is_even else (after[0] - before[-1]) / (after[1] - after[0])


def measure_correction(earlier: AnnotatedClip, later: AnnotatedClip, flow: Flow) -> SeamCorrection:
    """Measures the jump in depth between two consecutive clips, and returns corrections that split it evenly.

    The corrections are per-pixel log factors for the last frame of `earlier` and the first frame of `later`. Both clips
    must be in one coordinate frame, and `flow` is the optical flow between those two frames.
    """
    _, last_dynamic = _read_frame(earlier, -1)
    _, first_dynamic = _read_frame(later, 0)
    jumps, is_measured = measure_pixel_jumps(earlier, later, flow)
    before = _fill_gaps(jumps / 2, is_measured, last_dynamic)

    # The later frame gets the opposite correction, warped to its pixels.
    start_uv = camera.pixel_centers(*jumps.shape).numpy() + flow.backward[0]
    is_carried = sample_image(is_measured, start_uv, cv2.INTER_NEAREST)
    is_carried &= first_dynamic == sample_image(last_dynamic, start_uv, cv2.INTER_NEAREST)
    after = _fill_gaps(-sample_image(before, start_uv, cv2.INTER_LINEAR), is_carried, first_dynamic)
    return SeamCorrection(before=before, after=after)


def blend_placement(
    placement: Placement, clip: AnnotatedClip, at_start: SeamCorrection | None, at_end: SeamCorrection | None
) -> Placement:
    """Rescales a clip's depth near its start and end, so that depth does not jump between consecutive clips.

    The corrections are propagated by optical flow, so nothing changes for a clip without flow.

    Args:
        placement: The poses and depth multipliers that align the clip with its shot. A changed copy is returned.
        clip: All frames of the stored clip, with the labels in `BLENDING_PARTS`.
        at_start: The correction at the boundary with the previous clip, if there is one.
        at_end: The correction at the boundary with the next clip, if there is one.
    """
    if clip.flow is None:
        return placement

    frames = range(len(clip.rgb))
    factors = np.stack([placement.depth_factor(t, clip.shape[1:]) for t in frames])
    if at_start is not None:
        _fade_into_clip(factors, at_start.after, clip, frames, clip.flow.backward)
    if at_end is not None:
        _fade_into_clip(factors, at_end.before, clip, frames[::-1], clip.flow.forward[::-1])
    return replace(placement, depth_factors=factors)


def _fade_into_clip(
    factors: Float32[np.ndarray, "T H W"],
    correction: Field,
    clip: AnnotatedClip,
    frames: range,
    flows_to_seam: Float32[np.ndarray, "T-1 H W 2"],
) -> None:
    """Spreads a depth correction from a clip's first or last frame into the nearby frames, fading it out.

    Args:
        factors: The per-pixel multipliers of the clip's depth, which are updated in place.
        correction: The change of log depth at that frame.
        frames: The frame numbers, in order of their distance from that frame.
        flows_to_seam: The optical flow from `frames[i + 1]` to `frames[i]`, along which the correction is warped.
    """
    uv = camera.pixel_centers(*clip.shape[1:]).numpy().astype(np.float32)
    length = min(FADE_FRAMES, len(frames) - 1)  # the frame at the clip's other end must not change
    is_object = _find_moving_objects(clip)
    for distance, t in enumerate(frames[:length]):
        if distance:
            source = frames[distance - 1]
            source_uv = uv + flows_to_seam[distance - 1]
            source_z = sample_image(_read_depth(clip, source), source_uv, cv2.INTER_NEAREST)

            # Background that an object uncovers must not inherit the object's correction.
            is_carried = np.abs(_log(source_z) - _log(_read_depth(clip, t))) < _SAME_SURFACE
            was_object = sample_image(is_object[source].astype(np.float32), source_uv, cv2.INTER_LINEAR)
            is_carried &= was_object == is_object[t]
            correction = _fill_gaps(sample_image(correction, source_uv, cv2.INTER_LINEAR), is_carried, is_object[t])
        factors[t] *= np.exp(correction * (1 - distance / length))


def _find_moving_objects(clip: AnnotatedClip) -> Bool[np.ndarray, "T H W"]:
    """Marks the objects that move at any time, also while they rest. Their depth must not jump when they stop."""
    motion = clip.motion
    if motion is None:
        return np.zeros(clip.shape, bool)
    if motion.instances is None:
        return motion.dynamic

    moving_ids = np.unique(motion.instances[motion.dynamic])
    return motion.dynamic | np.isin(motion.instances, moving_ids[moving_ids > 0])


def _fill_gaps(values: Field, is_known: Mask, dynamic: Mask) -> Field:
    """Fills unknown pixels with the mean of nearby known ones, separately for static and moving regions.

    A pixel without any known neighbor becomes 0.
    """
    filled = values.copy()
    for layer in (dynamic, ~dynamic):
        gaps = layer & ~is_known
        if not gaps.any():
            continue
        weights = (layer & is_known).astype(np.float32)
        weighted_means = cv2.blur(values * weights, _FILL_WINDOW_PX)
        known_shares = cv2.blur(weights, _FILL_WINDOW_PX)
        filled[gaps] = weighted_means[gaps] / (known_shares[gaps] + 1e-4)
    return filled


def _read_frame(clip: AnnotatedClip, t: int) -> tuple[Field, Mask]:
    """Returns a frame's depth and its mask of moving pixels."""
    dynamic = np.zeros(clip.shape[1:], bool) if clip.motion is None else clip.motion.dynamic[t]
    return _read_depth(clip, t), dynamic


def _read_depth(clip: AnnotatedClip, t: int) -> Field:
    """Returns a frame's depth, which is 0 where it is unknown."""
    assert clip.depth is not None
    return clip.depth.z[t] * clip.depth.valid[t]


def _is_inside_surface(z: Field) -> Mask:
    """Marks the pixels with depth that are not at an edge, where a small error of the flow would look like a jump."""
    local_range = cv2.morphologyEx(_log(z), cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8))
    return (z > 0) & (local_range < _SAME_SURFACE)


def _log(z: np.ndarray) -> Field:
    return np.log(z.clip(min=1e-9), dtype=np.float32)

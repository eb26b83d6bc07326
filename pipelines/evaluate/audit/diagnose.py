"""Diagnoses errors in a clip's labels, by comparing them with the optical flow measured in its frames.

The cause is found by trying corrections, each from the frame on at which the disagreement begins. The one that makes
labels and frames agree tells what was wrong. Masks, flow, captions and the order of frames have tests of their own.
Depth and cameras that no correction improves are reported only beyond the usual errors of sensors.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

import cv2
import numpy as np
from jaxtyping import Bool, Float64

from ....annotate.datasets.importing import conventions
from ....annotate.datasets.importing.conventions import Correction, Geometry
from ....curate.checks.occlusion import MAX_BEHIND_SHARE
from ....shared.clip import AnnotatedClip
from ....shared.labels import occlusion
from ..thresholds import edits
from .evidence import MEDIUM_GAP, MIN_PIXELS, OUTLIER_SHARE, UNMARKED_SHARE, EdgeMatch, Flow, FramePair

Repair = Callable[[AnnotatedClip], AnnotatedClip]
Verdict = Literal["sound", "not determined", "doubtful", "wrong"]
KEPT_VERDICTS = ("sound", "not determined")

MAX_DISAGREEMENT = 0.25
"""Labels are doubtful if their mean disagreement with the measured flow (0 to 1) exceeds this at any frame."""
MIN_DISAGREEMENT, MAX_REMAINING_SHARE = 0.04, 0.5
"""A correction needs at least this disagreement to begin with, and must leave at most this share of it."""
FACTORS = np.geomspace(0.45, 2.2, 15)
"""Errors of the focal length and of the unit of depth that are tried."""
MIN_FACTOR_ERROR = 0.07
"""The smallest relative error of the focal length or of the depth's unit that is reported. Flow cannot resolve less."""
NUM_TRIAL_PAIRS = 3
"""Corrections are tried on this many pairs of frames, those that disagree most. The best is then checked on all."""
MIN_DEPTH_JUMP, MIN_JUMP_RATIO = 0.03, 8.0
"""The scale of depth jumps where its logarithm changes by this much, and by this multiple of its median change."""
MAX_JUMP_SPREAD = 0.5
"""The largest interquartile range of the pixels' changes, as a share of the jump. With a sensor's depth, jumps have up
to 0.3, and depth of the wrong frame has 0.8 or more."""
CLEAR_EDGE_GAIN = 0.1
"""A frame clearly belongs to a depth map if it matches this much more of its edges than another frame does."""
CLEAR_COLOR_GAIN = 0.1
"""The difference in log photometric error at which one flow clearly fits the frames better than another."""
MAX_SMOOTH_RANGE_PX = 0.25
"""A pixel is at a motion boundary if the difference between two flows varies by more than this around it."""
MIN_MOVING_AREA, MAX_MARKED_CHANGE = 0.01, 0.4
"""The signs of a wrong motion mask: the least share of a frame that moves outside it, and the largest ratio of the
color change inside the mask to that of these moving pixels."""
MIN_BEHIND_AREA = 0.01
"""The share of a frame that must lie behind the background for the audit to call the clip wrong.

`curate` also excludes smaller regions.
"""
MIN_FLOW_PX, MIN_FLOW_ERROR = 0.2, 0.12
"""The length of labeled flow is compared where flow is this long. It is wrong if it is off by this share."""
MIN_CAPTION_FLOW_PX, MIN_CAPTION_AREA = 1.0, 0.25
"""To contradict a caption, the median flow over four frames must be this long, and reliable in this image share."""
CAMERA_PHRASE = re.compile(
    r"\bcamera (?:\w+ly )?(?:pan|turn|move|track|truck|slide|glide|tilt)(?:s|es|ing)? "
    r"(?:\w+ly )?(?:to the |towards the )?"
    r"(left|right|up|down)\b",
    re.I,
)
"""Matches the camera motions in a caption that optical flow can verify."""
FLOW_BY_DIRECTION = {"left": (0, 1.0), "right": (0, -1.0), "up": (1, 1.0), "down": (1, -1.0)}
"""For each direction of camera motion, the component of the flow that it causes, and its sign."""


@dataclass(frozen=True, kw_only=True)
class Finding:
    """An error detected in a clip's labels, such as a shift by one frame, with its evidence and an optional repair."""

    cause: str
    """The error as `kind: details`. The report groups findings by the kind."""
    evidence: str
    repair: Repair | None = field(default=None, compare=False)
    """Corrects the labels at any resolution. It is None if the right labels cannot be derived from the wrong ones."""


@dataclass(frozen=True, kw_only=True)
class AuditResult:
    """The result of checking one clip's labels against its frames: a verdict, and the errors that were found."""

    verdict: Verdict
    findings: tuple[Finding, ...] = ()
    agreement: float | None = None
    """How well the labels agree with the measured flow at the worst frame, from 0 to 1. None if it is unknown."""
    remark: str = ""
    """Why a clip is doubtful or not determined."""


def audit(clip: AnnotatedClip, pairs: Sequence[FramePair], edges: EdgeMatch) -> AuditResult:
    """Checks a clip's labels against the motion measured in its frames, and returns a verdict with the errors found.

    Args:
        pairs: Frame pairs with the optical flow that was measured between them.
        edges: How well each frame's depth edges match the color edges of the previous, the same and the next frame.
    """
    has_geometry = clip.depth is not None and clip.cameras is not None
    if not pairs or not (has_geometry or clip.flow is not None):
        return AuditResult(
            verdict="not determined", remark="nothing to compare: expected two frames with flow, or depth and cameras"
        )

    # Each step between adjacent frames is scored by the label that disagrees most there.
    by_label = [] if clip.flow is None else [_measure_flow_disagreement(clip, pairs)]
    if has_geometry:
        by_label.append(_measure_geometry_disagreement(clip, pairs, of_sensor=True))
    by_step = np.fmax.reduce([_average_per_step(values, pairs) for values in by_label])
    unexamined_steps = np.flatnonzero(np.isnan(_average_per_step(by_label[-1], pairs)))
    agreement = None if np.isnan(by_step).all() else 1 - float(np.nanmax(by_step))

    if shift := _find_frame_shift(clip, pairs, edges):  # the other tests would take a shift for their own error
        return AuditResult(verdict="wrong", findings=(shift,), agreement=agreement)

    # Each error is repaired before the next search, so that it is not reported again under another cause.
    findings: list[Finding] = []
    for find_error in (_find_flow_scale, _find_geometry_error, _find_wrong_mask, _find_wrong_caption):
        if (finding := find_error(clip, pairs)) is not None:
            findings.append(finding)
            if finding.repair:
                clip = finding.repair(clip)
    if findings:
        return AuditResult(verdict="wrong", findings=tuple(findings), agreement=agreement)

    if agreement is not None and 1 - agreement > MAX_DISAGREEMENT:
        remark = f"labels disagree with the frames: most after frame {np.nanargmax(by_step)}, and no cause was found"
        return AuditResult(verdict="doubtful", agreement=agreement, remark=remark)
    if len(unexamined_steps):
        remark = (
            f"too little texture: no flow is reliable in {len(unexamined_steps)} of {len(by_step)} steps, "
            f"first after frame {unexamined_steps[0]}"
        )
        return AuditResult(verdict="not determined", agreement=agreement, remark=remark)
    return AuditResult(verdict="sound", agreement=agreement)


def find_object_behind_scene(clip: AnnotatedClip) -> Finding | None:
    """Detects a large moving object whose depth wrongly places it behind the background that it occludes.

    Either depth may be the wrong one, so the repair only removes the labels of the contradicting pixels.
    """
    mask, shares = occlusion.find_contradictions(clip)
    is_large = mask.mean(axis=(1, 2)) >= MIN_BEHIND_AREA
    frames = np.flatnonzero(is_large & (shares > MAX_BEHIND_SHARE))
    if not len(frames):
        return None
    return Finding(
        cause="depth order: a moving object lies behind the background that it hides",
        evidence=(
            f"up to {shares[frames].max():.0%} of it, in {len(frames)} of {len(shares)} frames, "
            f"first in frame {frames[0]}"
        ),
        repair=occlusion.remove_contradictions,
    )


def apply_repairs(clip: AnnotatedClip, findings: Iterable[Finding]) -> AnnotatedClip:
    """Returns the clip with every error repaired. Each of the findings must have a repair."""
    for finding in findings:
        assert finding.repair is not None
        clip = finding.repair(clip)
    return clip


def _measure_geometry_disagreement(
    clip: AnnotatedClip,
    pairs: Sequence[FramePair],
    correct: Correction = lambda geometry: geometry,
    *,
    of_sensor: bool = False,
) -> Float64[np.ndarray, " N"]:
    """Measures, for each frame pair, how much the flow implied by depth and cameras contradicts the measured flow.

    Each value is a trimmed mean from 0 to 1 over the static pixels, or NaN if too few of them have reliable flow.

    Args:
        correct: A trial correction, which is first applied to the depth and the cameras.
        of_sensor: Whether to tolerate the usual errors of depth and pose sensors.
    """
    geometry = correct(edits.geometry_of(clip))
    outlier_share = UNMARKED_SHARE if of_sensor and clip.motion is None else OUTLIER_SHARE
    measure = partial(FramePair.mean_disagreement, of_sensor=of_sensor, outlier_share=outlier_share)
    return np.array([measure(pair, pair.rigid_flow(geometry), _find_static_pixels(clip, pair)) for pair in pairs])


def _find_static_pixels(clip: AnnotatedClip, pair: FramePair) -> Bool[np.ndarray, "H W"]:
    """Marks the pixels of the pair's first frame that have depth and are not near a moving object in either frame.

    Measured flow bleeds over an object's boundary, and into the background that the object hides in the other frame.
    """
    assert clip.depth is not None
    if clip.motion is None:
        return clip.depth.valid[pair.first]
    return clip.depth.valid[pair.first] & ~_dilate(clip.motion.dynamic[pair.first] | clip.motion.dynamic[pair.second])


def _dilate(mask: Bool[np.ndarray, "H W"]) -> Bool[np.ndarray, "H W"]:
    return cv2.dilate(mask.astype(np.uint8), np.ones((5, 5), np.uint8)) > 0


def _measure_flow_disagreement(clip: AnnotatedClip, pairs: Sequence[FramePair]) -> Float64[np.ndarray, " N"]:
    """Measures how much the flow label contradicts the measured flow of each pair. Non-adjacent pairs get NaN."""
    assert clip.flow is not None
    flows = (clip.flow.forward[pair.first] if pair.second == pair.first + 1 else None for pair in pairs)
    return np.array([np.nan if flow is None else pair.mean_disagreement(flow) for pair, flow in zip(pairs, flows)])


def _average_per_step(pair_scores: np.ndarray, pairs: Sequence[FramePair]) -> Float64[np.ndarray, " S"]:
    """Converts scores of frame pairs into one score for each step from a frame to the next.

    A step gets the mean score of the pairs that span it and are at most `MEDIUM_GAP` frames apart. Without such a
    score, it gets NaN.
    """
    sums, counts = np.zeros((2, len(pairs[0].rgb) - 1))
    for pair, value in zip(pairs, pair_scores):
        if np.isfinite(value) and abs(pair.second - pair.first) <= MEDIUM_GAP:
            sums[pair.steps] += value
            counts[pair.steps] += 1
    return sums / np.where(counts > 0, counts, np.nan)


def _select_adjacent_pairs(pairs: Sequence[FramePair]) -> list[FramePair]:
    return [pair for pair in pairs if pair.second == pair.first + 1]


def _select_medium_gap_pairs(pairs: Sequence[FramePair]) -> list[FramePair]:
    return [pair for pair in pairs if 1 < abs(pair.second - pair.first) <= MEDIUM_GAP]


def _describe_start(frame: int) -> str:
    return f", from frame {frame} on" if frame else ""


def _find_geometry_error(clip: AnnotatedClip, pairs: Sequence[FramePair]) -> Finding | None:
    """Diagnoses wrong depth or cameras: a jump in depth scale, or a wrong convention, depth unit or focal length."""
    if clip.depth is None or clip.cameras is None:
        return None
    jump = _find_depth_jumps(clip, pairs)
    correction = _find_correction(clip, pairs)
    if jump is None or correction is None:
        return jump or correction

    # Wrong cameras also look like a jump in depth, so the jump is the cause only if no other correction removes it.
    removes_jump = _find_depth_jumps(apply_repairs(clip, [correction]), pairs) is None
    return correction if removes_jump and not correction.cause.startswith("unit of depth") else jump


def _find_correction(clip: AnnotatedClip, pairs: Sequence[FramePair]) -> Finding | None:
    """Searches for a correction of depth or cameras, such as inverting the poses, that explains the measured flow.

    Returns None if the labels already agree with that flow, or if no correction improves them enough.
    """
    before = np.nan_to_num(_measure_geometry_disagreement(clip, pairs))
    if before.max() < MIN_DISAGREEMENT:
        return None

    # The error either affects the whole clip, or begins where the disagreement first becomes large.
    adjacent = before[: len(clip.rgb) - 1]
    starts = {0, int(np.argmax(adjacent >= adjacent.max() / 2)) + 1}
    worst_pairs = [pairs[index] for index in np.argsort(-before)[:NUM_TRIAL_PAIRS] if before[index] > 0]
    candidates = (_choose_correction(clip, worst_pairs, start) for start in sorted(starts))
    trials = [
        (np.nan_to_num(_measure_geometry_disagreement(clip, pairs, fix)), cause, fix) for cause, fix in candidates
    ]
    after, cause, correct = min(trials, key=lambda trial: trial[0].mean())

    evidence = _describe_gain(before, after)
    if evidence is None:  # the sensor's own errors may hide the gain
        before = np.nan_to_num(_measure_geometry_disagreement(clip, pairs, of_sensor=True))
        after = np.nan_to_num(_measure_geometry_disagreement(clip, pairs, correct, of_sensor=True))
        evidence = _describe_gain(before, after) if before.mean() >= MIN_DISAGREEMENT else None
    if evidence is None:
        return None
    return Finding(cause=cause, evidence=evidence, repair=partial(edits.apply_correction, correct=correct))


def _describe_gain(before: Float64[np.ndarray, " N"], after: Float64[np.ndarray, " N"]) -> str | None:
    """Describes how much better a clip's labels match its video after a trial repair, as evidence for the report.

    Returns None if the repair helps too little to be accepted. `before` and `after` hold each frame pair's disagreement
    between the labels and the measured optical flow, from 0 to 1.
    """
    is_affected = np.maximum(before, after) >= before.max() / 4
    mean_before = before[is_affected].mean()
    mean_after = after[is_affected].mean()
    if mean_before < MIN_DISAGREEMENT or mean_after > min(MAX_REMAINING_SHARE * mean_before, MAX_DISAGREEMENT):
        return None
    return f"agreement with the frames rises from {1 - mean_before:.2f} to {1 - mean_after:.2f} when it is repaired"


def _choose_correction(clip: AnnotatedClip, pairs: Sequence[FramePair], start: int) -> tuple[str, Correction]:
    """Chooses the correction of depth or cameras that best explains the measured flow, applied from frame `start` on.

    The candidates are the known convention errors, a wrong depth unit and a wrong focal length. Returns a description
    of the error, and the function that corrects it.
    """

    def misfit(correct: Correction) -> float:
        return float(np.nanmean(_measure_geometry_disagreement(clip, pairs, partial(_correct_from, start, correct))))

    candidates = {f"{name}: {how}": correct for (name, how), correct in conventions.CORRECTIONS.items()}
    for name, scale in (("unit of depth", conventions.scale_depth), ("focal length", conventions.scale_focal)):
        factor = _interpolate_best_factor(
            FACTORS, np.array([misfit(partial(scale, factor=1 / factor)) for factor in FACTORS])
        )
        if abs(factor - 1) > MIN_FACTOR_ERROR:
            candidates[f"{name}: {factor:.2f} times what the frames show"] = partial(scale, factor=1 / factor)

    # A camera that only translates cannot tell a wrong focal length from a wrong unit, and the former is more common.
    cause = min(candidates, key=lambda cause: misfit(candidates[cause]) - 0.01 * cause.startswith("focal"))
    return cause + _describe_start(start), partial(_correct_from, start, candidates[cause])


def _correct_from(start: int, correct: Correction, geometry: Geometry) -> Geometry:
    """Applies a correction to the depth and cameras from frame `start` on, and keeps the earlier frames."""
    corrected = correct(geometry)
    if not start:
        return corrected

    arrays = {}
    for name, original in vars(geometry).items():
        arrays[name] = np.concatenate((original[:start], getattr(corrected, name)[start:]))
    return Geometry(**arrays)


def _interpolate_best_factor(factors: Float64[np.ndarray, " F"], errors: Float64[np.ndarray, " F"]) -> float:
    """Finds the scale factor with the lowest error, given the errors of geometrically spaced candidates.

    The result is interpolated by a parabola through the best candidate and its two neighbors.
    """
    best = int(errors.argmin())
    if 0 < best < len(errors) - 1:
        left, middle, right = errors[best - 1 : best + 2]
        if (curvature := left - 2 * middle + right) > 0:
            return float(factors[best] * (factors[1] / factors[0]) ** (0.5 * (left - right) / curvature))
    return float(factors[best])


def _find_depth_jumps(clip: AnnotatedClip, pairs: Sequence[FramePair]) -> Finding | None:
    """Detects jumps in depth scale, where the whole scene gets nearer or farther from one frame to the next."""
    # Points are matched by reprojection. With measured flow, labels of the wrong frames would look like a jump.
    geometry = edits.geometry_of(clip)
    changes = np.zeros(len(clip.rgb))
    spreads = np.zeros(len(clip.rgb))
    for pair in _select_adjacent_pairs(pairs):
        ends, z = geometry.reproject(pair.first, pair.second, pair.is_consistent & _find_static_pixels(clip, pair))
        if len(ratios := geometry.depth_ratios(pair.second, ends, z)) >= MIN_PIXELS:
            low, changes[pair.second], high = np.percentile(ratios.log().numpy(), (25, 50, 75))
            spreads[pair.second] = high - low

    # A jump is much larger than the usual change, and about the same at all pixels.
    median_change = float(np.quantile(np.abs(changes[1:]), 0.5, method="lower"))
    is_large = np.abs(changes) >= max(MIN_DEPTH_JUMP, MIN_JUMP_RATIO * median_change)
    is_uniform = spreads <= MAX_JUMP_SPREAD * np.abs(changes)
    jumps = np.where(is_large & is_uniform, changes, 0)
    if not jumps.any():
        return None

    worst_frame = int(np.abs(jumps).argmax())
    num_jumps = np.count_nonzero(jumps)
    return Finding(
        cause=f"depth scale: from frame {worst_frame} on it is {np.exp(jumps[worst_frame]):.2f} times as large",
        evidence=f"the depth of followed pixels jumps in {num_jumps} of {len(jumps) - 1} steps, "
        f"and else changes by {median_change:.1%}",
        repair=partial(edits.scale_depth, factor=np.exp(-np.cumsum(jumps))),
    )


def _find_frame_shift(clip: AnnotatedClip, pairs: Sequence[FramePair], edges: EdgeMatch) -> Finding | None:
    """Detects labels that are off by one frame, and so belong to the previous or the next image.

    It tests whether the depth edges and the labeled motion match a neighboring image better than their own. A repair is
    offered only if the whole clip is shifted.
    """
    steps = _select_adjacent_pairs(pairs)
    if clip.flow is None:
        geometry = edits.geometry_of(clip)
        flows = [pair.rigid_flow(geometry) for pair in steps]
        is_usable = [_find_static_pixels(clip, pair) for pair in steps]
    else:
        flows = clip.flow.forward
        is_usable = np.ones(clip.shape, bool)

    def vote_by_motion(label_step: int, step: int) -> float:
        if not (label_step < len(steps) and 0 <= step < len(steps)):
            return np.nan
        # A color edge moves with the nearer object, so at boundaries the flow of a larger mask would always win.
        where = is_usable[label_step] & is_usable[step] & _is_smooth(flows[label_step] - flows[step])
        unshifted, shifted = (steps[step].color_misfit(flows[t], where) for t in (step, label_step))
        return (unshifted - shifted) / max(CLEAR_COLOR_GAIN, MAX_REMAINING_SHARE * unshifted)

    # Exact depth edges reveal a shift even in steady motion. Other labels reveal it only where the motion changes.
    for shift, word in ((-1, "earlier"), (1, "later")):
        by_edges = (edges[:, 1 + shift] - edges[:, 1]) / CLEAR_EDGE_GAIN
        votes = np.array([by_edges, [vote_by_motion(t, t + shift) for t in range(len(edges))]]).clip(-1, 1)
        votes = np.where(np.isnan(votes).all(0), np.nan, np.nansum(votes, 0))
        if np.nansum(votes[_find_onset(votes - 0.5) :] - 0.5) > 0.75:  # two clear votes, or more that exceed a half
            start = _find_onset(votes)
            return Finding(
                cause=f"shifted frames: labels belong to the frame one {word}{_describe_start(start)}",
                evidence=f"depth edges and motion match that frame better in {(votes[start:] > 0).sum()} frames",
                repair=None if start else partial(edits.shift_labels, by=shift),
            )
    return None


def _is_smooth(flow: Flow) -> Bool[np.ndarray, "H W"]:
    """Marks the pixels that are not near a discontinuity of the flow."""
    return ~_dilate(cv2.morphologyEx(flow, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)).max(-1) > MAX_SMOOTH_RANGE_PX)


def _find_onset(gains: Float64[np.ndarray, " S"]) -> int:
    """Returns the step from which a correction should apply, so that the sum of its gains is largest."""
    return int(np.nancumsum(gains[::-1])[::-1].argmax())


def _find_flow_scale(clip: AnnotatedClip, pairs: Sequence[FramePair]) -> Finding | None:
    """Detects flow labels that are too long, too short or reversed, compared with the flow measured in the frames."""
    if clip.flow is None:
        return None

    # For each step, take the quartiles of the ratio between labeled and measured flow.
    steps = _select_adjacent_pairs(pairs)
    flows = clip.flow.forward
    low, ratios, high = quartiles = np.full((3, len(steps)), np.nan)
    moving_masks = [_find_moving_pixels(pair, flow) for pair, flow in zip(steps, flows)]
    for t, (pair, moving) in enumerate(zip(steps, moving_masks)):
        if moving.sum() >= MIN_PIXELS:
            length_ratios = (flows[t] * pair.flow).sum(-1)[moving] / np.square(pair.length[moving])
            quartiles[:, t] = np.percentile(length_ratios, (25, 50, 75))

    # Find where the error begins, and estimate one factor from there on.
    errors = np.abs(ratios - 1) * ((low > 1) | (high < 1))  # an error within the spread may be the measured flow's
    start = _find_onset(errors.clip(max=2 * MIN_FLOW_ERROR) - MIN_FLOW_ERROR)
    if np.isnan(ratios[start:]).all():
        return None
    factor = float(np.nanmedian(ratios[start:]))
    spread = float(np.nanmedian((high - low)[start:]))
    if abs(factor - 1) < MIN_FLOW_ERROR or spread > max(0.35 * abs(factor), abs(factor - 1)):
        return None
    affected_steps = list(zip(steps, flows, moving_masks))[start:]

    def misfit(factor: float) -> float:
        return float(
            np.nanmean([pair.color_misfit(flow / float(factor), where) for pair, flow, where in affected_steps])
        )

    is_repairable = abs(factor) > 0.02
    if is_repairable:  # measured flow is too short on small objects, so the colors refine the factor
        factors = factor * np.geomspace(0.75, 1 / 0.75, 7)
        factor = _interpolate_best_factor(factors, np.array([misfit(candidate) for candidate in factors]))
    if abs(factor - 1) < MIN_FLOW_ERROR or misfit(1) - (misfit(factor) if is_repairable else 0) < CLEAR_COLOR_GAIN:
        return None

    repair = partial(edits.scale_flow, factor=1 / factor, start=start) if is_repairable else None
    cause = f"flow length: {factor:.2f} times that in the frames{_describe_start(start)}"
    return Finding(cause=cause, evidence=f"half of the pixels lie within {spread:.2f} of that", repair=repair)


def _find_moving_pixels(pair: FramePair, labeled: Flow) -> Bool[np.ndarray, "H W"]:
    """Marks the pixels that move according to both the flow label and the optical flow measured in the images.

    Requiring both leaves out shadows, which move only in the images. If the label shows no motion at all, the measured
    flow alone decides. Pixels with unreliable measured flow are never marked.
    """
    moving = pair.is_reliable & (pair.length > MIN_FLOW_PX)
    is_labeled = np.abs(labeled).max(-1) > MIN_FLOW_PX / 10
    return moving & is_labeled if is_labeled.any() else moving


def _find_wrong_mask(clip: AnnotatedClip, pairs: Sequence[FramePair]) -> Finding | None:
    """Detects a motion mask that marks static objects and misses the moving ones, as the mask of another clip would.

    A pixel counts as moving if depth and cameras do not explain its measured flow.
    """
    if clip.motion is None or clip.depth is None or clip.cameras is None or not clip.motion.dynamic.any():
        return None

    geometry = edits.geometry_of(clip)
    wrong_frames = set[int]()
    for pair in (*_select_adjacent_pairs(pairs), *_select_medium_gap_pairs(pairs)):
        rigid_flow = pair.rigid_flow(geometry)
        is_seen = pair.is_reliable & clip.depth.valid[pair.first]
        disagreement = pair.disagreement(rigid_flow)
        moving = cv2.medianBlur((is_seen & (disagreement > 0.8)).view(np.uint8), 5) > 0
        missed = moving & ~_dilate(clip.motion.dynamic[pair.first])
        marked = is_seen & clip.motion.dynamic[pair.first]
        if not MIN_MOVING_AREA * missed.size <= missed.sum() <= 0.7 * is_seen.sum():  # if all moves, cameras are wrong
            continue

        # Shadows also move outside of a right mask, so the marked pixels must be shown to be at rest.
        if marked.sum() < MIN_PIXELS or np.median(disagreement[marked]) > MAX_DISAGREEMENT:
            continue
        color_change = pair.color_difference(rigid_flow)
        if np.median(color_change[marked]) < MAX_MARKED_CHANGE * np.median(color_change[missed]):
            wrong_frames.add(pair.first)

    if len(wrong_frames) < 2:
        return None
    return Finding(
        cause="motion mask: it marks other objects than those that move",
        evidence=f"it marks what is at rest and misses what moves in {len(wrong_frames)} frames, "
        f"first in frame {min(wrong_frames)}",
    )


def _find_wrong_caption(clip: AnnotatedClip, pairs: Sequence[FramePair]) -> Finding | None:
    """Detects a caption such as "the camera pans left" on a clip whose optical flow shows the opposite direction."""
    if (match := CAMERA_PHRASE.search(clip.caption)) is None:
        return None

    axis, sign = FLOW_BY_DIRECTION[match[1].lower()]
    reliable_pairs = [
        pair
        for pair in _select_medium_gap_pairs(pairs)
        if pair.first < pair.second and pair.is_reliable.mean() > MIN_CAPTION_AREA
    ]
    flow = sign * np.array([np.median(pair.flow[pair.is_reliable, axis]) for pair in reliable_pairs])
    if not len(flow) or np.median(flow) > -MIN_CAPTION_FLOW_PX or (flow < 0).mean() < 0.8:
        return None
    return Finding(
        cause="caption: it is of another clip",
        evidence=f'it says "{match[0]}", and the flow shows the opposite, by {-np.median(flow):.1f} px in four frames',
    )

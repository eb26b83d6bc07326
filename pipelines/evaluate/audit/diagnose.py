"""Finds what is wrong with the labels of a clip, by comparing them with the flow that `evidence` measured in its frames.

The cause is found by trying corrections, each from the frame on at which the disagreement begins. The one that makes labels and
frames agree tells what was wrong. Masks, flow, captions and the order of frames have tests of their own.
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
from ....shared.errors import InputError
from ....shared.labels import occlusion
from ..thresholds import edits
from .evidence import MEDIUM_GAP, MIN_PIXELS, OUTLIER_SHARE, UNMARKED_SHARE, EdgeMatch, Flow, Pair

Repair = Callable[[AnnotatedClip], AnnotatedClip]
Verdict = Literal["sound", "not determined", "doubtful", "wrong"]

MAX_DISAGREEMENT = 0.25
"""The largest mean disagreement (0 to 1) between labels and measured flow at any step. Above it, the labels are doubtful."""
MIN_DISAGREEMENT, MAX_REMAINING_SHARE = 0.04, 0.5
"""A correction is accepted if the labels disagree by this much, and it leaves at most this share of the disagreement."""
FACTORS = np.geomspace(0.45, 2.2, 15)
"""Errors of the focal length and of the unit of depth that are tried."""
MIN_FACTOR_ERROR = 0.07
"""The smallest relative error of the focal length or of the depth's unit that is reported. Flow cannot resolve less."""
NUM_TRIAL_PAIRS = 3
"""Corrections are tried on this many pairs of frames, those that disagree most. The best is then checked on all."""
MIN_DEPTH_JUMP, MIN_JUMP_RATIO = 0.03, 8.0
"""The scale of depth jumps where its logarithm changes by this much, and by this multiple of its median change."""
MAX_JUMP_SPREAD = 0.5
"""The largest interquartile range of the pixels' changes, as a share of the jump. With a sensor's depth, jumps have up to 0.3,
and depth of the wrong frame has 0.8 or more."""
CLEAR_EDGE_GAIN = 0.1
"""A frame clearly belongs to a depth map if it matches this much more of its edges than another frame does."""
CLEAR_COLOR_GAIN = 0.1
"""The difference in log photometric error at which one flow clearly fits the frames better than another."""
MAX_SMOOTH_RANGE_PX = 0.25
"""A pixel is at a motion boundary if the difference between two flows varies by more than this around it."""
MIN_MOVING_AREA, MAX_MARKED_CHANGE = 0.01, 0.4
"""A mask is wrong if this share of a frame moves outside of it, while its own colors change by less than this share as much."""
MIN_BEHIND_AREA = 0.01
"""The share of a frame that must lie behind the background for the clip to be wrong. `curate` excludes less too."""
MIN_FLOW_PX, MIN_FLOW_ERROR = 0.2, 0.12
"""The length of labeled flow is compared where flow is this long. It is wrong if it is off by this share."""
MIN_CAPTION_FLOW_PX, MIN_CAPTION_AREA = 1.0, 0.25
"""The median flow over four frames that contradicts a caption, and the share of the frame in which it must be reliable."""
CAMERA_PHRASE = re.compile(
    r"\bcamera (?:\w+ly )?(?:pan|turn|move|track|truck|slide|glide|tilt)(?:s|es|ing)? (?:\w+ly )?(?:to the |towards the )?"
    r"(left|right|up|down)\b",
    re.I,
)
"""Matches the camera motions in a caption that optical flow can verify."""
FLOW_BY_DIRECTION = {"left": (0, 1.0), "right": (0, -1.0), "up": (1, 1.0), "down": (1, -1.0)}
"""For each direction of camera motion, the component of the flow that it causes, and its sign."""


@dataclass(frozen=True, kw_only=True)
class Finding:
    """One error of a clip."""

    cause: str
    """The error as `kind: details`. The report groups findings by the kind."""
    evidence: str
    repair: Repair | None = field(default=None, compare=False)
    """Corrects the labels at any size; None: the right labels cannot be derived from the wrong ones."""


@dataclass(frozen=True, kw_only=True)
class Audit:
    verdict: Verdict
    findings: tuple[Finding, ...] = ()
    agreement: float | None = None
    """The agreement of the labels with the frames at the clip's worst step, 0 to 1. None if no step could be examined."""
    remark: str = ""
    """Why a clip is doubtful or not determined."""


def audit(clip: AnnotatedClip, pairs: Sequence[Pair], edges: EdgeMatch) -> Audit:
    """The verdict on a clip's labels, with all errors that were found."""
    has_geometry = clip.depth is not None and clip.cameras is not None
    if not pairs or not (has_geometry or clip.flow is not None):
        return Audit(
            verdict="not determined", remark="nothing to compare: expected two frames with flow, or depth and cameras"
        )
    by_label = [] if clip.flow is None else [_disagreement_of_flow(clip, pairs)]
    if has_geometry:
        by_label.append(_disagreement_of_geometry(clip, pairs, of_sensor=True))
    by_step = np.fmax.reduce([_by_step(values, pairs) for values in by_label])
    unseen = np.flatnonzero(np.isnan(_by_step(by_label[-1], pairs)))
    agreement = None if np.isnan(by_step).all() else 1 - float(np.nanmax(by_step))
    if shift := _find_frame_shift(clip, pairs, edges):  # the other tests would take a shift for their own error
        return Audit(verdict="wrong", findings=(shift,), agreement=agreement)
    findings: list[Finding] = []
    for test in (_find_flow_scale, _find_geometry_error, _find_wrong_mask, _find_wrong_caption):
        if (finding := test(clip, pairs)) is not None:
            findings.append(finding)
            clip = finding.repair(clip) if finding.repair else clip
    if findings:
        return Audit(verdict="wrong", findings=tuple(findings), agreement=agreement)
    if agreement is not None and 1 - agreement > MAX_DISAGREEMENT:
        remark = f"labels disagree with the frames: most after frame {np.nanargmax(by_step)}, and no cause was found"
        return Audit(verdict="doubtful", agreement=agreement, remark=remark)
    if len(unseen):
        remark = f"too little texture: no flow is reliable in {len(unseen)} of {len(by_step)} steps, first after frame {unseen[0]}"
        return Audit(verdict="not determined", agreement=agreement, remark=remark)
    return Audit(verdict="sound", agreement=agreement)


def find_object_behind_scene(clip: AnnotatedClip) -> Finding | None:
    """Finds a large moving object behind the background that it hides.

    Either depth may be the wrong one, so the repair only removes the labels of the contradicting pixels.
    """
    mask, shares = occlusion.find_contradictions(clip)
    is_large = mask.mean(axis=(1, 2)) >= MIN_BEHIND_AREA
    frames = np.flatnonzero(is_large & (shares > MAX_BEHIND_SHARE))
    if not len(frames):
        return None
    return Finding(
        cause="depth order: a moving object lies behind the background that it hides",
        evidence=f"up to {shares[frames].max():.0%} of it, in {len(frames)} of {len(shares)} frames, first in frame {frames[0]}",
        repair=occlusion.remove_contradictions,
    )


def apply_repairs(clip: AnnotatedClip, findings: Iterable[Finding]) -> AnnotatedClip:
    """The clip with corrected labels. Raises InputError with the first cause that cannot be repaired."""
    for finding in findings:
        if finding.repair is None:
            raise InputError(f"{clip.id}: {finding.cause}: this kind of error cannot be repaired")
        clip = finding.repair(clip)
    return clip


def _disagreement_of_geometry(
    clip: AnnotatedClip,
    pairs: Sequence[Pair],
    correct: Correction = lambda geometry: geometry,
    *,
    of_sensor: bool = False,
) -> Float64[np.ndarray, " N"]:
    """For each pair, the mean disagreement of the static pixels with depth and cameras; NaN if too few have reliable flow."""
    geometry = correct(edits.geometry_of(clip))
    outlier_share = UNMARKED_SHARE if of_sensor and clip.motion is None else OUTLIER_SHARE
    measure = partial(Pair.mean_disagreement, of_sensor=of_sensor, outlier_share=outlier_share)
    return np.array([measure(pair, pair.rigid_flow(geometry), _static(clip, pair)) for pair in pairs])


def _static(clip: AnnotatedClip, pair: Pair) -> Bool[np.ndarray, "H W"]:
    """The pixels of the first frame that have depth, and are not near a dynamic pixel of either frame.

    Measured flow bleeds over an object's boundary, and into the background that the object hides in the other frame.
    """
    assert clip.depth is not None
    if clip.motion is None:
        return clip.depth.valid[pair.first]
    return clip.depth.valid[pair.first] & ~_widen(clip.motion.dynamic[pair.first] | clip.motion.dynamic[pair.second])


def _widen(mask: Bool[np.ndarray, "H W"]) -> Bool[np.ndarray, "H W"]:
    return cv2.dilate(mask.astype(np.uint8), np.ones((5, 5), np.uint8)) > 0


def _disagreement_of_flow(clip: AnnotatedClip, pairs: Sequence[Pair]) -> Float64[np.ndarray, " N"]:
    """For each pair of adjacent frames, the mean disagreement with the labeled flow; NaN for the other pairs."""
    assert clip.flow is not None
    flows = (clip.flow.forward[pair.first] if pair.second == pair.first + 1 else None for pair in pairs)
    return np.array([np.nan if flow is None else pair.mean_disagreement(flow) for pair, flow in zip(pairs, flows)])


def _by_step(by_pair: np.ndarray, pairs: Sequence[Pair]) -> Float64[np.ndarray, " S"]:
    """For each step between adjacent frames, the mean of the near pairs that span it; NaN if none has a value."""
    sums, counts = np.zeros((2, len(pairs[0].rgb) - 1))
    for pair, value in zip(pairs, by_pair):
        if np.isfinite(value) and abs(pair.second - pair.first) <= MEDIUM_GAP:
            sums[pair.steps] += value
            counts[pair.steps] += 1
    return sums / np.where(counts > 0, counts, np.nan)


def _adjacent(pairs: Sequence[Pair]) -> list[Pair]:
    return [pair for pair in pairs if pair.second == pair.first + 1]


def _far(pairs: Sequence[Pair]) -> list[Pair]:
    return [pair for pair in pairs if 1 < abs(pair.second - pair.first) <= MEDIUM_GAP]


def _since(frame: int) -> str:
    return f", from frame {frame} on" if frame else ""


def _find_geometry_error(clip: AnnotatedClip, pairs: Sequence[Pair]) -> Finding | None:
    """Wrong cameras also look like a jump of depth, so a jump is the cause only if no other correction removes it."""
    if clip.depth is None or clip.cameras is None:
        return None
    jump = _find_depth_jumps(clip, pairs)
    other = _find_correction(clip, pairs)
    if jump is None or other is None:
        return jump or other
    is_removed = _find_depth_jumps(apply_repairs(clip, [other]), pairs) is None
    return other if is_removed and not other.cause.startswith("unit of depth") else jump


def _find_correction(clip: AnnotatedClip, pairs: Sequence[Pair]) -> Finding | None:
    """The correction of depth or cameras that explains the frames best; None if there is none, or no need of one."""
    before = np.nan_to_num(_disagreement_of_geometry(clip, pairs))
    if before.max() < MIN_DISAGREEMENT:
        return None
    adjacent = before[: len(clip.rgb) - 1]
    starts = {0, int(np.argmax(adjacent >= adjacent.max() / 2)) + 1}
    worst = [pairs[index] for index in np.argsort(-before)[:NUM_TRIAL_PAIRS] if before[index] > 0]
    best = (_best_correction(clip, worst, start) for start in sorted(starts))
    tried = [(np.nan_to_num(_disagreement_of_geometry(clip, pairs, fix)), cause, fix) for cause, fix in best]
    after, cause, correct = min(tried, key=lambda trial: trial[0].mean())
    evidence = _describe_gain(before, after)
    if evidence is None:  # the sensor's own errors may hide the gain
        before = np.nan_to_num(_disagreement_of_geometry(clip, pairs, of_sensor=True))
        after = np.nan_to_num(_disagreement_of_geometry(clip, pairs, correct, of_sensor=True))
        evidence = _describe_gain(before, after) if before.mean() >= MIN_DISAGREEMENT else None
    if evidence is None:
        return None
    return Finding(cause=cause, evidence=evidence, repair=partial(edits.corrected, correct=correct))


def _describe_gain(before: Float64[np.ndarray, " N"], after: Float64[np.ndarray, " N"]) -> str | None:
    """What a correction does to the disagreement of the pairs, in words; None if it gains too little to be accepted."""
    changed = np.maximum(before, after) >= before.max() / 4
    was = before[changed].mean()
    now = after[changed].mean()
    if was < MIN_DISAGREEMENT or now > min(MAX_REMAINING_SHARE * was, MAX_DISAGREEMENT):
        return None
    return f"agreement with the frames rises from {1 - was:.2f} to {1 - now:.2f} when it is repaired"


def _best_correction(clip: AnnotatedClip, pairs: Sequence[Pair], start: int) -> tuple[str, Correction]:
    """The cause and the correction that fit these pairs best, if the labels are wrong from frame `start` on."""

    def misfit(correct: Correction) -> float:
        return float(np.nanmean(_disagreement_of_geometry(clip, pairs, partial(_correct_from, start, correct))))

    candidates = {f"{name}: {how}": correct for (name, how), correct in conventions.CORRECTIONS.items()}
    for name, scale in (("unit of depth", conventions.scale_depth), ("focal length", conventions.scale_focal)):
        factor = _lowest(FACTORS, np.array([misfit(partial(scale, factor=1 / factor)) for factor in FACTORS]))
        if abs(factor - 1) > MIN_FACTOR_ERROR:
            candidates[f"{name}: {factor:.2f} times what the frames show"] = partial(scale, factor=1 / factor)
    # A camera that only translates cannot tell a wrong focal length from a wrong unit, and the former is more common.
    cause = min(candidates, key=lambda cause: misfit(candidates[cause]) - 0.01 * cause.startswith("focal"))
    return cause + _since(start), partial(_correct_from, start, candidates[cause])


def _correct_from(start: int, correct: Correction, geometry: Geometry) -> Geometry:
    corrected = correct(geometry)
    parts = ((name, kept[:start], getattr(corrected, name)[start:]) for name, kept in vars(geometry).items())
    return Geometry(**{name: np.concatenate((head, tail)) for name, head, tail in parts}) if start else corrected


def _lowest(factors: Float64[np.ndarray, " F"], misfits: Float64[np.ndarray, " F"]) -> float:
    """The factor at the bottom of a parabola through the lowest misfit and its neighbors."""
    best = int(misfits.argmin())
    if 0 < best < len(misfits) - 1:
        left, middle, right = misfits[best - 1 : best + 2]
        if (bend := left - 2 * middle + right) > 0:
            return float(factors[best] * (factors[1] / factors[0]) ** (0.5 * (left - right) / bend))
    return float(factors[best])


def _find_depth_jumps(clip: AnnotatedClip, pairs: Sequence[Pair]) -> Finding | None:
    """Finds jumps in the scale of depth: all points that two adjacent frames show are suddenly nearer or farther.

    The labels' own cameras carry the points. Measured flow would make a jump of labels that belong to other frames.
    """
    geometry = edits.geometry_of(clip)
    changes = np.zeros(len(clip.rgb))
    spreads = np.zeros(len(clip.rgb))
    for pair in _adjacent(pairs):
        ends, z = geometry.reproject(pair.first, pair.second, pair.is_consistent & _static(clip, pair))
        if len(ratios := geometry.depth_ratios(pair.second, ends, z)) >= MIN_PIXELS:
            low, changes[pair.second], high = np.percentile(ratios.log().numpy(), (25, 50, 75))
            spreads[pair.second] = high - low
    usual = float(np.quantile(np.abs(changes[1:]), 0.5, method="lower"))
    is_large = np.abs(changes) >= max(MIN_DEPTH_JUMP, MIN_JUMP_RATIO * usual)
    is_uniform = spreads <= MAX_JUMP_SPREAD * np.abs(changes)
    jumps = np.where(is_large & is_uniform, changes, 0)
    if not jumps.any():
        return None
    at = int(np.abs(jumps).argmax())
    count = np.count_nonzero(jumps)
    return Finding(
        cause=f"depth scale: from frame {at} on it is {np.exp(jumps[at]):.2f} times as large",
        evidence=f"the depth of followed pixels jumps in {count} of {len(jumps) - 1} steps, and else changes by {usual:.1%}",
        repair=partial(edits.scale_depth, factor=np.exp(-np.cumsum(jumps))),
    )


def _find_frame_shift(clip: AnnotatedClip, pairs: Sequence[Pair], edges: EdgeMatch) -> Finding | None:
    """Finds labels that belong to the previous or the next frame. In each frame, depth edges and motion both vote from -1 to 1.

    Exact edges reveal a shift in steady motion too. Other labels reveal it only where the motion changes.
    """
    steps = _adjacent(pairs)
    if clip.flow is None:
        geometry = edits.geometry_of(clip)
        flows = [pair.rigid_flow(geometry) for pair in steps]
        known = [_static(clip, pair) for pair in steps]
    else:
        flows = clip.flow.forward
        known = np.ones(clip.shape, bool)

    def vote_by_motion(labels: int, step: int) -> float:
        if not (labels < len(steps) and 0 <= step < len(steps)):
            return np.nan
        # A color edge moves with the object before it, so at boundaries the flow of a larger mask would always win.
        where = known[labels] & known[step] & _is_smooth(flows[labels] - flows[step])
        own, shifted = (steps[step].color_misfit(flows[each], where) for each in (step, labels))
        return (own - shifted) / max(CLEAR_COLOR_GAIN, MAX_REMAINING_SHARE * own)

    for by, word in ((-1, "earlier"), (1, "later")):
        by_edges = (edges[:, 1 + by] - edges[:, 1]) / CLEAR_EDGE_GAIN
        votes = np.array([by_edges, [vote_by_motion(t, t + by) for t in range(len(edges))]]).clip(-1, 1)
        votes = np.where(np.isnan(votes).all(0), np.nan, np.nansum(votes, 0))
        if np.nansum(votes[_onset(votes - 0.5) :] - 0.5) > 0.75:  # two clear votes, or more that exceed a half
            start = _onset(votes)
            return Finding(
                cause=f"shifted frames: labels belong to the frame one {word}{_since(start)}",
                evidence=f"depth edges and motion match that frame better in {(votes[start:] > 0).sum()} frames",
                repair=None if start else partial(edits.shift_labels, by=by),
            )
    return None


def _is_smooth(flow: Flow) -> Bool[np.ndarray, "H W"]:
    return ~_widen(cv2.morphologyEx(flow, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)).max(-1) > MAX_SMOOTH_RANGE_PX)


def _onset(gains: Float64[np.ndarray, " S"]) -> int:
    """The step from which on the gains of a correction add up to most."""
    return int(np.nancumsum(gains[::-1])[::-1].argmax())


def _find_flow_scale(clip: AnnotatedClip, pairs: Sequence[Pair]) -> Finding | None:
    """Finds labeled flow that is longer or shorter than the measured flow, or points in the opposite direction."""
    if clip.flow is None:
        return None
    steps = _adjacent(pairs)
    flows = clip.flow.forward
    low, ratios, high = quartiles = np.full((3, len(steps)), np.nan)
    compared = [_moving_in_both(pair, flow) for pair, flow in zip(steps, flows)]
    for t, (pair, moving) in enumerate(zip(steps, compared)):
        if moving.sum() >= MIN_PIXELS:
            along = (flows[t] * pair.flow).sum(-1)[moving] / np.square(pair.length[moving])
            quartiles[:, t] = np.percentile(along, (25, 50, 75))
    errors = np.abs(ratios - 1) * ((low > 1) | (high < 1))  # an error within the spread may be the measured flow's
    start = _onset(errors.clip(max=2 * MIN_FLOW_ERROR) - MIN_FLOW_ERROR)
    if np.isnan(ratios[start:]).all():
        return None
    factor = float(np.nanmedian(ratios[start:]))
    spread = float(np.nanmedian((high - low)[start:]))
    if abs(factor - 1) < MIN_FLOW_ERROR or spread > max(0.35 * abs(factor), abs(factor - 1)):
        return None
    late = list(zip(steps, flows, compared))[start:]

    def misfit(factor: float) -> float:
        return float(np.nanmean([pair.color_misfit(flow / float(factor), where) for pair, flow, where in late]))

    is_repairable = abs(factor) > 0.02
    if is_repairable:  # measured flow is too short on small objects, so the colors refine the factor
        factors = factor * np.geomspace(0.75, 1 / 0.75, 7)
        factor = _lowest(factors, np.array([misfit(each) for each in factors]))
    if abs(factor - 1) < MIN_FLOW_ERROR or misfit(1) - (misfit(factor) if is_repairable else 0) < CLEAR_COLOR_GAIN:
        return None
    repair = partial(edits.scale_flow, factor=1 / factor, start=start) if is_repairable else None
    cause = f"flow length: {factor:.2f} times that in the frames{_since(start)}"
    return Finding(cause=cause, evidence=f"half of the pixels lie within {spread:.2f} of that", repair=repair)


def _moving_in_both(pair: Pair, labeled: Flow) -> Bool[np.ndarray, "H W"]:
    """The pixels with reliable flow that also move in the labels, if any do. Shadows move only in the frames."""
    moving = pair.is_reliable & (pair.length > MIN_FLOW_PX)
    is_labeled = np.abs(labeled).max(-1) > MIN_FLOW_PX / 10
    return moving & is_labeled if is_labeled.any() else moving


def _find_wrong_mask(clip: AnnotatedClip, pairs: Sequence[Pair]) -> Finding | None:
    """Depth and cameras do not explain the flow of what moves. A mask that marks other pixels is not of these frames."""
    if clip.motion is None or clip.depth is None or clip.cameras is None or not clip.motion.dynamic.any():
        return None
    geometry = edits.geometry_of(clip)
    wrong = set[int]()
    for pair in (*_adjacent(pairs), *_far(pairs)):
        rigid = pair.rigid_flow(geometry)
        is_seen = pair.is_reliable & clip.depth.valid[pair.first]
        disagreement = pair.disagreement(rigid)
        moving = cv2.medianBlur((is_seen & (disagreement > 0.8)).view(np.uint8), 5) > 0
        missed = moving & ~_widen(clip.motion.dynamic[pair.first])
        marked = is_seen & clip.motion.dynamic[pair.first]
        if not MIN_MOVING_AREA * missed.size <= missed.sum() <= 0.7 * is_seen.sum():  # if all moves, cameras are wrong
            continue
        # Shadows also move outside of a right mask, so the marked pixels must be shown to be at rest.
        if marked.sum() < MIN_PIXELS or np.median(disagreement[marked]) > MAX_DISAGREEMENT:
            continue
        change = pair.color_difference(rigid)
        if np.median(change[marked]) < MAX_MARKED_CHANGE * np.median(change[missed]):
            wrong.add(pair.first)
    if len(wrong) < 2:
        return None
    return Finding(
        cause="motion mask: it marks other objects than those that move",
        evidence=f"it marks what is at rest and misses what moves in {len(wrong)} frames, first in frame {min(wrong)}",
    )


def _find_wrong_caption(clip: AnnotatedClip, pairs: Sequence[Pair]) -> Finding | None:
    """Finds a caption that has the camera move in one direction, while reliable flow shows the opposite one."""
    if (match := CAMERA_PHRASE.search(clip.caption)) is None:
        return None
    axis, sign = FLOW_BY_DIRECTION[match[1].lower()]
    seen = [pair for pair in _far(pairs) if pair.first < pair.second and pair.is_reliable.mean() > MIN_CAPTION_AREA]
    flow = sign * np.array([np.median(pair.flow[pair.is_reliable, axis]) for pair in seen])
    if not len(flow) or np.median(flow) > -MIN_CAPTION_FLOW_PX or (flow < 0).mean() < 0.8:
        return None
    return Finding(
        cause="caption: it is of another clip",
        evidence=f'it says "{match[0]}", and the flow shows the opposite, by {-np.median(flow):.1f} px in four frames',
    )

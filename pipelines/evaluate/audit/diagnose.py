"""Are the labels of a clip right? They are compared with flow that was measured in its own frames.

If depth or cameras are wrong, the flow that they predict for static pixels differs from the measured flow. The cause is found by
trying repairs: the one that makes labels and frames agree tells what was wrong. Masks, flow and the order of frames have tests of
their own. Labels and measured flow have one size; some 160 pixels of width are enough.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32, Float64, Int64

from pipelines.evaluate.thresholds.edits import (
    flip_axes,
    invert_poses,
    scale_depth,
    scale_flow,
    scale_focal,
    shift_labels,
)
from shared import camera
from shared.clip import AnnotatedClip
from shared.errors import InputError

Repair = Callable[[AnnotatedClip], AnnotatedClip]

FACTORS = np.geomspace(0.6, 1.7, 19)
"""Errors of the focal length and of the unit of depth that are tried."""
MIN_AGREEMENT = 0.7
"""Labels with a lower agreement (see `_measure_agreement`) are doubtful."""
MIN_REPAIRED_AGREEMENT, MAX_REMAINING_DISAGREEMENT = 0.6, 0.75
"""A repair is accepted if it reaches this agreement, and leaves at most this share of the disagreement."""
MIN_FACTOR_ERROR = 0.07
"""Flow cannot tell smaller errors of a factor."""
NUM_REPAIR_PAIRS = 6
MIN_SHIFT_Z_SCORE, MAX_MISFIT_PX = 1.5, 3.0
"""Labels belong to another frame if its flow fits them better by this many standard errors; and the largest misfit that counts."""
MIN_OVERLAPS = ((0.05, 0.6), (0.01, 0.4))
"""(Area, IoU): a mask with this share of the frame is not of these frames if it overlaps less with what moves. Small and slow
objects are hard to see."""
MIN_COLOR_GAIN = 4
"""Something moves if colors differ by so many of 255 levels more along the camera's flow than along the measured flow."""
MIN_CAPTION_FLOW_PX = 1.0
"""Median flow over four frames that contradicts what a caption says of the camera."""
CAMERA_PHRASE = re.compile(
    r"\bcamera (?:\w+ly )?(?:pan|turn|move|track|truck|slide|glide|tilt)(?:s|es|ing)? (?:\w+ly )?(?:to the |towards the )?"
    r"(left|right|up|down)\b",
    re.I,
)
"""What a caption says of the camera, where frames can tell whether it is true."""
FLOW_BY_DIRECTION = {"left": (0, 1.0), "right": (0, -1.0), "up": (1, 1.0), "down": (1, -1.0)}
"""The component of flow, and its sign, when a camera goes there."""
MIN_FLOW_PX = 0.4
"""Below this median flow, the frames say nothing about depth and cameras."""


@dataclass(frozen=True, kw_only=True, eq=False)
class MeasuredFlow:
    """Flow measured between pairs of frames."""

    pairs: Int64[np.ndarray, "N 2"]
    flow: Float32[np.ndarray, "N H W 2"]
    known: Bool[np.ndarray, "N H W"]
    """True where the backward flow agrees with the forward flow."""

    def take(self, chosen: np.ndarray) -> "MeasuredFlow":
        """Selects pairs by index or by mask."""
        return MeasuredFlow(pairs=self.pairs[chosen], flow=self.flow[chosen], known=self.known[chosen])

    @property
    def neighbors(self) -> "MeasuredFlow":
        """The pairs of adjacent frames."""
        return self.take(np.diff(self.pairs)[:, 0] == 1)

    @property
    def far(self) -> "MeasuredFlow":
        """The pairs of frames that are farther apart, in which slow motion is large enough to be seen."""
        return self.take(np.ptp(self.pairs, axis=1) > 1)


@dataclass(frozen=True, kw_only=True, eq=False)
class Pair:
    """Two frames, and what flow and labels say of the pixels of the first."""

    first: int
    second: int
    flow: Float32[np.ndarray, "H W 2"]
    """The measured flow."""
    rigid: Float64[np.ndarray, "H W 2"]
    """The flow that depth and cameras predict for a static scene."""
    z_second: Float64[np.ndarray, "H W"]
    """Predicted depth in the second camera."""
    known: Bool[np.ndarray, "H W"]
    """True where both flow and depth are known."""


@dataclass(frozen=True, kw_only=True)
class Finding:
    """One error of a clip."""

    cause: str
    """`what: how`; the words before the colon are the same for the same cause."""
    evidence: str
    factor: float | None = None
    repair: Repair | None = field(default=None, compare=False)
    """Corrects the labels at any size; None: the right labels cannot be derived from the wrong ones."""


@dataclass(frozen=True, kw_only=True)
class Audit:
    verdict: Literal["sound", "doubtful", "wrong"]
    findings: tuple[Finding, ...]
    agreement: float | None
    """The agreement of depth and cameras with the frames, 0 to 1. None if the camera hardly moves, or one label is missing."""


def audit(clip: AnnotatedClip, measured: MeasuredFlow) -> Audit:
    """Finds what is wrong with the labels of a clip, most certain first."""
    findings: list[Finding] = []
    agreement = None
    if clip.depth is not None and clip.cameras is not None:
        agreement = _measure_agreement(clip, measured) if _has_motion(measured) else None
        finding = _find_depth_jump(clip, measured) or _find_frame_shift(clip, measured)
        if finding is None and agreement is not None:
            finding = _find_geometry_error(clip, _select_longest(measured))
        if finding is not None:
            findings.append(finding)
            repaired_clip = finding.repair(clip) if finding.repair else clip
            if len(repaired_clip.rgb) < len(clip.rgb):
                measured = _shift_pairs(measured, int(finding.factor or 0), len(clip.rgb))
            clip = repaired_clip
    for test in (_find_flow_scale, _find_wrong_mask, _find_wrong_caption):
        if (finding := test(clip, measured)) is not None:
            findings.append(finding)
    if findings:
        return Audit(verdict="wrong", findings=tuple(findings), agreement=agreement)
    doubtful = agreement is not None and agreement < MIN_AGREEMENT
    return Audit(verdict="doubtful" if doubtful else "sound", findings=(), agreement=agreement)


def apply_repairs(clip: AnnotatedClip, findings: Iterable[Finding]) -> AnnotatedClip:
    """The clip with corrected labels. Raises InputError with the first cause that cannot be repaired."""
    for finding in findings:
        if finding.repair is None:
            raise InputError(f"{clip.id}: {finding.cause}: nothing here tells the right labels")
        clip = finding.repair(clip)
    return clip


def _has_motion(measured: MeasuredFlow) -> bool:
    return float(np.median(np.linalg.norm(measured.flow, axis=-1))) > MIN_FLOW_PX


def _select_longest(measured: MeasuredFlow) -> MeasuredFlow:
    """Selects the few pairs with the longest flow: they are the most informative, and every repair is tried on them."""
    lengths = np.median(np.linalg.norm(measured.flow[:, ::4, ::4], axis=-1), axis=(1, 2))
    return measured.take(np.sort(np.argsort(-lengths)[:NUM_REPAIR_PAIRS]))


def _find_geometry_error(clip: AnnotatedClip, measured: MeasuredFlow) -> Finding | None:
    """The repair of cameras or of units that explains the frames best; None if there is none, or no need of one."""
    before = _measure_agreement(clip, measured) or 0.0
    repairs: dict[str, Repair] = {}
    factors: dict[str, float] = {}
    if before < MIN_AGREEMENT:
        repairs = {
            "inverted poses: they are cam_from_world, expected world_from_cam": invert_poses,
            "OpenGL axes: y is up and z backward, expected OpenCV's": flip_axes,
            "inverted poses with OpenGL axes: expected world_from_cam with OpenCV's": lambda one: flip_axes(
                invert_poses(one)
            ),
        }
    for name, scale in (("focal length", scale_focal), ("unit of depth", scale_depth)):
        tried = np.array([_measure_agreement(scale(clip, 1 / factor), measured) or 0.0 for factor in FACTORS])
        factor = _peak(FACTORS, tried)
        if abs(factor - 1) > MIN_FACTOR_ERROR:
            factors[name], repairs[name] = factor, partial(scale, factor=1 / factor)
    scores = {name: _measure_agreement(repair(clip), measured) or 0.0 for name, repair in repairs.items()}
    best = max(scores, key=lambda name: scores[name], default="")
    if "focal length" in scores and scores["focal length"] > scores[best] - 0.02:
        best = "focal length"  # a camera that only translates cannot tell it from another unit
    if (
        not best
        or scores[best] < MIN_REPAIRED_AGREEMENT
        or 1 - scores[best] > MAX_REMAINING_DISAGREEMENT * (1 - before)
    ):
        return None
    factor = factors.get(best)
    return Finding(
        cause=best if factor is None else f"{best}: {factor:.2f} times what the frames show",
        evidence=f"agreement with measured flow rises from {before:.2f} to {scores[best]:.2f} when it is repaired",
        factor=factor,
        repair=repairs[best],
    )


def _measure_agreement(clip: AnnotatedClip, measured: MeasuredFlow) -> float | None:
    """How well depth and cameras explain the measured flow of static pixels: the mean of 1 - error / tolerance, not below 0.

    The tolerance is 12 % of the flow and at least a pixel: small errors of a factor show, those of measured flow hardly do.
    None: hardly a pixel is static while the camera moves.
    """
    agreements = []
    for pair in _predict_pairs(clip, measured):
        length = np.linalg.norm(pair.flow, axis=-1)
        counted = pair.known & (length > MIN_FLOW_PX)
        if clip.motion is not None:
            counted &= ~clip.motion.dynamic[pair.first]
        if counted.sum() > 50:
            error = np.linalg.norm(pair.rigid - pair.flow, axis=-1) / np.maximum(1.0, 0.12 * length)
            agreements.append(float(np.clip(1 - error, 0, 1)[counted].mean()))
    return float(np.median(agreements)) if agreements else None


def _predict_pairs(clip: AnnotatedClip, measured: MeasuredFlow) -> Iterator[Pair]:
    assert clip.depth is not None
    assert clip.cameras is not None
    poses, intrinsics = torch.tensor(clip.cameras.world_from_cam), torch.tensor(clip.cameras.intrinsics)
    for (first, second), flow, known in zip(measured.pairs.tolist(), measured.flow, measured.known):
        z = torch.tensor(clip.depth.z[first, None]).double()
        second_from_first = camera.invert(poses[second]) @ poses[first]
        rigid, z_second = camera.rigid_flow(
            z, second_from_first[None], intrinsics[first, None], intrinsics[second, None]
        )
        yield Pair(
            first=first,
            second=second,
            flow=flow,
            rigid=torch.where(z_second[0, ..., None] > 1e-6, rigid[0], 1e6).numpy(),  # behind the camera: far off
            z_second=z_second[0].numpy(),
            known=known & clip.depth.valid[first],
        )


def _peak(factors: Float64[np.ndarray, " F"], scores: Float64[np.ndarray, " F"]) -> float:
    """The factor at the top of a parabola through the best score and its neighbors."""
    best = int(scores.argmax())
    if 0 < best < len(scores) - 1:
        left, middle, right = scores[best - 1 : best + 2]
        if (bend := left - 2 * middle + right) < 0:
            step = np.log(factors[1] / factors[0])
            return float(factors[best] * np.exp(step * np.clip(0.5 * (left - right) / bend, -0.5, 0.5)))
    return float(factors[best])


def _find_depth_jump(clip: AnnotatedClip, measured: MeasuredFlow) -> Finding | None:
    """Finds a jump in the scale of depth: points that two adjacent frames show are suddenly nearer or farther."""
    assert clip.depth is not None
    changes: dict[int, float] = {}  # of log depth from the frame before, by frame
    for pair in _predict_pairs(clip, measured.neighbors):
        height, width = pair.known.shape
        v, u = np.nonzero(pair.known)
        ends = (np.stack((u, v), axis=1) + pair.flow[v, u]).round().astype(int)
        inside = ((ends >= 0) & (ends < (width, height))).all(axis=1)
        predicted = pair.z_second[v, u][inside]
        labeled = clip.depth.z[pair.second][ends[inside, 1], ends[inside, 0]]
        both = (predicted > 0) & (labeled > 0)
        if both.sum() > 50:
            changes[pair.second] = float(np.median(np.log(labeled[both] / predicted[both])))
    if len(changes) < 3:
        return None
    at = max(changes, key=lambda frame: abs(changes[frame]))
    others = np.median([abs(change) for frame, change in changes.items() if frame != at])
    if abs(changes[at]) < 0.03 or abs(changes[at]) < 5 * max(others, 0.004):
        return None
    factor = float(np.exp(changes[at]))
    return Finding(
        cause=f"depth scale: from frame {at} on it is {factor:.2f} times as large",
        evidence=f"pixels followed from frame {at - 1} change their depth by {changes[at]:+.0%}, else by {others:.1%}",
        factor=factor,
        repair=lambda clip: scale_depth(clip, np.where(np.arange(clip.shape[0]) >= at, 1 / factor, 1.0)),
    )


def _find_frame_shift(clip: AnnotatedClip, measured: MeasuredFlow) -> Finding | None:
    """Labels predict how pixels move from frame to frame. If they fit the frame before or after better, they are one off."""
    misfits = _measure_misfits(clip, measured)
    if len(misfits) < 5:
        return None
    gains = misfits[:, [1]] - misfits[:, [0, 2]]
    certainty = gains.mean(0) / (gains.std(0) / np.sqrt(len(gains)) + 1e-6)
    best = int(certainty.argmax())
    if certainty[best] < MIN_SHIFT_Z_SCORE or certainty[1 - best] > 0:
        return None
    by, word = ((-1, "earlier"), (1, "later"))[best]
    own, other = misfits.mean(0)[[1, 2 * best]]
    return Finding(
        cause=f"shifted frames: labels belong to the frame one {word}",
        evidence=f"their flow differs {other / own:.2f} times as much from that frame's flow as from their own frame's",
        factor=float(by),
        repair=partial(shift_labels, by=by),
    )


def _measure_misfits(clip: AnnotatedClip, measured: MeasuredFlow) -> Float64[np.ndarray, "N 3"]:
    """Mean distance of each frame's labeled flow, scaled to fit best, from that measured one frame earlier, there, and one later.

    In pixels, at most `MAX_MISFIT_PX` each. Without labeled flow: that predicted by depth and cameras, where nothing moves.
    """
    pairs = {pair.first: pair for pair in _predict_pairs(clip, measured.neighbors)}
    misfits = []
    for t in sorted(pairs):
        if t - 1 not in pairs or t + 1 not in pairs:
            continue
        labeled, known = pairs[t].rigid, pairs[t].known
        if clip.flow is not None:
            labeled = clip.flow.forward[t]
        elif clip.motion is not None:
            known = known & ~clip.motion.dynamic[t]
        row = []
        for pair in (pairs[t - 1], pairs[t], pairs[t + 1]):
            both = known & pair.known
            ours, theirs = labeled[both], pair.flow[both]
            scale = (ours * theirs).sum() / max(np.square(ours).sum(), 1e-6)
            distance = np.linalg.norm(theirs - scale * ours, axis=-1).clip(max=MAX_MISFIT_PX)
            row.append(distance.mean() if both.any() else np.nan)
        misfits.append(row)
    rows = np.array(misfits, np.float64).reshape(-1, 3)
    return rows[np.isfinite(rows).all(1)]


def _shift_pairs(measured: MeasuredFlow, by: int, num_frames: int) -> MeasuredFlow:
    """The measured flow of the frames that `shift_labels` leaves."""
    pairs = measured.pairs - max(by, 0)
    return replace(measured, pairs=pairs).take((pairs.min(1) >= 0) & (pairs.max(1) < num_frames - 1))


def _find_flow_scale(clip: AnnotatedClip, measured: MeasuredFlow) -> Finding | None:
    """Finds labeled flow that is longer or shorter than the measured flow, or points in the opposite direction."""
    if clip.flow is None:
        return None
    ratios = []
    neighbors = measured.neighbors
    for first, flow, known in zip(neighbors.pairs[:, 0], neighbors.flow, neighbors.known):
        moving = known & (np.linalg.norm(flow, axis=-1) > 0.5)
        if moving.sum() > 50:
            along = (clip.flow.forward[first] * flow).sum(-1)[moving] / np.square(flow).sum(-1)[moving]
            low, middle, high = np.percentile(along, (25, 50, 75))
            ratios.append((middle, high - low))
    if not ratios:
        return None
    factor, spread = np.median(np.array(ratios), axis=0)
    if abs(factor - 1) < 0.12 or spread > max(0.35 * abs(factor), 0.1):
        return None
    return Finding(
        cause=f"flow length: {factor:.2f} times that in the frames",
        evidence=f"along measured flow, half of the pixels lie within {spread:.2f} of that",
        factor=float(factor),
        repair=partial(scale_flow, factor=1 / factor) if abs(factor) > 0.02 else None,
    )


def _find_wrong_mask(clip: AnnotatedClip, measured: MeasuredFlow) -> Finding | None:
    """Depth and cameras do not explain the flow of what moves. A mask that marks other pixels is not of these frames."""
    if clip.motion is None or clip.depth is None or clip.cameras is None or not clip.motion.dynamic.any():
        return None
    num_both, num_marked, num_moving = 0, 0, 0
    for pair in _predict_pairs(clip, measured.far):
        error, length = np.linalg.norm(pair.rigid - pair.flow, axis=-1), np.linalg.norm(pair.flow, axis=-1)
        marked = pair.known & clip.motion.dynamic[pair.first]
        frames = clip.rgb[pair.first], clip.rgb[pair.second]
        by_camera, by_flow = (_color_difference(*frames, flow) for flow in (pair.rigid, pair.flow))
        moving = pair.known & (error > np.maximum(1.0, 0.25 * length))
        moving &= marked | (by_camera > by_flow + MIN_COLOR_GAIN)  # flow also errs where a texture repeats
        moving = cv2.medianBlur(moving.astype(np.uint8), 5) > 0
        num_both += int((moving & marked).sum())
        num_marked += int(marked.sum())
        num_moving += int(moving.sum())
    area = min(num_marked, num_moving) / max(1, measured.far.known.size)
    least_overlap = next((overlap for least, overlap in MIN_OVERLAPS if area >= least), 0.0)
    if num_both >= least_overlap * (num_marked + num_moving - num_both):
        return None
    return Finding(
        cause="motion mask: it marks other objects than those that move",
        evidence=f"{num_both / num_marked:.0%} of its pixels move against the camera, "
        f"and it holds {num_both / num_moving:.0%} of those that do",
    )


def _color_difference(frame: np.ndarray, other: np.ndarray, flow: np.ndarray) -> Float32[np.ndarray, "H W"]:
    """The mean color difference between the surroundings of each pixel and those of its flow target."""
    ends = np.moveaxis(np.indices(flow.shape[:2], np.float32)[::-1], 0, -1) + flow.clip(-1e4, 1e4).astype(np.float32)
    there = cv2.remap(other, ends, None, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)  # pyright: ignore
    return cv2.blur(np.abs(there.astype(np.float32) - frame).mean(-1), (5, 5))


def _find_wrong_caption(clip: AnnotatedClip, measured: MeasuredFlow) -> Finding | None:
    """Finds a caption that has the camera move in one direction, while the flow shows the opposite one."""
    if (match := CAMERA_PHRASE.search(clip.caption)) is None:
        return None
    axis, sign = FLOW_BY_DIRECTION[match[1].lower()]
    flow = sign * np.median(measured.far.flow[..., axis], axis=(1, 2))
    if not len(flow) or np.median(flow) > -MIN_CAPTION_FLOW_PX or (flow < 0).mean() < 0.8:
        return None
    return Finding(
        cause="caption: it is of another clip",
        evidence=f'it says "{match[0]}", and the flow shows the opposite, by {-np.median(flow):.1f} px in four frames',
    )

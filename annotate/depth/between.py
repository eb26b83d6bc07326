"""Which frames a depth network sees, and the depth of the frames between them, which flow carries there from both sides."""

from collections.abc import Iterable
from itertools import chain, pairwise

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32

from annotate.flow import warping
from annotate.flow.pairs import read
from annotate.flow.warping import DISTRUSTED
from shared.clip import AnnotatedClip, Flow, RawDepth
from shared.geometry.nearest import nearest
from shared.geometry.solver import weighted_median

EVERY_ON_CPU = 16
"""A small network takes a core 4 to 10 seconds a frame."""
MIN_COVERED, MIN_GAP = 0.8, 4
"""The share of a frame that flow must follow to the seen frames around it, unless they are only so many frames apart."""
EDGE = 0.1
"""A change of ln z across three pixels that only a depth edge has."""

LogDepth = Float32[np.ndarray, "T H W"]
"""ln z, NaN where it is not known."""


def seen_frames(clip: AnnotatedClip, every: int | None, gpus: float = 0) -> list[int]:
    """Evenly spaced frames, at most `every` apart. None: all on a GPU; on a CPU 16 apart, closer where the view changes fast."""
    frames = warping.evenly_spaced(len(clip.rgb), every or (1 if gpus else EVERY_ON_CPU))
    while not every and clip.flow is not None:
        gaps = [(first, last) for first, last in pairwise(frames) if last - first > MIN_GAP]
        more = [(first + last) // 2 for first, last in gaps if _covered(clip.flow, first, last) < MIN_COVERED]
        if not more:
            break
        frames = sorted(frames + more)
    return frames


def _covered(flow: Flow, first: int, last: int) -> float:
    """The share of the frame in the middle that flow can follow to the first frame or to the last."""
    middle, covered = (first + last) // 2, np.zeros(1, bool)
    for end, sign in ((first, -1), (last, 1)):
        u, v = warping.pixel_grid(flow.forward.shape[1:3])
        at, is_followed = (u[4::8, 4::8].copy(), v[4::8, 4::8].copy()), np.ones(1, bool)
        for t in range(middle, end, sign):
            at, trust = warping.followed(flow, t, sign, at)
            is_followed = is_followed & (trust > DISTRUSTED)
        covered = covered | is_followed
    return float(covered.mean())


def inverse_depth(raw: RawDepth, flow: Flow, size: tuple[int, int]) -> Float32[np.ndarray, "T h w"]:
    """A network's inverse depth of all frames at this size, with a median of 1; 0 where it is not known.

    The shift of relative inverse depth is a guess: what is farthest gets a quarter of the median.
    """
    frames = list(range(len(raw.z))) if raw.frames is None else list(raw.frames)
    z = warping.resized(raw.z[frames], size, cv2.INTER_NEAREST_EXACT)
    if raw.inverse:
        z = 1 / (z + np.median(z, (1, 2), keepdims=True) / 3 + 1e-9)
    inverse = np.nan_to_num(np.exp(-carried(log_depth(z), frames, warping.reduced(flow, size))))
    return inverse / np.median(inverse[inverse > 0]) if inverse.any() else inverse


def log_depth(z: Float32[np.ndarray, "*frames H W"]) -> Float32[np.ndarray, "*frames H W"]:
    return np.log(np.where(z > 0, z, np.float32(np.nan)))


def without_ramps(log_z: Float32[np.ndarray, "H W"]) -> Float32[np.ndarray, "H W"]:
    """A network smears depth edges into points that float between near and far: they take the depth of the nearest surface."""
    out, known = log_z.copy(), np.isfinite(log_z)
    ramp = cv2.morphologyEx(np.where(known, log_z, 0), cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)) > EDGE
    smeared, source = nearest(known & ~ramp, known & ramp, within_px=4.0)
    out[smeared] = out[source]
    return out


def carried(
    log_z: Iterable[Float32[np.ndarray, "H W"]],
    frames: list[int],
    flow: Flow,
    ids: Int32[np.ndarray, "T H W"] | None = None,
) -> LogDepth:
    """ln z of all frames from that of these. The flow may be on a smaller grid.

    Between two of them, ln z of a point goes linearly from one to the other. Where only one side shows the point, it changes as the
    rest of the frame does in the median, so that nothing jumps where the network's scale does. Flow loses what is small and fast,
    and would leave it the depth of the background: so each of the instances `ids` takes its depth only from itself.
    """
    first = next(others := iter(log_z))
    out = np.empty((len(flow.forward) + 1, *first.shape), np.float32)
    for t, seen in zip(frames, chain([first], others)):
        out[t] = seen if ids is None else _sharpened(seen, ids[t])
    for t, sides in warping.from_both_sides(flow, frames, first.shape):
        values, trusts = [], []
        for key, _, at, trust in sides:
            if ids is None:
                values.append(read(out[key], *at))
            else:
                own = warping.nearest_values(ids[key], at) == ids[t]
                values.append(_own(warping.nearest_values(out[key], at), own, ids[t], out[key], ids[key]))
                trust = trust * own
            trusts.append(trust)
        out[t] = _blended(values, trusts, share=sides[1][1])
    return out


def _sharpened(log_z: Float32[np.ndarray, "H W"], ids: Int32[np.ndarray, "H W"]) -> Float32[np.ndarray, "H W"]:
    """Along the boundary of an instance a network mixes the depths of both sides: there, each side takes that of its interior."""
    interior = cv2.morphologyEx(ids.astype(np.float32), cv2.MORPH_GRADIENT, np.ones((5, 5), np.uint8)) == 0
    filled = log_z.copy()
    _fill(filled, interior, ids)
    return np.where(np.isnan(log_z), log_z, filled)


def _own(
    values: np.ndarray, own: Bool[np.ndarray, "H W"], ids: np.ndarray, seen_log_z: np.ndarray, seen_ids: np.ndarray
) -> Float32[np.ndarray, "H W"]:
    """Carried values without those of other instances. An instance that flow has lost takes its median in the seen frame."""
    for lost in _fill(values, own, ids):
        if np.isfinite(of_instance := seen_log_z[seen_ids == lost]).any():
            values[ids == lost] = np.nanmedian(of_instance)
    return values


def _fill(
    values: Float32[np.ndarray, "H W"], right: Bool[np.ndarray, "H W"], ids: Int32[np.ndarray, "H W"]
) -> list[int]:
    """Gives each wrong pixel the value of the nearest right one of its instance. Returns the instances that have none."""
    without = []
    for instance in np.unique(ids[~right]).tolist():
        own = ids == instance
        wrong, source = nearest(own & right, own & ~right)
        values[wrong] = values[source]
        without += [] if len(wrong[0]) else [instance]
    return without


def _blended(values: list[np.ndarray], trusts: list[np.ndarray], share: float) -> Float32[np.ndarray, "H W"]:
    """`share`: how far the frame is from the first side to the second."""
    (first, last), some = values, np.s_[:: 1 + len(values[0]) // 64, :: 1 + len(values[0]) // 64]
    change = last[some] - first[some]
    trend = weighted_median(
        np.nan_to_num(change), np.isfinite(change) * (trusts[0][some] * trusts[1][some] + DISTRUSTED)
    )
    first, last = first + share * trend, last - (1 - share) * trend
    early, late = (1 - share) * (trusts[0] + DISTRUSTED), share * (trusts[1] + DISTRUSTED)
    mixed = first + late / (early + late) * (last - first)
    return np.fmax(first, last, out=mixed, where=np.isnan(mixed))

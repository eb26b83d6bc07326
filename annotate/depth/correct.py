"""Corrects depth that a network gave frame by frame by what cameras and flow say.

A network's depth is off by a factor and a shift for each frame, and by a bias that changes slowly over the picture. So z of each
frame gets a shift and a coarse field of factors, all solved at once: still points must lie where their cameras triangulate them and
have one place in all frames that flow links (after Kopf, Rong and Huang 2021, "Robust Consistent Video Depth Estimation").
"""

from collections.abc import Iterator
from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float, Float32, Float64

from annotate.depth import between, triangulate
from annotate.flow.pairs import read
from annotate.nearest import nearest
from shared.clip import AnnotatedClip, Cameras, Flow

FIELD = (4, 6)
"""Rows and columns of a frame's factors."""
EVERY_PX = 8
"""From one point to the next."""
NOISE = 0.02
"""Of ln z when all is corrected, at least: points that are farther off count less."""
ALIKE, SMALL = 5.0, 0.1
"""Points that it takes to set a field against its neighbor, and against no correction."""
ROUNDS = 3
"""Of solving, each with weights from the one before."""
WINDOW = 8
"""Frames before and after over which the depth of what moves is averaged."""
EDGE, SOFT_PX = 0.05, 4
"""Change of ln z from pixel to pixel that only an edge has, and how far a network smears one."""
NO_SHIFT = 1000.0
"""Points that it takes to set all shifts together: a large one would make every difference in ln z small."""
FADE_PX = 8
"""From triangulated depth to the network's."""
SURE = 3.0
"""Standard deviations of the triangulated ln z: the network's is wrong if it is farther off."""
ENOUGH = 100
"""Points with a depth from both; fewer tell no scale."""


def corrected(
    clip: AnnotatedClip, seen: triangulate.Dense, still: Bool[np.ndarray, "T H W"]
) -> tuple[Float32[np.ndarray, "T H W"], float]:
    """ln z in the network's unit, and ln of that unit in the cameras'.

    Before a still camera all that stands still has one depth in all frames. Before a moving one it has the depth that its parallax
    shows, and the network's elsewhere.
    """
    depth, cameras = clip.depth, clip.cameras
    assert depth is not None
    assert cameras is not None
    assert clip.flow is not None
    log_z = _sharpened(np.log(np.where(depth.valid, depth.z, 1)).astype(np.float32), depth.valid, still)
    anchor = np.where(seen.valid & still, np.log(np.where(seen.valid, seen.z, 1)), np.nan).astype(np.float32)
    units = _units(log_z - anchor)
    unit = float(np.median(units))
    corrections = Corrections(log_z)
    ties = [*_links(clip, cameras, corrections, still, units), *_anchors(corrections, anchor + unit)]
    log_z += corrections.pixels(_solved(ties, len(log_z)))
    if seen.valid.any():
        log_z = _with_triangulated(log_z, anchor + unit, seen.noise, still)
    if "static_camera" in (cameras.degenerate or ""):
        log_z = _one_background(log_z, still)
    return _steadied(log_z, depth.valid & ~still, clip.flow), unit


def _units(log_ratio: Float32[np.ndarray, "T H W"]) -> Float64[np.ndarray, " T"]:
    """ln of the network's unit in the cameras', for each frame; 0 if no frame tells."""
    rough = log_ratio[:, ::EVERY_PX, ::EVERY_PX].reshape(len(log_ratio), -1)
    known = np.flatnonzero(np.isfinite(rough).sum(1) >= ENOUGH)
    if not len(known):
        return np.zeros(len(log_ratio))
    return np.interp(np.arange(len(log_ratio)), known, np.nanmedian(rough[known], axis=1))


class Corrections:
    """What may be added to ln z, linear in a frame's factors and its shift."""

    def __init__(self, log_z: Float32[np.ndarray, "T H W"]) -> None:
        self.log_z, self.middle = log_z, float(np.median(log_z[:, ::EVERY_PX, ::EVERY_PX]))

    def at(self, t: int, u: np.ndarray, v: np.ndarray) -> Float[np.ndarray, "N C"]:
        """Of each of them, how much these pixel positions take."""
        height, width = self.log_z.shape[1:]
        rows, columns = hats(v / height, FIELD[0]), hats(u / width, FIELD[1])
        factors = (rows[:, :, None] * columns[:, None]).reshape(len(u), FIELD[0] * FIELD[1])
        return np.column_stack((factors, np.exp(self.middle - self.log_z[t, v.astype(int), u.astype(int)])))

    def pixels(self, solved: Float64[np.ndarray, "T C"]) -> Float32[np.ndarray, "T H W"]:
        """Of every pixel."""
        rows, columns = (hats((np.arange(n) + 0.5) / n, k) for n, k in zip(self.log_z.shape[1:], FIELD))
        factors = np.einsum("vr,trc,uc->tvu", rows, solved[:, :-1].reshape(-1, *FIELD), columns, optimize=True)
        return (factors + solved[:, -1, None, None] * np.exp(self.middle - self.log_z)).astype(np.float32)


@dataclass(frozen=True, kw_only=True, eq=False)
class Tie:
    """Points that frame t shows, and frame s too if there is one: the correction at s (or none) minus that at t."""

    wanted: Float[np.ndarray, " N"]
    sides: tuple[tuple[int, Float[np.ndarray, "N C"]], ...]
    """Frames, and what of their corrections the difference takes."""


def _anchors(corrections: Corrections, anchor: Float32[np.ndarray, "T H W"]) -> Iterator[Tie]:
    """Where cameras triangulate a point."""
    for t, there in enumerate(anchor):
        v, u = _grid(there.shape)
        known = np.isfinite(there[v, u])
        v, u = v[known], u[known]
        yield Tie(wanted=there[v, u] - corrections.log_z[t, v, u], sides=((t, corrections.at(t, u + 0.5, v + 0.5)),))


def _links(
    clip: AnnotatedClip, cameras: Cameras, corrections: Corrections, still: Bool[np.ndarray, "T H W"], units: np.ndarray
) -> Iterator[Tie]:
    """Still points of adjacent frames and of key frames that flow takes there and back."""
    assert clip.flow is not None
    assert clip.key_flow is not None
    log_z, size = corrections.log_z, still.shape[1:]
    v, u = _grid(size)
    for flow in (clip.flow, clip.key_flow):
        for pair in range(len(flow.forward)):
            t, s = pair * flow.stride, (pair + 1) * flow.stride
            step = flow.forward[pair, v, u]
            u_s, v_s = u + 0.5 + step[:, 0], v + 0.5 + step[:, 1]
            inside = (u_s > 1) & (v_s > 1) & (u_s < size[1] - 1) & (v_s < size[0] - 1)
            column, row = (np.clip(x, 0, n - 1).astype(int) for x, n in ((u_s, size[1]), (v_s, size[0])))
            error = np.square(step + flow.backward[pair, row, column]).sum(-1)
            good = inside & still[t, v, u] & still[s, row, column] & (error < 0.5 + 0.01 * np.square(step).sum(-1))
            growth = _growth(cameras, t, s, u + 0.5, v + 0.5, np.exp(units[t] - log_z[t, v, u]))
            yield Tie(
                wanted=(log_z[t, v, u] + np.log(growth) - log_z[s, row, column])[good],
                sides=(
                    (t, -corrections.at(t, u[good] + 0.5, v[good] + 0.5)),
                    (s, corrections.at(s, u_s[good], v_s[good])),
                ),
            )


def _growth(cameras: Cameras, t: int, s: int, u: np.ndarray, v: np.ndarray, inverse_z: np.ndarray) -> np.ndarray:
    """z in camera s over z in camera t, of points at these pixels of t; `inverse_z` in the cameras' unit."""
    s_from_t = np.linalg.inv(cameras.world_from_cam[s]) @ cameras.world_from_cam[t]
    fx, fy, cx, cy = cameras.intrinsics[t]
    x, y = (u - cx) / fx, (v - cy) / fy
    return (s_from_t[2, 0] * x + s_from_t[2, 1] * y + s_from_t[2, 2] + s_from_t[2, 3] * inverse_z).clip(min=0.1)


def _solved(ties: list[Tie], num_frames: int) -> Float64[np.ndarray, "T C"]:
    """Robust least squares over all corrections at once.

    A point counts less the farther it is off, compared with the points that cameras triangulate: where a network takes mountains
    for hills, nearly all points are far off at first, and must count all the same.
    """
    plain = _rough()
    size = len(plain)
    solved = np.zeros((num_frames, size))
    for number in range(ROUNDS):
        normal, right = np.zeros((num_frames, size, num_frames, size)), np.zeros((num_frames, size))
        normal[range(num_frames), :, range(num_frames)] = plain
        normal[:, -1, :, -1] += NO_SHIFT / num_frames**2
        offs = [tie.wanted - sum(part @ solved[t] for t, part in tie.sides) for tie in ties]
        if not number:  # a frame's own factor is no reason to doubt a point
            offs = [off - np.median(off) if len(off) else off for off in offs]
        triangulated = [np.abs(off) for off, tie in zip(offs, ties) if len(tie.sides) == 1 and len(off)]
        noise = max(NOISE, 1.5 * float(np.median(np.concatenate(triangulated)))) if triangulated else NOISE
        for tie, off in zip(ties, offs):
            weight = 1 / (1 + np.square(off / noise))
            for a, part in tie.sides:
                weighted = (part * weight[:, None]).T
                right[a] += weighted @ tie.wanted
                for b, other in tie.sides:
                    normal[a, :, b] += weighted @ other
        flat = num_frames * size
        solved = np.linalg.solve(normal.reshape(flat, flat), right.reshape(flat)).reshape(num_frames, size)
    return solved


def _rough() -> Float64[np.ndarray, "C C"]:
    """What a correction costs whose factors differ from their neighbors, or which is not small."""
    place = np.moveaxis(np.mgrid[: FIELD[0], : FIELD[1]], 0, -1).reshape(-1, 2)
    beside = (np.abs(place[:, None] - place).sum(-1) == 1).astype(np.float64)
    cost = SMALL * np.eye(len(place) + 1)
    cost[:-1, :-1] += ALIKE * (np.diag(beside.sum(1)) - beside)
    return cost


def _with_triangulated(
    log_z: Float32[np.ndarray, "T H W"],
    anchor: Float32[np.ndarray, "T H W"],
    noise: Float32[np.ndarray, "T H W"],
    still: Bool[np.ndarray, "T H W"],
) -> Float32[np.ndarray, "T H W"]:
    """ln z as triangulated where the network's differs by more than noise explains. The difference fades out around it."""
    known, out = np.isfinite(anchor), log_z.copy()
    for now, here, sigma, rests, there in zip(out, known, noise, still, anchor):
        off = np.where(here, there - now, 0)
        share, total, square, expected = (
            cv2.GaussianBlur(x.astype(np.float32), (0, 0), FADE_PX)
            for x in (here, off, off**2, np.where(here, sigma**2, 0))
        )
        trust = np.clip(1 - SURE**2 * expected / np.maximum(square, 1e-9), 0, 1)
        now += trust * np.where(here, off, rests * total / (share + 0.05))
    return out


def _grid(size: tuple[int, int]) -> tuple[np.ndarray, np.ndarray]:
    """Rows and columns of the pixels that are asked."""
    v, u = np.mgrid[EVERY_PX // 2 : size[0] : EVERY_PX, EVERY_PX // 2 : size[1] : EVERY_PX]
    return v.ravel(), u.ravel()


def hats(shares: Float[np.ndarray, "*any"], count: int) -> Float[np.ndarray, "*any K"]:
    """Linear interpolation between `count` values spread from 0 to 1."""
    return np.clip(1 - np.abs(shares[..., None] * (count - 1) - np.arange(count)), 0, None)


def _sharpened(
    log_z: Float32[np.ndarray, "T H W"], valid: Bool[np.ndarray, "T H W"], still: Bool[np.ndarray, "T H W"]
) -> Float32[np.ndarray, "T H W"]:
    """Pixels on the ramp between near and far take the depth of the nearest that is on none, movers from movers alone."""
    out, box = log_z.copy(), np.ones((3, 3), np.uint8)
    for now, here, known, rests in zip(out, log_z, valid, still):
        ramp = known & (cv2.dilate(here, box) - cv2.erode(here, box) > 2 * EDGE)
        for side in (known & rests, known & ~rests):
            if (flat := side & ~ramp).any():
                distance, place = nearest(flat)
                soft = side & ramp & (distance < SOFT_PX)
                now[soft] = here.ravel()[place[soft]]
    return out


def _one_background(log_z: Float32[np.ndarray, "T H W"], still: Bool[np.ndarray, "T H W"]) -> np.ndarray:
    """Still pixels at the median over the frames in which they are still."""
    ordered = np.sort(np.where(still, log_z, np.inf), axis=0)
    middle = np.maximum(still.sum(0) - 1, 0) // 2
    return np.where(still, np.take_along_axis(ordered, middle[None], axis=0), log_z)


def _steadied(log_z: Float32[np.ndarray, "T H W"], moving: Bool[np.ndarray, "T H W"], flow: Flow) -> np.ndarray:
    """ln z of what moves, on a line fitted to it along the flow: so it may go steadily, but not jitter."""
    out = log_z.copy()
    for t in range(len(log_z)):
        v, u = np.nonzero(moving[t])
        if not len(u):
            continue
        at = (u[None].astype(np.float32), v[None].astype(np.float32))
        here = log_z[t, v, u]
        total, first, second, moment, change = (np.zeros(len(u), np.float32) for _ in range(5))
        for sign in (-1, 1):
            for s, place, trust in between.along(flow, t, sign * WINDOW, at, moving):
                k, weight, there = abs(s - t), trust[0], read(log_z[s], *place)
                total, first, second = total + weight, first + sign * k * weight, second + k * k * weight
                change = change + weight * (there[0] - here)
                moment = moment + sign * k * weight * (there[0] - here)
        # the line's value at t, this frame's own depth counted once
        spread = (1 + total) * second - first**2
        out[t, v, u] += np.where(spread > 0.1, (second * change - first * moment) / np.maximum(spread, 0.1), 0)
    return out

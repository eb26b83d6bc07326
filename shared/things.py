"""What is known of each thing that moves: where the picture shows it, how large it is, and its way through the world.

All of it follows from a clip's labels, whoever made them.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
from jaxtyping import Bool, Float64, Int64

from shared.clip import KEY_STRIDE, AnnotatedClip

MOST_POINTS = 300
"""Points of a thing that are asked in a frame."""
ENOUGH = 10
"""Points that tell a place or a motion."""


@dataclass(frozen=True, kw_only=True)
class Thing:
    """Lengths are in the unit of the clip's cameras, None where depth tells none."""

    number: int
    """In `motion.instances`."""
    first: int
    last: int
    """Frames of the clip between which it is seen."""
    share: float
    """Of the picture, where it is largest."""
    box: tuple[float, ...]
    """Left, top, right and bottom there, as shares of width and height."""
    size: float | None
    """Its middle nine tenths from corner to corner."""
    path: tuple[tuple[float, ...] | None, ...]
    """Its middle in every fourth frame, world-frame."""
    way: float | None
    """How far it goes."""
    turn_deg: float | None
    """How far it turns, there and back counted twice."""
    rigid: float | None
    """How much of its scene flow one motion a frame explains: 1 if nothing bends."""

    def row(self) -> dict[str, Any]:
        """For the index, with lists as JSON has them."""
        return vars(self) | {"box": list(self.box), "path": [place and list(place) for place in self.path]}


def movers(clip: AnnotatedClip) -> list[Thing]:
    """Every instance that moves at some time, the largest first; none if the clip has no instances."""
    found = [_described(clip, number, areas) for number, areas in mover_areas(clip).items()]
    return sorted(found, key=lambda thing: -thing.share)


def mover_areas(clip: AnnotatedClip) -> dict[int, Int64[np.ndarray, " T"]]:
    """The pixels that each of them has in every frame, by its number."""
    motion = clip.motion
    if motion is None or motion.instances is None:
        return {}
    count = int(motion.instances.max(initial=0)) + 1
    areas = np.stack([np.bincount(frame.ravel(), minlength=count) for frame in motion.instances])
    moves = np.zeros(count, bool)
    for ids, dynamic in zip(motion.instances, motion.dynamic):
        moves[np.unique(ids[dynamic])] = True
    moves[0] = False
    return {int(number): areas[:, number] for number in np.flatnonzero(moves)}


def _described(clip: AnnotatedClip, number: int, areas: Int64[np.ndarray, " T"]) -> Thing:
    assert clip.motion is not None
    assert clip.motion.instances is not None
    _, height, width = clip.shape
    seen, largest = np.flatnonzero(areas), int(areas.argmax())
    rows, columns = np.nonzero(clip.motion.instances[largest] == number)
    box = (columns.min() / width, rows.min() / height, (columns.max() + 1) / width, (rows.max() + 1) / height)
    places, ways, turns, bends, lengths = {}, [], [], 0.0, 0.0
    size = None
    for t in seen:
        pixels = _pixels(clip.motion.instances[t] == number)
        p_world, known = _points(clip, int(t), pixels)
        if known.sum() < ENOUGH:
            continue
        places[int(t)] = np.median(p_world[known], axis=0)
        if t == largest:
            low, high = np.percentile(p_world[known], (5, 95), axis=0)
            size = float(np.linalg.norm(high - low))
        if t >= len(clip.motion.scene_flow):
            continue
        known &= clip.motion.scene_flow_valid[t].ravel()[pixels]
        if known.sum() < ENOUGH:
            continue
        step = clip.motion.scene_flow[t].reshape(-1, 3)[pixels[known]].astype(np.float64)
        shift, turn, left = _one_motion(p_world[known], step)
        ways.append(shift)
        turns.append(turn)
        bends, lengths = bends + left, lengths + float(np.square(step).sum() / len(step))
    return Thing(
        number=number,
        first=int(seen[0]),
        last=int(seen[-1]),
        share=float(areas.max() / (height * width)),
        box=tuple(map(float, box)),
        size=size,
        path=tuple(tuple(map(float, places[t])) if t in places else None for t in range(0, len(areas), KEY_STRIDE)),
        way=float(sum(ways)) if ways else None,
        turn_deg=float(np.degrees(sum(turns))) if turns else None,
        rigid=float(np.clip(1 - bends / lengths, 0, 1)) if lengths else None,
    )


def _pixels(mask: Bool[np.ndarray, "H W"]) -> Int64[np.ndarray, " N"]:
    found = np.flatnonzero(mask)
    return found[:: max(1, len(found) // MOST_POINTS)]


def _points(
    clip: AnnotatedClip, t: int, pixels: Int64[np.ndarray, " N"]
) -> tuple[Float64[np.ndarray, "N 3"], Bool[np.ndarray, " N"]]:
    """World-frame points of some pixels, and which of them are known."""
    if clip.cameras is None or (clip.points is None and clip.depth is None):
        return np.zeros((len(pixels), 3)), np.zeros(len(pixels), bool)
    if clip.points is not None:
        p_cam, valid = clip.points.p_cam[t].reshape(-1, 3)[pixels].astype(np.float64), clip.points.valid[t]
    else:
        assert clip.depth is not None
        return _unprojected(clip, t, pixels), clip.depth.valid[t].ravel()[pixels]
    pose = clip.cameras.world_from_cam[t]
    return p_cam @ pose[:3, :3].T + pose[:3, 3], valid.ravel()[pixels]


def _unprojected(clip: AnnotatedClip, t: int, pixels: Int64[np.ndarray, " N"]) -> Float64[np.ndarray, "N 3"]:
    """World-frame points of some pixels, by the clip's depth and cameras."""
    assert clip.cameras is not None
    assert clip.depth is not None
    z, width = clip.depth.z[t].ravel()[pixels].astype(np.float64), clip.shape[2]
    (fx, fy, cx, cy), pose = clip.cameras.intrinsics[t], clip.cameras.world_from_cam[t]
    p_cam = np.stack(((pixels % width + 0.5 - cx) / fx * z, (pixels // width + 0.5 - cy) / fy * z, z), -1)
    return p_cam @ pose[:3, :3].T + pose[:3, 3]


def _one_motion(p: Float64[np.ndarray, "N 3"], step: Float64[np.ndarray, "N 3"]) -> tuple[float, float, float]:
    """Length of the middle's way, angle, and what the best rotation and shift leave, mean square (Kabsch 1976)."""
    start, end = p - p.mean(0), p + step
    end -= end.mean(0)
    u, _, vt = np.linalg.svd(start.T @ end)
    u[:, -1] *= np.sign(np.linalg.det(u @ vt))
    turn = u @ vt  # start @ turn is end
    angle = float(np.arccos(np.clip((np.trace(turn) - 1) / 2, -1, 1)))
    return float(np.linalg.norm(step.mean(0))), angle, float(np.square(start @ turn - end).sum() / len(p))

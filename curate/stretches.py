"""Stretches: the parts of a clip that get verdicts of their own, so that one bad frame does not cost the whole clip.

A score that is measured for each stretch is stored as `NAME@0`, `NAME@1`, ..., and `NAME` is the worst of these. Neighboring
stretches share a frame, so every step from one frame to the next belongs to exactly one.
"""

import math
from collections.abc import Callable, Iterable

import numpy as np
import pyarrow as pa
from jaxtyping import Float, Int32

from ..shared.shards.selection import FRAMES, LABELS, TRUST, Frames

STEPS = 8
"""The length of a stretch in steps between frames. It then has 9 frames, the fewest that can be trained on."""
MAX_STRETCHES = 12
"""The most stretches of a clip, because each is a column of the index. Long clips get longer stretches."""
SEPARATOR = "@"
ALL = 2**MAX_STRETCHES - 1
"""The set of all stretches of a clip. A set of stretches is an integer with one bit for each."""
ABSENT = -1
"""In place of a set of stretches: the clip does not have the label."""


def split(num_frames: int) -> list[Frames]:
    """The stretches of a clip. The last one also takes the steps that are left over."""
    steps = max(num_frames - 1, 0)
    length = STEPS * max(1, math.ceil(steps // STEPS / MAX_STRETCHES))
    firsts = [length * number for number in range(max(1, steps // length))]
    return [Frames(first, last) for first, last in zip(firsts, [*firsts[1:], steps])]


def score_names(score: str) -> list[str]:
    return [f"{score}{SEPARATOR}{number}" for number in range(MAX_STRETCHES)]


def worst_steps(
    score: str, of_steps: Float[np.ndarray, " P"], worst: Callable[[Iterable[float]], float] = max
) -> dict[str, float]:
    """The scores to store for a value of each step: the worst of each stretch, and of the clip. NaN is not measured."""
    scores = {}
    for name, (first, last) in zip(score_names(score), split(len(of_steps) + 1)):
        if measured := [value for value in of_steps[first:last].tolist() if math.isfinite(value)]:
            scores[name] = worst(measured)
    return {score: worst(scores.values()), **scores} if scores else {}


def frame_columns(
    doubted: Int32[np.ndarray, "N L"],
    rejected: Int32[np.ndarray, " N"],
    across: Int32[np.ndarray, " N"],
    num_frames: Int32[np.ndarray, " N"],
) -> dict[str, pa.Array]:
    """The columns `trusted_frames`, `kept_frames` and `across_frames`.

    `doubted` has the stretches in which each of `LABELS` is in doubt, and `across` those of scene flow across the viewing ray.
    `rejected` has the stretches that are not kept.
    """
    cases = np.ascontiguousarray(np.column_stack((num_frames, rejected, across, doubted)), np.int32)
    as_bytes = cases.view(np.dtype((np.void, cases.shape[1] * cases.itemsize)))[:, 0]
    _, examples, case_of_row = np.unique(
        as_bytes, return_index=True, return_inverse=True
    )  # there are few distinct ones
    trusted = []
    kept = []
    trusted_across = []
    for frames, not_kept, doubted_across, *sets in cases[examples].tolist():
        trusted_across.append([] if doubted_across == ABSENT else _frames_without(doubted_across, frames))
        present = {label: one for label, one in zip(LABELS, sets) if one != ABSENT}
        trusted.append({label: _frames_without(one, frames) for label, one in present.items()})
        kept.append(_frames_without(not_kept, frames))
    return {
        "trusted_frames": pa.array(trusted, TRUST.field("trusted_frames").type).take(case_of_row),
        "kept_frames": pa.array(kept, FRAMES).take(case_of_row),
        "across_frames": pa.array(trusted_across, FRAMES).take(case_of_row),
    }


def _frames_without(doubted: int, num_frames: int) -> list[dict[str, int]]:
    """The frames outside these stretches. There are none if most stretches are in doubt: the rest may pass by luck."""
    stretches = split(num_frames)
    good = [stretch for number, stretch in enumerate(stretches) if not doubted >> number & 1]
    if 2 * len(good) < len(stretches):
        return []
    joined: list[dict[str, int]] = []
    for first, last in good:
        if joined and joined[-1]["last"] == first:
            joined[-1]["last"] = last
        else:
            joined.append({"first": first, "last": last})
    return joined

"""Where a thing is in each frame, and how steadily things go.

Pictures tell how a thing goes across the view to a twentieth of a pixel, but how it goes along the view only by how it grows.
So it is taken to speed up along the view about as much as across it.
"""

from collections.abc import Iterator

import numpy as np
from jaxtyping import Float64, Int64
from scipy.spatial.transform import Rotation

from annotate.motion.rigid.equations import Linear

ALONG, JERK = 0.45, 0.8
"""By how much its speed and its acceleration change along the view, as shares of how much they change across it."""
STEADY, SLOW = 1e-4, 3e-3
"""Shares of its distance: by how much they change at least, and a step that is small."""
SPIN = 0.0007
"""Radians by which the turn from frame to frame changes, unless the thing is hit."""
UNKNOWNS = 6
"""Of a frame: a shift, and a rotation vector about the thing's middle, both in the world."""

Vectors = Float64[np.ndarray, "F 3"]


class Poses:
    """From steps in the world: each is the shift of its middle and a rotation vector about that."""

    def __init__(self, steps: Float64[np.ndarray, "S 6"], middles: Float64[np.ndarray, "S 3"]) -> None:
        turns, places = [np.eye(3)], [middles[0]]
        for turn, shift, middle in zip(Rotation.from_rotvec(steps[:, 3:]).as_matrix(), steps[:, :3], middles):
            turns.append(turn @ turns[-1])
            places.append(turn @ (places[-1] - middle) + middle + shift)
        self.turn, self.middle = np.stack(turns), np.stack(places)

    def between(self, now: slice, then: slice) -> tuple[Float64[np.ndarray, "F 3 3"], Vectors]:
        """A point goes from the one frame to the other as `turn @ point + shift`."""
        turn = self.turn[then] @ self.turn[now].swapaxes(1, 2)
        return turn, self.middle[then] - np.einsum("fab,fb->fa", turn, self.middle[now])

    def moved(self, points: Float64[np.ndarray, "N 3"], now: int, then: int) -> Float64[np.ndarray, "N 3"]:
        """From the one frame to the other."""
        return (points - self.middle[now]) @ (self.turn[now] @ self.turn[then].T) + self.middle[then]

    def center(self, middles: Vectors, weight: Int64[np.ndarray, " F"]) -> None:
        """Takes for its middle the point of the thing that is nearest to these: no other goes steadily while it rolls."""
        self.middle += self.turn @ np.average(np.einsum("fba,fb->fa", self.turn, middles - self.middle), 0, weight)

    def improve(self, unknowns: Float64[np.ndarray, "F 6"]) -> None:
        self.middle += unknowns[:, :3]
        self.turn = Rotation.from_rotvec(unknowns[:, 3:]).as_matrix() @ self.turn

    def unsteadiness(self, eye: Vectors) -> Iterator[tuple[Linear, np.ndarray]]:
        """What is near 0 as a rule, with its variance. That grows with the value itself, so that things may be hit."""
        distance = np.linalg.norm(self.middle - eye, axis=-1, keepdims=True)
        ray, unit = (self.middle - eye) / distance, float(np.median(distance))
        shift, turn = (np.broadcast_to(part, (len(eye), 3, UNKNOWNS)) for part in np.split(np.eye(UNKNOWNS), 2))
        step, turned = Linear(values=self.middle, slopes={0: shift}).change(), self.between(np.s_[:-1], np.s_[1:])[0]
        spin = Linear(values=Rotation.from_matrix(turned).as_rotvec(), slopes={0: -turned @ turn[1:], 1: turn[1:]})
        faster, spun = step.change(), spin.change()
        jerk = faster.change()
        nearing, jolt = faster.along(ray[1:-1]), jerk.along(ray[2:-1])
        yield step.along(ray[:-1]), _squares(step) + (SLOW * unit) ** 2
        yield faster, _squares(faster) + (SLOW * unit) ** 2
        yield nearing, ALONG**2 * (_squares(faster) - _squares(nearing)) + _squares(nearing) / 4 + (STEADY * unit) ** 2
        yield jolt, JERK**2 * (_squares(jerk) - _squares(jolt) + (STEADY * unit) ** 2)
        yield spun, _squares(spun) / 4 + SPIN**2


def _squares(vectors: Linear) -> Float64[np.ndarray, "F 1"]:
    return np.square(vectors.values).sum(-1, keepdims=True)

"""The pose of an instance in each frame, and a prior on how smoothly objects move.

Images give the motion across the line of sight to a twentieth of a pixel, but the motion along it only through the change of size.
So the prior expects about as much acceleration along the line of sight as there is across it.
"""

from collections.abc import Iterator

import numpy as np
from jaxtyping import Float64, Int64
from scipy.spatial.transform import Rotation

from annotate.motion.rigid.banded import Residuals

ACCELERATION, JERK = 0.45, 0.8
"""Their standard deviations along the line of sight, as shares of their values across it."""
NEGLIGIBLE, SMALL = 1e-4, 3e-3
"""Changes from frame to frame, as shares of the distance to the camera."""
ANGULAR_ACCELERATION = 0.0007
"""Its standard deviation in radians per frame squared, except in collisions."""
POSE = 6
"""The unknowns of a pose: a translation, and a rotation vector about the instance's center, both in the world frame."""

Vectors = Float64[np.ndarray, "F 3"]


class Poses:
    """Chained from the translation and the rotation vector of each step, which are given about `centers`."""

    def __init__(self, steps: Float64[np.ndarray, "S 2 3"], centers: Float64[np.ndarray, "S 3"]) -> None:
        rotations, positions = [np.eye(3)], [centers[0]]
        for rotation, translation, center in zip(Rotation.from_rotvec(steps[:, 1]).as_matrix(), steps[:, 0], centers):
            rotations.append(rotation @ rotations[-1])
            positions.append(rotation @ (positions[-1] - center) + center + translation)
        self.rotation, self.center = np.stack(rotations), np.stack(positions)

    def between(self, source: slice | int, target: slice | int) -> Float64[np.ndarray, "*F 4 4"]:
        """The motion of the instance's points in the world frame."""
        rotation = self.rotation[target] @ self.rotation[source].swapaxes(-1, -2)
        motion = np.tile(np.eye(4), (*rotation.shape[:-2], 1, 1))
        motion[..., :3, :3] = rotation
        motion[..., :3, 3] = self.center[target] - (rotation @ self.center[source, :, None])[..., 0]
        return motion

    def recenter(self, centers: Vectors, weight: Int64[np.ndarray, " F"]) -> None:
        """Moves the center to the point of the instance that stays nearest to these: no other moves smoothly while it rolls."""
        offset = np.average(np.einsum("fba,fb->fa", self.rotation, centers - self.center), 0, weight)
        self.center += self.rotation @ offset

    def update(self, step: Float64[np.ndarray, "F 6"]) -> None:
        self.center += step[:, :3]
        self.rotation = Rotation.from_rotvec(step[:, 3:]).as_matrix() @ self.rotation

    def priors(self, cameras: Vectors) -> Iterator[tuple[Residuals, np.ndarray]]:
        """Residuals and their variances, given the positions of the cameras. Variances grow with residuals, to allow collisions."""
        distance = np.linalg.norm(self.center - cameras, axis=-1, keepdims=True)
        sight = (self.center - cameras) / distance
        negligible, small = np.square(np.median(distance) * np.array((NEGLIGIBLE, SMALL)))
        by_translation, by_rotation = (
            np.broadcast_to(part, (len(sight), 3, POSE)) for part in np.split(np.eye(POSE), 2)
        )
        rotation = self.between(np.s_[:-1], np.s_[1:])[:, :3, :3]
        spin = Residuals(
            Rotation.from_matrix(rotation).as_rotvec(), {0: -rotation @ by_rotation[1:], 1: by_rotation[1:]}
        )
        velocity = Residuals(self.center, {0: by_translation}).difference()
        acceleration, angular = velocity.difference(), spin.difference()
        jerk = acceleration.difference()
        yield velocity.along(sight[:-1]), velocity.squared() + small
        yield acceleration, acceleration.squared() + small
        radial = acceleration.along(sight[1:-1])
        yield radial, ACCELERATION**2 * (acceleration.squared() - radial.squared()) + radial.squared() / 4 + negligible
        radial = jerk.along(sight[2:-1])
        yield radial, JERK**2 * (jerk.squared() - radial.squared() + negligible)
        yield angular, angular.squared() / 4 + ANGULAR_ACCELERATION**2

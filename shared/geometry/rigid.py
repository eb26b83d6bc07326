"""Fits many small rigid motions at once."""

import numpy as np
from jaxtyping import Float

Vectors = Float[np.ndarray, "N K 3"]


def fit_motions(
    start: Vectors, end: Vectors, weights: Float[np.ndarray, "N K"], stiffness: Float[np.ndarray, " N"]
) -> tuple[Float[np.ndarray, "N 3 3"], Float[np.ndarray, "N 3"]]:
    """Fits a weighted rigid motion from `start` to `end` for each of N point sets. Returns rotations and translations.

    A rigid motion satisfies end - start = c x (end + start) + t, where c is the Cayley vector of its rotation, so the
    fit is linear and needs no iteration. `stiffness` damps the rotation: a set whose squared radius is far below it is
    hardly rotated.
    """
    weights = (weights / weights.sum(1, keepdims=True))[:, None]
    start_center = weights @ start
    end_center = weights @ end
    start = start - start_center
    end = end - end_center

    # Solve the damped normal equations for the Cayley vector.
    sums = end + start
    weighted = weights * sums.mT
    scatter = weighted @ sums
    moments = weighted @ (end - start)
    torque = (moments - moments.mT)[:, (1, 2, 0), (2, 0, 1)]
    diagonal = np.trace(scatter, axis1=1, axis2=2) + stiffness
    identity = np.eye(3, dtype=np.float32)
    cayley = np.linalg.solve(diagonal[:, None, None] * identity - scatter, torque[..., None])

    skew = np.cross(identity, cayley.mT)
    rotation = identity + 2 * (skew + skew @ skew) / (1 + cayley.mT @ cayley)
    return rotation, (end_center - start_center @ rotation.mT)[:, 0]

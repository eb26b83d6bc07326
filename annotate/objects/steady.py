"""The steps of a thing, weighed against each other.

Two pictures tell how a thing goes across the view to a twentieth of a pixel, but how it goes along the view only by how it grows.
So all its steps are solved at once: it speeds up along the view about as much as across it, and it stays near its stored depth.
"""

import numpy as np
from jaxtyping import Bool, Float64
from scipy import sparse
from scipy.sparse.linalg import spsolve

DEPTH = 0.05
"""How far the stored ln z of a thing is off in one frame. It errs alike for many frames, each of which must count less."""
ALONG, JERK = 0.45, 0.8
"""By how much its speed and its acceleration change along the view, as shares of how much they change across it."""
STEADY, SLOW = 1e-4, 3e-3
"""Shares of its distance: by how much they change at least, and a step that is small."""
SPIN = 0.004
"""Radians by which the turn from frame to frame changes, unless the thing is hit."""
ROUNDS = 4
"""Of least squares, each with less weight for what the one before does not explain."""


def steadied(
    motion: Float64[np.ndarray, "F 6"],
    information: Float64[np.ndarray, "F 6 6"],
    middle: Float64[np.ndarray, "F 3"],
    eye: Float64[np.ndarray, "G 3"],
    seen: Bool[np.ndarray, " F"],
) -> Float64[np.ndarray, "F 6"]:
    """Shift and rotation vector of each step, all in the world. `eye` has the camera of one more frame.

    `information` is the inverse of a step's covariance, 0 where it was not `seen`.
    """
    count, distance = len(motion), np.linalg.norm(middle - eye[:-1], axis=-1)
    ray, travel, unit = (middle - eye[:-1]) / distance[:, None], np.diff(eye, axis=0), float(np.median(distance))
    # the unknowns of a step: its motion, and ln of the distance at which it starts
    shift, turn, far = (sparse.kron(sparse.eye_array(count), part, "csr") for part in np.split(np.eye(7), (3, 6)))
    both = sparse.kron(sparse.eye_array(count), np.eye(7)[:6], "csr")
    faster, spun = shift[3:] - shift[:-3], turn[3:] - turn[:-3]
    # what the distance gains beside the step along the view comes from passing by, and from the camera's travel
    receding = far[1:] - far[:-1] - (_dot(ray / distance[:, None]) @ shift)[:-1]
    found = np.column_stack((_across(motion[:, :3], ray), motion[:, 3:], np.log(distance)))
    for _ in range(ROUNDS):
        off, steps = found[:, :6] - motion, found[:, :3]
        trust = 1 / (1 + np.einsum("fa,fab,fb->f", off, information, off) / 12)
        measured = both.T @ _blocks(information * trust[:, None, None])
        normal, right = measured @ both, measured @ motion.ravel()
        change, jerk, spin = np.diff(steps, axis=0), np.diff(steps, 2, axis=0), np.diff(found[:, 3:6], axis=0)
        passing = _squares(_across(steps - travel, ray)) / (2 * distance) - (travel * ray).sum(-1)
        hit = ALONG**2 * _squares(_across(change, ray[1:])) + (change * ray[1:]).sum(-1) ** 2 / 4
        jolted = JERK**2 * (_squares(_across(jerk, ray[2:])) + (STEADY * unit) ** 2)
        for rows, wanted, variance in (
            (far, np.log(distance), (DEPTH**2 + (found[:, 6] - np.log(distance)) ** 2) / (seen + 1e-6)),
            (receding, (passing / distance)[:-1], STEADY**2),
            (_dot(ray) @ shift, 0, _squares(steps) + (SLOW * unit) ** 2),
            (faster, 0, np.repeat(_squares(change) + (SLOW * unit) ** 2, 3)),
            (_dot(ray[1:]) @ faster, 0, hit + (STEADY * unit) ** 2),
            (_dot(ray[2:]) @ (faster[3:] - faster[:-3]), 0, jolted),
            (spun, 0, np.repeat(_squares(spin) / 4 + SPIN**2, 3)),
        ):
            ones = np.ones(rows.shape[0])
            weighted = rows.T @ sparse.diags_array(ones / variance)
            normal, right = normal + weighted @ rows, right + weighted @ (ones * wanted)
        found = np.asarray(spsolve(normal.tocsc(), right)).reshape(count, 7)
    return found[:, :6]


def _blocks(values: Float64[np.ndarray, "F R C"]) -> sparse.csr_array:
    """These matrices along the diagonal."""
    count, rows, columns = values.shape
    places = np.arange(count + 1)
    return sparse.bsr_array((values, places[:-1], places), shape=(count * rows, count * columns)).tocsr()


def _dot(directions: Float64[np.ndarray, "F 3"]) -> sparse.csr_array:
    """What multiplies each of as many vectors with its direction."""
    return _blocks(directions[:, None])


def _across(vectors: Float64[np.ndarray, "F 3"], ray: Float64[np.ndarray, "F 3"]) -> Float64[np.ndarray, "F 3"]:
    return vectors - ray * (vectors * ray).sum(-1, keepdims=True)


def _squares(vectors: Float64[np.ndarray, "F 3"]) -> Float64[np.ndarray, " F"]:
    return np.square(vectors).sum(-1)

"""Smooths the shapes of moving objects over time, with a Kalman smoother along the flow of each pixel.

A shape is the log depth relative to the object's distance. It drifts as parts move, and a network measures it with some
noise. So a steady network keeps its limbs, one that flickers is averaged over many frames, and skipped frames are
interpolated.
"""

from collections.abc import Mapping

import numpy as np
from jaxtyping import Float32, Int32

from ....shared import camera
from ....shared.clip import AnnotatedClip, Flow
from ....shared.geometry.flow import nearest_values, read
from ....shared.geometry.nearest import box_of, nearest
from ....shared.geometry.solver import cauchy_weight

OUTLIER_SIGMAS = 8.0
"""The Cauchy scale, in standard deviations, beyond which a propagated shape is dropped as that of another part."""

Estimate = Float32[np.ndarray, "_ 2"]
"""For the pixels of a frame's bodies, row by row: the shape and its precision, which is 0 where nothing is known."""


def smooth_shapes(
    measured: Mapping[int, Float32[np.ndarray, "H W"]],
    noise: float,
    drift: Float32[np.ndarray, "T I"],
    ids: Int32[np.ndarray, "T H W"],
    clip: AnnotatedClip,
) -> tuple[list[Float32[np.ndarray, " _"]], Float32[np.ndarray, "T I"]]:
    """Kalman-smooths the shapes of moving objects (their log depth minus its median) along the optical flow.

    Args:
        measured: The depth network's shape maps, by frame number.
        noise: The standard deviation of these maps.
        drift: The variance that a shape gains in `1 / clip.fps` seconds, by frame and object ID.

    Returns:
        For each frame, the smoothed shape at the pixels `ids > 0`; and the offsets to add to the objects' distances,
        by frame and ID.
    """
    assert clip.flow is not None
    times = clip.frame_times.tolist()
    shifts = np.zeros_like(drift)
    observed = [np.zeros((np.count_nonzero(frame_ids), 2), np.float32) for frame_ids in ids]
    for t, shape in measured.items():
        values = shape[ids[t] > 0]
        observed[t][:, 0] = np.nan_to_num(values)
        observed[t][:, 1] = np.isfinite(values) / noise**2

    # Filter forwards, and then backwards.
    smoothed = list(observed)
    for sign in (1, -1):
        filtered = observed[::sign][0]
        for t in range(len(ids))[::sign][1:]:
            predicted = _warp_estimate(filtered, ids, clip.flow, t, sign)
            pixel_ids = ids[t][ids[t] > 0]
            predicted[:, 1] /= 1 + predicted[:, 1] * drift[t][pixel_ids] * abs(times[t] - times[t - sign])

            # An object's median jumps with its pose and its mask, so shift each measured shape onto the predicted one.
            # The distance then refers to the same points in all frames.
            if sign > 0:
                in_both = observed[t][:, 1] * predicted[:, 1] > 0
                for object_id in np.unique(pixel_ids[in_both]):
                    shifts[t, object_id] = np.median(
                        (observed[t][:, 0] - predicted[:, 0])[in_both & (pixel_ids == object_id)]
                    )
                observed[t][:, 0] -= shifts[t][pixel_ids]

            # Drop a prediction that the measurement clearly contradicts.
            variance = noise**2 + 1 / (predicted[:, 1] + 1e-6)
            surprise = (observed[t][:, 1] > 0) * (predicted[:, 0] - observed[t][:, 0]) ** 2 / variance
            predicted[:, 1] *= cauchy_weight(surprise, OUTLIER_SIGMAS) ** 2
            filtered = _fuse(observed[t], predicted)
            smoothed[t] = _fuse(smoothed[t], predicted)
    return [estimate[:, 0] for estimate in smoothed], shifts


def _fuse(first: Estimate, second: Estimate) -> Estimate:
    """Returns the precision-weighted mean of two estimates, with its precision."""
    precision = first[:, 1] + second[:, 1]
    return np.stack((first[:, 0] + (second[:, 0] - first[:, 0]) * second[:, 1] / (precision + 1e-9), precision), -1)


def _warp_estimate(previous: Estimate, ids: Int32[np.ndarray, "T H W"], flow: Flow, t: int, sign: int) -> Estimate:
    """Warps the Kalman filter's state of moving objects from frame `t - sign` to frame t, along the optical flow.

    The state is each object pixel's relative log depth and its precision (inverse variance).
    """
    is_body = ids[t] > 0
    if not len(previous) or not is_body.any():
        return np.zeros((np.count_nonzero(is_body), 2), np.float32)

    # Crop to the box that holds all objects.
    box = box_of(is_body | (ids[t - sign] > 0))
    is_body = is_body[box]
    current_ids = ids[t][box]
    previous_ids = np.pad(ids[t - sign][box], 1)

    rows, columns = np.nonzero(is_body)
    step = (flow.backward[t - 1] if sign > 0 else flow.forward[t])[box]
    first_center = 1 + camera.CENTER  # of the box, in the padded image
    u = columns.astype(np.float32) + (step[..., 0][is_body] + first_center)
    v = rows.astype(np.float32) + (step[..., 1][is_body] + first_center)
    at = u[None], v[None]

    was_body = previous_ids > 0
    # Warp one channel at a time, because masks index a single-channel image several times as fast.
    channels = previous[:, 0] * previous[:, 1], previous[:, 1], np.ones_like(previous[:, 1])
    total, precision, cover = (read(_to_image(values, was_body), *at)[0] for values in channels)
    stays = nearest_values(previous_ids, at)[0] == current_ids[is_body]
    warped = np.stack((total / (precision + 1e-9), precision / (cover + 1e-9) * stays), -1)

    # A pixel whose flow leaves its object copies the nearest successfully warped pixel, if that is on the same object.
    lost, source = nearest(_to_image(stays, is_body), _to_image(~stays, is_body))
    index = _to_image(np.arange(len(warped), dtype=np.int32), is_body)
    warped[index[lost]] = warped[index[source]] * (current_ids[lost] == current_ids[source])[:, None]
    return warped


def _to_image(values: np.ndarray, mask: np.ndarray) -> np.ndarray:
    """Scatters `values` into the pixels of `mask`, row by row. The other pixels are 0."""
    image = np.zeros(mask.shape, values.dtype)
    image[mask] = values
    return image

"""The shapes of all bodies in all frames: a Kalman smoother along the flow, for each pixel.

A shape is ln z around the body's distance. It drifts as parts move, and a network measures it with some noise. So a steady network
keeps its limbs, one that flickers is averaged over many frames, and frames that it did not see are interpolated.
"""

from collections.abc import Mapping

import numpy as np
from jaxtyping import Float32, Int32

from ....shared.clip import Flow
from ....shared.geometry.nearest import box_of, nearest
from ....shared.geometry.solver import cauchy_weight
from ...flow import warping
from ...flow.fields import read

OUTLIER_SIGMAS = 8.0
"""The Cauchy scale, in standard deviations, beyond which a carried shape is dropped because another part now shows there."""

Estimate = Float32[np.ndarray, "_ 2"]
"""For the pixels of a frame's bodies, row by row: the shape and its precision, which is 0 where nothing is known."""


def smooth(
    measured: Mapping[int, Float32[np.ndarray, "H W"]],
    noise: float,
    drift: Float32[np.ndarray, "T I"],
    ids: Int32[np.ndarray, "T H W"],
    flow: Flow,
) -> tuple[list[Float32[np.ndarray, " _"]], Float32[np.ndarray, "T I"]]:
    """Returns the smoothed shape at each frame's body pixels, row by row, and the offsets to add to the distances by frame and ID.

    `drift` is the shape's variance over one step. A body's median jumps with its pose and its mask, so each measured shape is first
    shifted onto the one that flow has carried there. The distance then refers to the same points in all frames.
    """
    shifts = np.zeros_like(drift)
    own = [np.zeros((np.count_nonzero(one), 2), np.float32) for one in ids]
    for t, shape in measured.items():
        values = shape[ids[t] > 0]
        own[t][:, 0] = np.nan_to_num(values)
        own[t][:, 1] = np.isfinite(values) / noise**2
    totals = list(own)
    for sign in (1, -1):
        filtered = own[::sign][0]
        for t in range(len(ids))[::sign][1:]:
            carried = _carry(filtered, ids, flow, t, sign)
            owner = ids[t][ids[t] > 0]
            carried[:, 1] /= 1 + carried[:, 1] * drift[t][owner]
            if sign > 0:
                in_both = own[t][:, 1] * carried[:, 1] > 0
                for number in np.unique(owner[in_both]):
                    shifts[t, number] = np.median((own[t][:, 0] - carried[:, 0])[in_both & (owner == number)])
                own[t][:, 0] -= shifts[t][owner]
            variance = noise**2 + 1 / (carried[:, 1] + 1e-6)
            surprise = (own[t][:, 1] > 0) * (carried[:, 0] - own[t][:, 0]) ** 2 / variance
            carried[:, 1] *= cauchy_weight(surprise, OUTLIER_SIGMAS) ** 2
            filtered = _fuse(own[t], carried)
            totals[t] = _fuse(totals[t], carried)
    return [total[:, 0] for total in totals], shifts


def _fuse(first: Estimate, second: Estimate) -> Estimate:
    precision = first[:, 1] + second[:, 1]
    return np.stack((first[:, 0] + (second[:, 0] - first[:, 0]) * second[:, 1] / (precision + 1e-9), precision), -1)


def _carry(before: Estimate, ids: Int32[np.ndarray, "T H W"], flow: Flow, t: int, sign: int) -> Estimate:
    """The estimate of frame t from that of frame t - sign. A pixel that leaves its body follows the nearest that stays."""
    here = ids[t] > 0
    if not len(before) or not here.any():
        return np.zeros((np.count_nonzero(here), 2), np.float32)
    box = box_of(here | (ids[t - sign] > 0))
    # there is no body outside the box
    here = here[box]
    now = ids[t][box]
    then = np.pad(ids[t - sign][box], 1)
    rows, columns = np.nonzero(here)
    step = (flow.backward[t - 1] if sign > 0 else flow.forward[t])[box]
    u = columns.astype(np.float32) + (step[..., 0][here] + 1)
    v = rows.astype(np.float32) + (step[..., 1][here] + 1)
    at = u[None], v[None]
    was_body = then > 0
    # a channel at a time, because masks index a plain image several times as fast
    channels = before[:, 0] * before[:, 1], before[:, 1], np.ones_like(before[:, 1])
    total, precision, cover = (read(_to_image(values, was_body), *at)[0] for values in channels)
    stays = warping.nearest_values(then, at)[0] == now[here]
    carried = np.stack((total / (precision + 1e-9), precision / (cover + 1e-9) * stays), -1)
    lost, source = nearest(_to_image(stays, here), _to_image(~stays, here))
    index = _to_image(np.arange(len(carried), dtype=np.int32), here)
    carried[index[lost]] = carried[index[source]] * (now[lost] == now[source])[:, None]
    return carried


def _to_image(values: np.ndarray, mask: np.ndarray) -> np.ndarray:
    """An image with these values in the mask, row by row, and 0 elsewhere."""
    image = np.zeros(mask.shape, values.dtype)
    image[mask] = values
    return image

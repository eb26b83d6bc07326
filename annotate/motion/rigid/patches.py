"""Small square patches of an instance, and where other frames show them (Lucas and Kanade 1981)."""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool, Float, Float32, Float64, Int64

from annotate.motion.rigid.crops import Crops, coordinates, sample
from shared.geometry.solver import cauchy_weight

SIDE, MAX_PATCHES, MIN_DISTANCE_PX = 5, 64, 3.0
"""Samples along a side of a patch, patches in a frame, and the distance between them."""
OFFSETS = np.stack(np.meshgrid(*[np.arange(SIDE) - SIDE // 2] * 2), -1).reshape(-1, 2)
FROM_ANCHORS = np.column_stack((1 - OFFSETS.sum(1), OFFSETS)).astype(np.float32)
"""Patches warp affinely, so three anchors give all samples: the center, and its neighbors along u and v."""
COLOR_MIXING = (0.35 * np.eye(3) + 0.65 * np.array((0.299, 0.587, 0.114))).astype(np.float32).T
"""Chroma counts less than luma, because video files store it at half the resolution."""
NOISE, CORRELATED, BEST_PX = 2.0, 6.0, 0.1
"""The least noise of a color value, the number of pixels whose errors are correlated, and the least error of a match."""
MIN_AREA, MIN_GAIN = 0.6, 0.5
"""A patch is not matched if its area or its brightness changes by more than these factors."""
MISMATCH = 0.2
"""The share of its variance that a patch leaves unexplained where it is as likely to show something else."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Matches:
    """Of the patches of some frames, each in one other frame."""

    residual: Float64[np.ndarray, "F P 2"]
    """The predicted minus the observed position, in standard deviations."""
    jacobian: Float64[np.ndarray, "F P 2 2"]
    """Of the residual by the predicted position."""
    expected: Bool[np.ndarray, "F P"]
    """The other frame should show the patch."""
    similarity: Float[np.ndarray, "F P"]
    """Whether it does, 0 to 1."""
    inlier: Float[np.ndarray, "F P"]
    """Whether it does so at the predicted position, 0 to 1."""


class Patches:
    """Every frame has the same number of patches; `present` is False for those that are only padding."""

    def __init__(self, crops: Crops, blur_px: float, spacing_px: int) -> None:
        centers, spacing, chosen = map(np.stack, zip(*(_spread(mask, spacing_px) for mask in crops.interior)))
        centers, chosen = (array[:, : chosen.sum(1).max(initial=1)] for array in (centers, chosen))
        self._spacing, self._images = spacing[:, None, None, None], crops.blurred(blur_px) @ COLOR_MIXING
        self.anchors: Float64[np.ndarray, "F P 3 2"] = centers[:, :, None] + self._spacing * np.eye(3, 2, -1)
        height, width = crops.mask.shape[1:]
        u, v = np.moveaxis((FROM_ANCHORS @ self.anchors).astype(int).clip(0, (width - 1, height - 1)), -1, 0)
        index = (np.arange(len(u))[:, None, None] * height + v) * width + u
        inside = crops.interior.ravel()[index] & chosen[..., None]
        self.present, self._inside = inside.mean(-1) > 0.5, np.repeat(inside, 3, -1).astype(np.float32)
        self._count = self._inside.sum(-1).clip(1)

        def colors(offset: int) -> Float32[np.ndarray, "F P C"]:
            found = self._images.reshape(-1, 3).take(index + offset, 0, mode="clip")
            return found.reshape(self._inside.shape) * self._inside

        self._colors = colors(0)
        # Lighting changes as an instance rotates: each color may get an offset, and the patch a gradient of brightness.
        changes = [self._inside * np.tile(color, SIDE**2) for color in np.eye(3)]
        changes += [self._colors * np.repeat(offset, 3) for offset in OFFSETS.T]
        changes = np.stack(changes + [(colors(step) - colors(-step)) / 2 for step in (1, width)], -2)
        factor = np.linalg.cholesky(changes @ changes.swapaxes(-1, -2) + 0.01 * np.eye(changes.shape[-2]))
        self._basis = (np.linalg.inv(factor) @ changes).astype(np.float32)
        """Orthonormal. The last two vectors are the effects of a shift that no change of lighting has."""
        self._sharpness = factor[..., -2:, -2:].swapaxes(-1, -2)
        self._contrast = self._decompose(self._colors, self._basis[..., :-2, :], slice(None))[1]

    def match(self, source: slice, target: slice, anchors: Float64[np.ndarray, "F P 3 2"]) -> Matches:
        """The patches of the frames `source` in the frames `target`, near the predicted positions of their anchors."""
        colors, sharpness, spacing = self._colors[source], self._sharpness[source], self._spacing[source]
        found = sample(self._images[target], FROM_ANCHORS @ anchors.astype(np.float32))
        found = found.reshape(colors.shape) * self._inside[source]
        gain = (colors.sum(-1) + 1) / (found.sum(-1).clip(0) + 1)
        parts, unexplained = self._decompose(found * gain[..., None] - colors, self._basis[source], source)
        center = anchors[:, :, 0]
        (a, c), (b, d) = np.moveaxis((anchors[:, :, 1:] - center[:, :, None]) / spacing, (2, 3), (0, 1))
        area = a * d - b * c
        unwarp = np.stack((d, -b, -c, a), -1).reshape(sharpness.shape) / area.clip(MIN_AREA)[..., None, None]
        expected = self.present[source] & _within(area, MIN_AREA)
        expected &= ((center > 1) & (center < np.array(self._images.shape[2:0:-1]) - 1)).all(-1)
        noise = (unexplained + NOISE**2)[..., None, None] * (CORRELATED / spacing**2).clip(1) * np.eye(2)
        whiten = _inverse_cholesky(noise + BEST_PX**2 * sharpness @ sharpness.swapaxes(-1, -2))
        residual = (whiten @ parts[..., -2:, None])[..., 0]
        similarity = cauchy_weight((unexplained / (self._contrast[source] + NOISE**2)) ** 2, MISMATCH)
        similarity *= expected & _within(gain, MIN_GAIN)
        return Matches(
            residual=residual,
            jacobian=whiten @ sharpness @ unwarp,
            expected=expected,
            similarity=similarity,
            inlier=similarity * cauchy_weight(np.square(residual).sum(-1), 1.0),
        )

    def _decompose(self, colors: np.ndarray, basis: np.ndarray, frames: slice) -> tuple[np.ndarray, np.ndarray]:
        """The components of colors in this basis, and the variance of the rest."""
        parts = (basis @ colors[..., None])[..., 0]
        rest = np.einsum("fpc,fpc->fp", colors, colors) - np.einsum("fpc,fpc->fp", parts, parts)
        return parts, rest.clip(0) / self._count[frames]


def _spread(
    mask: Bool[np.ndarray, "h w"], spacing_px: int
) -> tuple[Float32[np.ndarray, "P 2"], Int64[np.ndarray, ""], Bool[np.ndarray, " P"]]:
    """The centers of evenly spread patches, the spacing of their samples, and which of them are not padding."""
    uv = coordinates(mask) if mask.any() else np.zeros((0, 2), np.float32)
    distance = max(MIN_DISTANCE_PX, np.sqrt(len(uv) / MAX_PATCHES))
    on_grid = mask & np.outer(*(np.arange(side) % distance < 1 for side in mask.shape))
    centers = np.random.default_rng(0).permutation(uv[on_grid[mask]])[:MAX_PATCHES]
    spacing = np.array(max(spacing_px, round(distance / SIDE)))
    return np.resize(centers, (MAX_PATCHES, 2)), spacing, np.arange(MAX_PATCHES) < len(centers)


def _within(ratio: Float[np.ndarray, "F P"], least: float) -> Bool[np.ndarray, "F P"]:
    return (ratio > least) & (ratio < 1 / least)


def _inverse_cholesky(covariance: Float64[np.ndarray, "F P 2 2"]) -> Float64[np.ndarray, "F P 2 2"]:
    """In closed form: LAPACK takes ten times as long for so many small matrices."""
    a, b, c = covariance[..., 0, 0], covariance[..., 0, 1], covariance[..., 1, 1]
    last = (c - b * b / a) ** -0.5
    return np.stack((a**-0.5, 0 * a, -b / a * last, last), -1).reshape(covariance.shape)

"""Measures the noise of a model's vectors on the static scene, and how far each vector stands out from it.

A network's noise grows with the distance, differs between frames, and is larger along the viewing ray than across it.
All three are measured on each clip.
"""

import numpy as np
from jaxtyping import Bool, Float, Float32

from ....shared import camera

MIN_SIGMA = 2e-4
"""The least noise that is assumed for one frame, as a share of the depth. Slower motion is far below a pixel."""
NUM_DEPTH_BINS = 8
SAMPLES_PER_SIDE = 64
_MEDIAN_IN_SIGMAS = np.array((0.675, 1.177))
"""The median length of Gaussian noise in one dimension (along the ray) and in two (across it)."""


def measure_significance(
    vectors: Float32[np.ndarray, "N H W 3"],
    valid: Bool[np.ndarray, "N H W"],
    z: Float32[np.ndarray, "N H W"],
    intrinsics: Float[np.ndarray, "N 4"],
    may_be_static: Bool[np.ndarray, "N H W"],
    stride: int,
) -> Float32[np.ndarray, "N H W"]:
    """Returns the length of each vector in standard deviations of the noise. The vectors are along their camera's axes.

    The noise is measured in `may_be_static`, which may include large objects that nothing has detected yet.
    """
    significance = np.zeros(valid.shape, np.float32)
    spacing = max(1, max(z.shape[1:]) // SAMPLES_PER_SIDE)
    grid = np.s_[..., ::spacing, ::spacing]
    is_sample = valid[grid] & may_be_static[grid]
    if not is_sample.any():
        return significance

    uv = camera.pixel_centers(*z.shape[1:]).numpy().astype(np.float32)
    lengths = _split_at_ray(vectors[:, ::spacing, ::spacing], uv[::spacing, ::spacing], intrinsics[:, None, None])
    depths, sigmas = _fit_sigma_to_depth(z[grid][is_sample], lengths[is_sample])

    def in_sigmas(lengths: np.ndarray, z: np.ndarray) -> np.ndarray:
        sigma = np.stack([np.interp(z, depths, of_axis) for of_axis in sigmas.T], -1)
        floor = MIN_SIGMA * stride**0.5 * z[..., None]
        return np.linalg.norm(lengths / np.maximum(sigma, floor).clip(min=1e-30), axis=-1)

    frame_factors = _measure_frame_factors(in_sigmas(lengths, z[grid]), is_sample)
    for n, factor in enumerate(frame_factors):
        frame_lengths = _split_at_ray(vectors[n], uv, intrinsics[n].astype(np.float32))
        significance[n] = valid[n] * in_sigmas(frame_lengths, z[n]) / factor
    return significance


def _split_at_ray(vectors: np.ndarray, uv: np.ndarray, intrinsics: np.ndarray) -> Float[np.ndarray, "*pixels 2"]:
    """Returns the length of each vector along its pixel's viewing ray, and across it."""
    rays = camera.rays(uv, intrinsics)
    along_squared = np.einsum("...i,...i", vectors, rays) ** 2 / np.einsum("...i,...i", rays, rays)
    across_squared = np.einsum("...i,...i", vectors, vectors) - along_squared
    return np.sqrt(np.stack((along_squared, across_squared.clip(min=0)), -1))


def _fit_sigma_to_depth(
    z: Float[np.ndarray, " N"], lengths: Float[np.ndarray, "N 2"]
) -> tuple[Float[np.ndarray, " B"], Float[np.ndarray, "B 2"]]:
    """Returns some depths in rising order, and at each the noise's standard deviation along the ray and across it.

    An undetected object may fill a whole range of depths, where its motion would pass for noise. So the noise may not
    fall with the distance, nor grow faster than its square, as that of triangulation does.
    """
    bins = np.array_split(np.argsort(z), min(NUM_DEPTH_BINS, len(z)))
    depths = np.array([np.median(z[members]) for members in bins], float)
    sigmas = np.array([np.median(lengths[members], axis=0) for members in bins]) / _MEDIAN_IN_SIGMAS

    largest_ratios = np.square(depths[:, None] / depths).clip(min=1)
    return depths, (largest_ratios[..., None] * sigmas).min(1)


def _measure_frame_factors(in_sigmas: Float[np.ndarray, "N h w"], is_sample: Bool[np.ndarray, "N h w"]) -> list[float]:
    """Returns the factor by which each frame is noisier than the clip, which is at least 1.

    It compares their shortest vectors, which are noise even if an object fills most of the frame.
    """
    usual = max(float(np.quantile(in_sigmas[is_sample], 0.2)), 0.5)
    return [
        max(1.0, float(np.quantile(lengths[samples], 0.2)) / usual) if samples.any() else 1.0
        for lengths, samples in zip(in_sigmas, is_sample)
    ]

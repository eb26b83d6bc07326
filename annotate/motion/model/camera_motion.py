"""Detects vectors that include the camera's motion, as scene flow does in many datasets and older models."""

import numpy as np
from jaxtyping import Bool, Float32

from ....shared import camera
from ....shared.clip import AnnotatedClip
from .frame_pair import FramePair, pixels_of, sparse_grid

MIN_CAMERA_MOTION = 0.001
"""The displacement below which the camera's motion does not matter, as a share of the depth."""
HARMLESS_SHARE = 0.2
"""The same as a share of the objects' motion. A good model's noise is about this large."""


def measure_share(
    clip: AnnotatedClip, vectors: Float32[np.ndarray, "N H W 3"], valid: Bool[np.ndarray, "N H W"], stride: int
) -> float | None:
    """Measures how much of the camera's motion shows in the world-frame vectors of the static scene, from 0 to 1.

    It fits the vectors with the displacements that the camera's translation and its rotation would cause, and returns
    the larger factor. A camera motion that is small beside the noise or the objects' motion counts less. The result is
    None if no static pixel has a vector.
    """
    assert clip.depth is not None
    assert clip.cameras is not None
    assert clip.motion is not None
    on_grid = sparse_grid(clip.shape[1:])

    samples = []
    for n, start in enumerate(range(0, stride * len(vectors), stride)):
        pair = FramePair(rgb=clip.rgb, z=clip.depth.z, cameras=clip.cameras, start=start, end=start + stride)
        pixels = pixels_of(on_grid & valid[n] & clip.depth.valid[start] & ~clip.motion.dynamic[start])
        points = pair.unproject(pixels)
        given = vectors[n][pixels] @ clip.cameras.world_from_cam[start, :3, :3]
        by_translation = np.broadcast_to(pair.end_from_start[:3, 3], points.shape)
        by_rotation = camera.transform(pair.end_from_start, points) - points - by_translation
        samples.append(np.stack((given, by_translation, by_rotation), -1) / points[:, 2:, None])
    if not sum(map(len, samples)):
        return None

    columns = np.concatenate(samples).reshape(-1, 3)
    given, causes = columns[:, 0], columns[:, 1:]
    factors = np.linalg.lstsq(causes, given)[0]
    noise = _mean_length(given - causes @ factors)
    harmless = max(noise, HARMLESS_SHARE * _measure_object_motion(clip, vectors, valid, stride))
    sizes = _mean_length(causes)
    return float((factors.clip(0, 1) * sizes / (sizes + harmless + MIN_CAMERA_MOTION * stride)).max())


def _measure_object_motion(clip: AnnotatedClip, vectors: np.ndarray, valid: np.ndarray, stride: int) -> float:
    """Returns the mean length of the dynamic pixels' vectors, as a share of their depth."""
    assert clip.depth is not None
    assert clip.motion is not None
    starts = slice(0, -stride, stride)
    moving = valid & clip.motion.dynamic[starts] & clip.depth.valid[starts]
    if not moving.any():
        return 0.0
    return float((np.linalg.norm(vectors[moving], axis=-1) / clip.depth.z[starts][moving]).mean())


def _mean_length(components: np.ndarray) -> np.ndarray | float:
    """Returns the root mean square length of 3-D vectors whose components are stacked along the first axis."""
    return np.sqrt(3 * np.square(components).mean(0))

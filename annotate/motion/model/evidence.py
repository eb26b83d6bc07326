"""Finds where the video shows a model's moving pixels again, and measures how far their vectors miss that position.

Our own scene flow agrees with our optical flow by construction. A model's is independent, so it disagrees a little,
and sometimes the optical flow is the wrong one. The colors therefore decide which of several candidates shows where a
pixel really goes. Where none fits, as on a plain object, the pixel is untested.
"""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool, Float, Float32

from ....shared.clip import AnnotatedClip, Flow
from . import matching, regions
from .frame_pair import FramePair, Pixels, Positions, centers

MIN_TESTED_SHARE = 0.1
"""An object or a clip counts as tested if this share of its pixels is. Fewer may match by chance."""


@dataclass(frozen=True, kw_only=True)
class PixelTests:
    """The results of testing some pixels of one frame.

    A motion has three components, all in pixels and without the camera's motion: two in the image, and one in depth.
    """

    objects: np.ndarray
    """The number of each pixel's object."""
    is_tested: Bool[np.ndarray, " N"]
    beats_standing_still: Bool[np.ndarray, " N"]
    """Whether the vectors of the pixel's object explain the later frame clearly better than no motion does."""
    predicted: Float[np.ndarray, "N 3"]
    observed: Float[np.ndarray, "N 3"]
    """The motion that the video shows. It is meaningless at untested pixels."""

    @property
    def length_px(self) -> Float[np.ndarray, " N"]:
        """The length of each pixel's motion. It is the observed one where the vector is too short."""
        in_image = np.linalg.norm(self.observed[:, :2], axis=-1) * self.is_tested
        return np.maximum(np.linalg.norm(self.predicted, axis=-1), in_image)

    @property
    def error_px(self) -> Float[np.ndarray, " N"]:
        """By how much each vector misses. It is 0 at untested pixels."""
        return np.linalg.norm(self.predicted - self.observed, axis=-1).clip(max=2 * self.length_px) * self.is_tested


def collect(clip: AnnotatedClip, flow: Flow, n: int, pixels: Pixels, vectors: Float32[np.ndarray, "N 3"]) -> PixelTests:
    """Tests the world-frame vectors of some pixels in the `n`-th pair of frames of `flow`."""
    assert clip.depth is not None
    assert clip.cameras is not None
    assert clip.flow is not None
    assert clip.motion is not None
    start = n * flow.stride
    pair = FramePair(rgb=clip.rgb, z=clip.depth.z, cameras=clip.cameras, start=start, end=start + flow.stride)
    objects = _find_objects(clip, start)[pixels]

    points = pair.unproject(pixels)
    in_camera = vectors @ clip.cameras.world_from_cam[start, :3, :3]
    static, moved = pair.project(points), pair.project(points + in_camera)
    candidates = [moved[0], centers(pixels) + flow.forward[n][pixels]]
    if flow.stride > 1:  # small steps keep an object that one large step loses
        candidates.append(_follow_flow(clip.flow.forward[pair.start : pair.end], pair, pixels))
    observed_uv, is_tested = _choose_by_color(pair, pixels, objects, candidates)

    # The depth maps contradict a vector only beyond their own noise.
    later_z = pair.z[pair.end][pair.nearest_pixels(observed_uv)]
    noise = regions.DEPTH_NOISE * later_z
    observed_z = np.where(later_z > 0, moved[1].clip(later_z - noise, later_z + noise), moved[1])

    px_per_depth = clip.cameras.intrinsics[pair.end, 0] / points[:, 2]
    predicted, observed = (
        np.column_stack((uv - static[0], px_per_depth * (z - static[1])))
        for uv, z in (moved, (observed_uv, observed_z))
    )
    ratios = regions.compare_with_standing_still(pair, pixels, in_camera, objects)
    return PixelTests(
        objects=objects,
        is_tested=is_tested & pair.is_inside(observed_uv),
        beats_standing_still=(ratios > regions.CONFIRMED_RATIO)[objects],
        predicted=predicted,
        observed=observed,
    )


def _follow_flow(steps: Float32[np.ndarray, "S H W 2"], pair: FramePair, pixels: Pixels) -> Positions:
    """Returns where the pixels arrive after all these steps of optical flow."""
    uv = centers(pixels)
    for step in steps:
        uv = uv + step[pair.nearest_pixels(uv)]
    return uv


def _choose_by_color(
    pair: FramePair, pixels: Pixels, objects: np.ndarray, candidates: list[Positions]
) -> tuple[Positions, Bool[np.ndarray, " N"]]:
    """Returns each pixel's candidate position whose colors fit best, and whether they fit well enough to match.

    Windows sometimes match by chance, so a candidate counts only on the objects of which it matches a good part.
    """
    errors, matches = matching.compare_windows(pair, pixels, candidates)
    for of_candidate in matches.T:
        of_candidate &= (regions.average(of_candidate, objects) >= MIN_TESTED_SHARE)[objects]

    best = np.where(matches, errors, np.inf).argmin(1)
    return np.stack(candidates)[best, np.arange(len(best))], np.asarray(matches.any(1))


def _find_objects(clip: AnnotatedClip, t: int) -> np.ndarray:
    """Numbers the moving objects of a frame: its instances, and the connected regions of its other dynamic pixels."""
    assert clip.motion is not None
    ids = np.zeros(clip.shape[1:], np.int32) if clip.motion.instances is None else clip.motion.instances[t]
    unnamed = regions.number(clip.motion.dynamic[t] & (ids == 0))
    return np.where(ids > 0, ids + unnamed.max(), unnamed)

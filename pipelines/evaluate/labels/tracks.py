"""Collects the ground-truth point tracks of a clip, and finds the scale at which its labels compare with them."""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool, Float64

from ....shared import camera
from ....shared.clip import AnnotatedClip
from ..ground_truth.truth import GroundTruth, stack

_MIN_SCALE_PIXELS = 100


@dataclass(frozen=True, kw_only=True, eq=False)
class GroundTruthTracks:
    """The ground-truth point tracks of a clip: 3-D positions, depths, pixel coordinates and visibility.

    The world frame is that of the clip's first camera with a known pose. Unknown values are NaN.
    """

    p_world: Float64[np.ndarray, "T N 3"]
    z: Float64[np.ndarray, "T N"]
    uv: Float64[np.ndarray, "T N 2"]
    is_seen: Bool[np.ndarray, "T N"]

    @classmethod
    def from_ground_truth(cls, truth: GroundTruth) -> "GroundTruthTracks | None":
        """Collects the tracks of the points that are visible in at least two frames, or returns None if none is.

        If the ground truth has no poses, the camera is taken to be fixed.
        """
        assert truth.size is not None
        poses = truth.world_from_cam or dict.fromkeys(truth.frames, np.eye(4))
        points = truth.tracks or {t: camera.transform(poses[t], p[None]) for t, p in truth.track.items() if t in poses}
        pixels = truth.tracks_px or {t: uv[None] for t, uv in truth.track_px.items()}
        if not (times := sorted(points.keys() & pixels.keys() & poses.keys())):
            return None

        # The six channels are the world position, the depth and the pixel coordinates.
        values = np.full((len(truth.frames), len(points[times[0]]), 6), np.nan)
        for t in times:
            values[t] = np.column_stack(
                (points[t], camera.transform(camera.invert(poses[t]), points[t])[:, 2], pixels[t])
            )

        uv = values[..., 4:]
        is_seen = np.isfinite(values).all(-1) & ((uv >= 0) & (uv < truth.size[::-1])).all(-1)
        used = np.flatnonzero(is_seen.sum(0) > 1)
        if not len(used):
            return None
        return cls(
            p_world=values[:, used, :3], z=values[:, used, 3], uv=uv[:, used], is_seen=np.take(is_seen, used, axis=1)
        )


def find_static_scale(clip: AnnotatedClip, truth: GroundTruth) -> float | None:
    """Estimates the factor that converts the clip's unit of length to that of the ground truth.

    It is the median ratio of the depths, without the pixels that the ground truth marks as moving. With too little
    depth, it is the ratio of the sizes of the camera paths. Returns None if the cameras give no scale either.
    """
    assert clip.depth is not None
    assert clip.cameras is not None
    # If only some frames have masks, the others cannot tell the static scene from the objects.
    masks = {**truth.dynamic, **truth.depth_moves}
    masked_times = [t for t in truth.depth if t in masks]
    if times := masked_times or list(truth.depth):
        true_z = stack(truth.depth, times)
        both = clip.depth.valid[times] & (true_z > 0)
        if masked_times:
            both &= ~stack(masks, times)
        if both.sum() > _MIN_SCALE_PIXELS:
            return float(np.median(true_z[both] / clip.depth.z[times][both]))

    if times := list(truth.world_from_cam):
        paths = stack(truth.world_from_cam)[:, :3, 3], clip.cameras.world_from_cam[times, :3, 3]
        true_spread, spread = (np.linalg.norm(path - path.mean(0)) for path in paths)
        if min(true_spread, spread) > 1e-6:
            return float(true_spread / spread)
    return None

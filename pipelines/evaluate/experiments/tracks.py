"""Scores a decoder's scene flow against the true tracks of moving points."""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Float64, Int64

from ....shared import camera
from ....shared.clip import KEY_STRIDE
from ....shared.geometry import metrics
from ....shared.geometry.resize import Resize
from ....train.config import Size
from ....train.data.sample import Predicted
from ..ground_truth.truth import GroundTruth


@dataclass(frozen=True, kw_only=True, eq=False)
class SparseSceneFlow:
    """Ground-truth scene flow at tracked points: their 3-D displacements from each latent frame to the next."""

    pixels: Int64[np.ndarray, "N 3"]
    """The latent frame, row and column at which each step begins."""
    z: Float64[np.ndarray, " N"]
    steps: Float64[np.ndarray, "N 3"]
    """The displacements, in the coordinates of the window's first camera."""

    @classmethod
    def from_tracks(cls, truth: GroundTruth, start: int, size: Size) -> "SparseSceneFlow | None":
        """Extracts the 3-D displacements of a clip's ground-truth tracks, in the window that begins at frame `start`.

        Returns None if no visible point moves. If the ground truth has no poses, the camera is taken to be fixed.
        """
        assert truth.size is not None
        poses = truth.world_from_cam or dict.fromkeys(truth.frames, np.eye(4))
        points = truth.tracks or {t: camera.transform(poses[t], p[None]) for t, p in truth.track.items() if t in poses}
        coordinates = truth.tracks_px or {t: uv[None] for t, uv in truth.track_px.items()}
        crop = Resize.covering(truth.size, (size.height, size.width))

        samples = []
        for latent_frame, t in enumerate(range(start, start + size.frames - 1, KEY_STRIDE)):
            if not (poses.keys() >= {start, t} and points.keys() >= {t, t + KEY_STRIDE} and t in coordinates):
                continue
            steps = (points[t + KEY_STRIDE] - points[t]) @ poses[start][:3, :3]
            depths = camera.transform(camera.invert(poses[t]), points[t])[:, 2]
            for (u, v), z, step in zip(crop.pixels(coordinates[t]), depths, steps):
                if 0 <= u < size.width and 0 <= v < size.height and np.isfinite(step).all() and step.any():
                    samples.append(((latent_frame, int(v), int(u)), z, step))

        if not samples:
            return None
        pixels, z, steps = map(np.array, zip(*samples))
        return cls(pixels=pixels, z=z, steps=steps)

    def measure(self, predicted: Predicted) -> metrics.SceneFlowError:
        """Returns the scene flow error of a prediction for one clip, after aligning its scale by the points' depth."""
        index = (0, *self.pixels.T)
        scale = np.median(self.z / predicted.depth.numpy()[index])
        return metrics.scene_flow_error(scale * predicted.scene_flow.numpy()[index], self.steps)

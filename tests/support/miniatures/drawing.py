"""One exact scene for all miniature datasets, and writers for their file formats.

The writers follow the documentation of the formats, not what the importers expect. The scene's cameras do not start at
the origin, so that an importer has to normalize them.
"""

import gzip
import json
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import cv2
import numpy as np
import OpenEXR

from tests.support import scene
from worldreel.shared.clip import AnnotatedClip

FRAMES = 5
HEIGHT = 48
WIDTH = 64
FOCAL = 60.0
BODIES = {"lateral": 1, "many_moving": 4}


@dataclass(frozen=True, kw_only=True)
class Truth:
    """The ground truth of a rendered scene for importer tests, in a world frame that is not the first camera's."""

    clip: AnnotatedClip
    world_from_cam: np.ndarray
    """T 4 4, OpenCV's axes."""
    cam_from_world: np.ndarray
    k: np.ndarray
    """The 3 x 3 intrinsic matrix, with the origin at the image's corner."""
    visible: np.ndarray
    """For each pair of consecutive frames, the pixels that stay visible (P H W)."""

    @property
    def z(self) -> np.ndarray:
        return self.clip.depth.z

    @property
    def instances(self) -> np.ndarray:
        return self.clip.motion.instances

    @cached_property
    def p_world(self) -> np.ndarray:
        """Unprojects the depth maps to points in world coordinates (T H W 3)."""
        rays = self.rays()
        p_cam = rays * self.z[..., None]
        return (
            np.einsum("tij,thwj->thwi", self.world_from_cam[:, :3, :3], p_cam)
            + self.world_from_cam[:, None, None, :3, 3]
        )

    def rays(self) -> np.ndarray:
        """Returns the camera ray through each pixel's center (H W 3), scaled to z = 1."""
        height, width = self.z.shape[1:]
        u, v = np.meshgrid(np.arange(width) + 0.5, np.arange(height) + 0.5)
        fx = self.k[0, 0]
        fy = self.k[1, 1]
        cx = self.k[0, 2]
        cy = self.k[1, 2]
        return np.stack(((u - cx) / fx, (v - cy) / fy, np.ones_like(u)), axis=-1)

    @cached_property
    def scene_flow(self) -> np.ndarray:
        """The scene flow of each frame pair (P H W 3), along the axes of the scene's world."""
        return self.clip.motion.scene_flow @ self.world_from_cam[0, :3, :3].T


def true(
    kind: str = "lateral",
    *,
    frames: int = FRAMES,
    seed: int = 3,
    height: int = HEIGHT,
    width: int = WIDTH,
    focal: float | None = None,
) -> Truth:
    """Renders a test scene's ground truth, in a world frame in which the first camera is rotated and off the origin."""
    size = {"frames": frames, "height": height, "width": width, "focal": focal or FOCAL * width / WIDTH, "seed": seed}
    clip = scene.clip(kind, **size)

    start = np.eye(4)
    start[:3, :3] = cv2.Rodrigues(np.array([0.3, -0.9, 0.2]))[0]
    start[:3, 3] = (1.5, -2.0, 0.7)
    world_from_cam = start @ clip.cameras.world_from_cam

    fx, fy, cx, cy = clip.cameras.intrinsics[0]
    return Truth(
        clip=clip,
        world_from_cam=world_from_cam,
        cam_from_world=np.linalg.inv(world_from_cam),
        k=np.array([[fx, 0, cx], [0, fy, cy], [0, 0, 1]]),
        visible=scene.visible(kind, **size).copy(),
    )


def image(path: Path, pixels: np.ndarray) -> None:
    """Writes an RGB or single-channel image as .jpg or .png, with 8 or 16 bits."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if pixels.ndim == 3:
        pixels = pixels[..., [2, 1, 0, *range(3, pixels.shape[2])]]
    parameters = [cv2.IMWRITE_JPEG_QUALITY, 95] if path.suffix == ".jpg" else []
    assert cv2.imwrite(str(path), pixels, parameters)


def text(path: Path, content: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)


def document(path: Path, value: object) -> None:
    text(path, json.dumps(value))


def jgz(path: Path, value: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(json.dumps(value).encode()))


def exr(path: Path, channels: dict[str, np.ndarray], compression: str = "zip") -> None:
    """Writes float16 or float32 channels as a scan-line OpenEXR file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    codes = {"none": OpenEXR.NO_COMPRESSION, "zips": OpenEXR.ZIPS_COMPRESSION, "zip": OpenEXR.ZIP_COMPRESSION}
    OpenEXR.File({"compression": codes[compression], "type": OpenEXR.scanlineimage}, channels).write(str(path))


def half_bits(values: np.ndarray) -> np.ndarray:
    """Converts values to float16, and reinterprets their bits as uint16."""
    return values.astype(np.float16).view(np.uint16)


def quaternion_wxyz(rotation: np.ndarray) -> np.ndarray:
    """Converts a rotation matrix to a quaternion, through its axis and angle."""
    vector = cv2.Rodrigues(np.ascontiguousarray(rotation))[0][:, 0]
    angle = np.linalg.norm(vector)
    axis = vector / angle if angle > 1e-12 else np.zeros(3)
    return np.array([np.cos(angle / 2), *(np.sin(angle / 2) * axis)])


def tracks(true: Truth, every: int = 3) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Computes ground-truth 3-D tracks for a grid of pixels of the first frame.

    Returns world points (T N 3), visibility (T N) and instance IDs (N). A track moves with its body, and is visible
    where the frame shows the same depth.
    """
    frames = len(true.z)
    rows, columns = (grid.ravel() for grid in np.mgrid[1:HEIGHT:every, 1:WIDTH:every])
    instance = true.instances[0, rows, columns]
    points = [true.p_world[0, rows, columns]]
    for t in range(frames - 1):
        points.append(_moved(true, points[-1], instance, t))
    p_world = np.stack(points)
    visible = np.stack([_shown(true, p_world[t], t) for t in range(frames)])
    return p_world, visible, instance


def _moved(true: Truth, p_world: np.ndarray, instance: np.ndarray, t: int) -> np.ndarray:
    """Moves points by the rigid motion of each body from t to t + 1, which is fitted to its ground-truth scene flow."""
    moved = p_world.copy()
    for number in np.unique(instance[instance > 0]):
        mask = true.instances[t] == number
        a = true.p_world[t][mask]
        b = a + true.scene_flow[t][mask]
        u, _, vt = np.linalg.svd((a - a.mean(0)).T @ (b - b.mean(0)))
        rotation = vt.T @ np.diag([1, 1, np.sign(np.linalg.det(vt.T @ u.T))]) @ u.T
        on_body = instance == number
        moved[on_body] = (p_world[on_body] - a.mean(0)) @ rotation.T + b.mean(0)
    return moved


def _shown(true: Truth, p_world: np.ndarray, t: int) -> np.ndarray:
    """Returns which world points are visible in frame `t`: inside the image, and within 2 % of its depth map."""
    cam = true.cam_from_world[t]
    p_cam = p_world @ cam[:3, :3].T + cam[:3, 3]
    uv = p_cam @ true.k.T
    column, row = (np.floor(uv[:, k] / uv[:, 2]).astype(int) for k in (0, 1))
    inside = (column >= 0) & (column < WIDTH) & (row >= 0) & (row < HEIGHT)
    z = true.z[t, np.clip(row, 0, HEIGHT - 1), np.clip(column, 0, WIDTH - 1)]
    return inside & (np.abs(z - p_cam[:, 2]) < 0.02 * z)

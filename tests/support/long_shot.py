"""A rendered shot of any length through a lens that may zoom or distort. Its clips are rendered on demand."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import cv2
import numpy as np
from scipy.spatial.transform import Rotation

from worldreel.annotate.datasets.synthetic import raycast
from worldreel.annotate.joining.result import Piece
from worldreel.annotate.joining.solve import solve_shot
from worldreel.shared.clip import KEY_STRIDE, AnnotatedClip, Cameras, Depth, Flow
from worldreel.shared.origin import Origin

TEXELS_PER_METER = 32


@dataclass(frozen=True, kw_only=True)
class LongShot:
    """A long synthetic video of an empty, textured room, whose consecutive clips are rendered on demand."""

    stage_from_cam: np.ndarray
    clip_frames: int = 9
    size: tuple[int, int] = (96, 128)
    focal_px: float = 100.0
    zoom_per_frame: float = 1.0
    k1: float = 0.0
    readout: float = 0.0
    """The time in frames that a rolling shutter takes across the short side. Only the rotation takes part."""
    half_room_m: tuple[float, float, float] = (3.0, 1.2, 4.0)
    texture_period_m: int = 16
    seed: int = 0

    @property
    def world_from_cam(self) -> np.ndarray:
        return np.linalg.inv(self.stage_from_cam[0]) @ self.stage_from_cam

    @property
    def num_clips(self) -> int:
        return len(self.stage_from_cam) // self.clip_frames

    def measured_clip(self, index: int) -> AnnotatedClip:
        """Renders a clip with exact labels in meters, in the world of its first camera."""
        frames = range(index * self.clip_frames, (index + 1) * self.clip_frames)
        hits = {t: self._cast(t) for t in frames}
        depth = np.stack([hits[t].z for t in frames]).astype(np.float32)
        poses = np.linalg.inv(self.stage_from_cam[frames[0]]) @ self.stage_from_cam[frames]
        poses[:, 3] = 0, 0, 0, 1
        intrinsics = np.array([self._intrinsics(t) for t in frames])
        measured = {"metric": True, "source": "rooms", "origin": Origin.MEASURED}
        return AnnotatedClip(
            id=f"clip{index}",
            source="room.mp4",
            fps=8.0,
            frames=np.array(frames),
            rgb=np.stack([self._shade(hits[t]) for t in frames]),
            cameras=Cameras(world_from_cam=poses, intrinsics=intrinsics, focal_source="given", **measured),
            depth=Depth(z=depth, valid=depth > 0, **measured),
            flow=self._flow(hits, 1),
            key_flow=self._flow(hits, KEY_STRIDE),
        )

    def estimated_clip(self, index: int, *, focal_factor: float = 1.0, scale_drift: float = 1.0) -> AnnotatedClip:
        """Returns a clip as the camera solver might estimate it: at an arbitrary scale, and with optional errors.

        `focal_factor` multiplies the focal length. Lengths grow by the factor `scale_drift` from the first frame to the
        last.
        """
        clip = self.measured_clip(index)
        scales = np.geomspace(1, scale_drift, self.clip_frames) / np.median(clip.depth.z)
        poses = clip.cameras.world_from_cam.copy()
        poses[1:, :3, 3] = np.cumsum(np.diff(poses[:, :3, 3], axis=0) * scales[1:, None], axis=0)

        cameras = Cameras(
            world_from_cam=poses,
            intrinsics=clip.cameras.intrinsics * (focal_factor, focal_factor, 1, 1),
            metric=False,
            source="flow_ba(dis)",
            focal_source="self_calibrated",
        )
        depth = replace(clip.depth, z=(clip.depth.z * scales[:, None, None]).astype(np.float32), metric=False)
        return clip.with_(cameras=cameras, depth=depth)

    def estimated_clips(self, **errors: float) -> list[AnnotatedClip]:
        return [self.estimated_clip(index, **errors) for index in range(self.num_clips)]

    def _intrinsics(self, t: int) -> tuple[float, float, float, float]:
        focal_px = self.focal_px * self.zoom_per_frame**t
        return focal_px, focal_px, self.size[1] / 2, self.size[0] / 2

    @cached_property
    def _pixels_from_center(self) -> np.ndarray:
        return (raycast.centers(*self.size) - np.array(self.size)[::-1, None, None] / 2).astype(np.float32)

    def _cast(self, t: int) -> raycast.RayHits:
        """Casts a ray through each pixel of frame `t`, with radial distortion, and returns the wall hits."""
        xy = distorted = self._pixels_from_center / self._intrinsics(t)[0]
        for _ in range(10 if self.k1 else 0):
            xy = distorted / (1 + self.k1 * (xy**2).sum(0))

        if self.readout:
            rays = self._turn(np.stack((*xy, np.ones_like(xy[0]))), t, self._pixels_from_center, 1)
            xy = (rays[:2] / rays[2]).astype(np.float32)

        half = np.array(self.half_room_m)
        room = raycast.World(
            low=-half, high=half, bodies=(), stage_from_cam=self.stage_from_cam, intrinsics=(1.0, 1.0, 0.0, 0.0)
        )
        return raycast.cast(room, t, xy)

    def _turn(self, rays: np.ndarray, t: int, pixels: np.ndarray, sign: int) -> np.ndarray:
        """Turns rays from the camera at the time of their rows into that of the middle row, or back if `sign` is -1."""
        before, after = max(t - 1, 0), min(t + 1, len(self.stage_from_cam) - 1)
        step = Rotation.from_matrix(self.stage_from_cam[before, :3, :3].T @ self.stage_from_cam[after, :3, :3])
        position = pixels[0] / self.size[1] if self.size[0] > self.size[1] else pixels[1] / self.size[0]
        delays = sign * self.readout * position.clip(-0.5, 0.5).reshape(-1, 1)
        turns = Rotation.from_rotvec(delays * step.as_rotvec() / (after - before))
        return turns.apply(rays.reshape(3, -1).T).T.reshape(rays.shape)

    def _flow(self, hits: dict[int, raycast.RayHits], stride: int) -> Flow:
        starts = list(hits)[:-stride:stride]
        forward = np.stack([self._displacement(hits[t], t + stride) for t in starts])
        backward = np.stack([self._displacement(hits[t + stride], t) for t in starts])
        return Flow(forward=forward, backward=backward, stride=stride, source="exact")

    def _displacement(self, hits: raycast.RayHits, t: int) -> np.ndarray:
        pose = self.stage_from_cam[t].astype(np.float32)
        p_cam = np.tensordot(pose[:3, :3].T, hits.local - pose[:3, 3, None, None], 1)
        xy = p_cam[:2] / p_cam[2].clip(min=0.01)
        for _ in range(3 if self.readout else 0):
            turned = self._turn(p_cam, t, self._intrinsics(t)[0] * xy, -1)
            xy = turned[:2] / turned[2].clip(min=0.01)
        pixels = self._intrinsics(t)[0] * xy * (1 + self.k1 * (xy**2).sum(0))
        return np.stack(list(pixels - self._pixels_from_center), -1, dtype=np.float32)

    @cached_property
    def _texture(self) -> np.ndarray:
        """Periodic gray noise with blobs of several sizes."""
        side = self.texture_period_m * TEXELS_PER_METER
        frequency = np.hypot(np.fft.fftfreq(side)[:, None], np.fft.rfftfreq(side))
        spectrum = np.fft.rfft2(np.random.default_rng(self.seed).standard_normal((side, side)))
        noise = np.fft.irfft2(spectrum * np.exp(-((frequency / 0.15) ** 2)) / (frequency + 0.04))
        return (128 + 45 * noise / noise.std()).clip(0, 255).astype(np.uint8)

    def _shade(self, hits: raycast.RayHits) -> np.ndarray:
        x, y, z = hits.local * TEXELS_PER_METER
        shift = hits.face * np.float32(0.37 * len(self._texture))
        column = (np.where(hits.face < 2, z, x) + shift).astype(np.float32)
        row = (np.where(hits.face // 2 == 1, z, y) + 0.45 * shift).astype(np.float32)
        gray = cv2.remap(self._texture, column, row, cv2.INTER_LINEAR, borderMode=cv2.BORDER_WRAP)
        return cv2.cvtColor(gray, cv2.COLOR_GRAY2RGB)


def circle(num_frames: int, deg_per_frame: float, radius_m: float = 1.0) -> np.ndarray:
    """Returns the poses of a camera that walks in a circle, looks outward, and nods."""
    yaw_deg = deg_per_frame * np.arange(num_frames)
    x, z = radius_m * np.sin(np.radians(yaw_deg)), radius_m * np.cos(np.radians(yaw_deg))
    nod = np.sin(yaw_deg / 17)
    return raycast.poses(x, 0.1 * radius_m * nod, z, yaw_deg=yaw_deg, pitch_deg=6 * nod)


def shaky(num_frames: int) -> np.ndarray:
    """Returns the poses of a camera that steps sideways, and swings by up to 4 degrees in a frame."""
    t = np.arange(num_frames)
    return raycast.poses(
        0.07 * t - 0.6, 0 * t, 0.03 * t - 1, yaw_deg=9 * np.sin(t / 2.3), pitch_deg=5 * np.sin(t / 1.7)
    )


def straight(num_frames: int, meters_per_frame: float) -> np.ndarray:
    """Returns the poses of a camera that moves along its optical axis."""
    zeros = np.zeros(num_frames)
    return raycast.poses(zeros, zeros, meters_per_frame * np.arange(num_frames))


def solve(clips: Sequence[AnnotatedClip]) -> list[Piece]:
    return list(solve_shot(len(clips), lambda index, parts: clips[index]))


def path_of(piece: Piece) -> np.ndarray:
    return np.concatenate([placement.world_from_cam for placement in piece.placements])

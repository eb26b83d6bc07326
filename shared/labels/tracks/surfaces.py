"""Looks up the object, the depth and the optical flow at subpixel positions of a clip's frames."""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool, Float32, Int, Int32

from ... import camera
from ...clip import AnnotatedClip, depth_maps
from ...errors import InputError
from ...geometry.round_trip import RoundTrip
from ...geometry.views import Reprojection

Points = Float32[np.ndarray, "N 3"]
Pixels = Float32[np.ndarray, "N 2"]
Values = Float32[np.ndarray, " N"]
Mask = Bool[np.ndarray, " N"]
Owners = Int32[np.ndarray, " N"]
"""What each point lies on: the ID of an instance, or one of the following."""
STATIC = 0
UNNAMED = -1
"""A dynamic or unknown pixel outside the instances."""
OVERLAY = -2

SAME_SURFACE = 0.05
"""The largest relative difference of two depths of one surface."""
CYCLE_PX = 1.0
"""The largest forward-backward error of flow that is followed."""
_MIN_SHARE = 0.25
"""The minimum total bilinear weight of the pixels that confirm a flow vector. It is low to allow for boundaries."""
_NEAR = 1e-6


@dataclass(frozen=True)
class BilinearCorners:
    """Interpolates maps bilinearly at N positions, and can ignore some of the four pixels around each position."""

    index: Int[np.ndarray, "4 N"]
    weights: Float32[np.ndarray, "4 N"]

    @classmethod
    def around(cls, uv: Pixels, height: int, width: int) -> "BilinearCorners":
        """Finds the four pixels around each position, and their bilinear weights.

        Positions are clamped to the image.
        """
        u = (uv[:, 0] - camera.CENTER).clip(0, width - 1)
        v = (uv[:, 1] - camera.CENTER).clip(0, height - 1)
        left = np.floor(u).clip(max=width - 2)
        top = np.floor(v).clip(max=height - 2)
        u -= left
        v -= top
        index = top.astype(np.intp) * width + left.astype(np.intp) + np.array([[0], [1], [width], [width + 1]])
        return cls(index, np.stack(((1 - u) * (1 - v), u * (1 - v), (1 - u) * v, u * v)))

    def read(self, image: np.ndarray) -> np.ndarray:
        """Reads a map at the four pixels around each position, into an array of the shape (4, N, ...)."""
        return image.reshape(-1, *image.shape[2:]).take(self.index, axis=0)

    def only(self, wanted: Bool[np.ndarray, "4 N"]) -> "BilinearCorners":
        """Returns a copy in which the pixels outside `wanted` have the weight 0."""
        return BilinearCorners(self.index, self.weights * wanted)

    @property
    def share(self) -> Values:
        """The total bilinear weight of the pixels that are not ignored, for each position."""
        return self.weights.sum(0)

    def mean(self, values: np.ndarray) -> np.ndarray:
        """Interpolates the values that `read` returned. The result is 0 where all four pixels are ignored."""
        return np.einsum("kn,kn...->n...", self.weights / self.share.clip(min=1e-9), values)


@dataclass(frozen=True, kw_only=True, eq=False)
class FlowStep:
    """The result of tracking points by optical flow for one frame: their new pixel positions, depths and validity."""

    uv: Pixels
    z: Values
    error_px: Values
    """The forward-backward error."""
    is_followed: Mask
    """True where the flow ends on the point's own object, and passes the forward-backward check."""


class Surfaces:
    """Looks up a clip's depth, object IDs and flow for point tracking. Raises InputError if a label is missing."""

    def __init__(self, clip: AnnotatedClip) -> None:
        """Prepares a clip's labels for point tracking. Without depth maps, depth is taken from the pointmaps."""
        if missing := find_missing_label(clip):
            raise InputError(f"clip {clip.id}: has no {missing}, which tracks are derived from")
        assert clip.cameras is not None
        assert clip.motion is not None

        self.rgb = clip.rgb
        self.times = clip.frame_times
        self.motion = clip.motion
        self._flow = clip.flow
        self.size = clip.shape[1:]
        self.intrinsics = clip.cameras.intrinsics.astype(np.float32)
        self._world_from_cam = clip.cameras.world_from_cam.astype(np.float32)
        self._cam_from_world = camera.invert(clip.cameras.world_from_cam).astype(np.float32)
        self.owners = _find_owners(clip)

        depth = depth_maps(clip)
        assert depth is not None
        self._z = np.ascontiguousarray(depth[0])
        self.has_depth = depth[1]

    def project(self, t: int, p_world: Points) -> tuple[Pixels, Values]:
        """Projects world points into frame `t`, and returns their pixel coordinates and depths."""
        return Reprojection.of(p_world, self._cam_from_world[t], self.intrinsics[t]).project(near=_NEAR)

    def unproject(self, t: int, uv: Pixels, z: Values) -> Points:
        return camera.transform(self._world_from_cam[t], camera.unproject(uv, z, self.intrinsics[t]))

    def is_inside(self, uv: Pixels) -> Mask:
        u, v = uv.T
        return (u >= 0) & (u < self.size[1]) & (v >= 0) & (v < self.size[0])

    def pixel_index(self, uv: Pixels) -> Int[np.ndarray, " N"]:
        """Returns the flat index of the pixel nearest to each position."""
        height, width = self.size
        return uv[:, 1].clip(0, height - 1).astype(np.intp) * width + uv[:, 0].clip(0, width - 1).astype(np.intp)

    def depth(self, t: int, index: np.ndarray) -> np.ndarray:
        """Looks up the depth of frame `t` at flat pixel indices. Invalid depth is 0."""
        return self._z[t].take(index) * self.has_depth[t].take(index)

    def corners_on(self, t: int, uv: Pixels, owners: Owners) -> BilinearCorners:
        """Finds the pixels around each position that show the point's own object and have depth."""
        corners = BilinearCorners.around(uv, *self.size)
        shown = corners.read(self.owners[t])
        # The motion mask of an object without an instance ID flickers, so static pixels may show that object too.
        is_own = (shown == owners) | ((owners == UNNAMED) & (shown == STATIC))
        return corners.only(is_own & corners.read(self.has_depth[t]) & self.is_inside(uv))

    def corners_at_depth(self, t: int, uv: Pixels, z: Values, owners: Owners) -> BilinearCorners:
        """Finds the pixels around each position that show the point's own object at about the depth `z`."""
        corners = self.corners_on(t, uv, owners)
        return corners.only(np.abs(self.depth(t, corners.index) - z) < SAME_SURFACE * z)

    def follow_flow(self, t: int, later: int, p_world: Points, owners: Owners) -> FlowStep:
        """Follows the optical flow of visible points from frame `t` to the adjacent frame `later`.

        `owners` has each point's object ID. Only pixels of the point's own surface are interpolated, so that it is not
        dragged across a boundary. The result also says which points pass the forward-backward check.
        """
        assert self._flow is not None
        flow, reverse_flow = self._flow.forward[min(t, later)], self._flow.backward[min(t, later)]
        if later < t:
            flow, reverse_flow = reverse_flow, flow

        uv, z = self.project(t, p_world)
        start = self.corners_at_depth(t, uv, z, owners)
        step = start.mean(start.read(flow))

        end = self.corners_on(later, uv + step, owners)
        trip = RoundTrip(step, end.read(reverse_flow))
        end = end.only(trip.error_px < CYCLE_PX)
        return FlowStep(
            uv=uv + step,
            z=end.mean(self.depth(later, end.index)),
            error_px=np.hypot(*end.mean(trip.gap).T),
            is_followed=(start.share > 0) & (end.share > _MIN_SHARE),
        )


def find_missing_label(clip: AnnotatedClip) -> str:
    """Returns the name of a label that point tracking needs and the clip lacks, or "" if nothing is missing."""
    geometry = clip.depth or clip.points
    if geometry is None or not geometry.valid.any():
        return "depth"
    if clip.cameras is None:
        return "cameras"
    if clip.motion is None:
        return "motion masks"
    return "optical flow" if clip.flow is None and not clip.motion.static().all() else ""


def _find_owners(clip: AnnotatedClip) -> Int32[np.ndarray, "T H W"]:
    """Assigns each pixel of a clip the ID of the object that it shows, so that tracked points stay on their object.

    The static background gets `STATIC`, and overlays such as subtitles get `OVERLAY`. Pixels that may move but belong
    to no instance get `UNNAMED`.
    """
    motion = clip.motion
    assert motion is not None
    owners = np.zeros(clip.shape, np.int32) if motion.instances is None else motion.instances.astype(np.int32)
    owners[(owners == STATIC) & ~motion.static()] = UNNAMED
    if clip.overlay is not None:
        owners[clip.overlay] = OVERLAY
    return owners

"""Checks that the camera moves as a real one does, and computes the camera statistics of the SpatialVID dataset.

SpatialVID measures the cam-from-world translation, which changes even if a camera only turns. We measure camera centers
instead. We also treat q and -q as one rotation, count no turns for a motionless camera, and measure directions along
the current camera's axes, not the first one's. As in SpatialVID, the unit of `move_dist` puts near surfaces (the 98th
percentile of inverse depth) half a unit away.
"""

from typing import TYPE_CHECKING, ClassVar

import numpy as np
from jaxtyping import Float64

from ..check import GEOMETRY, Check, Thresholds, error_above
from ..frame_ranges import reduce_by_frame_range

if TYPE_CHECKING:
    from ..label_grid import View

Centers = Float64[np.ndarray, "N 3"]
Durations = Float64[np.ndarray, "P 1"] | float
"""How long each step between two centers lasts, relative to the mean step."""

ANOMALY_DISTANCE = 0.03
"""SpatialVID's threshold on the error of an extrapolated camera center, in its units."""
DISTANCE_LEVELS = (0.08, 0.28, 0.92, 2.41)
"""The path lengths, in SpatialVID's units, at which its levels of camera motion (`dist_level`) 1 to 4 begin."""
MAX_STILL_STEP = 3e-3
"""The path length per frame, as a share of the near depth, below which a camera counts as static."""


class CameraPath(Check):
    """Checks that the camera does not rotate too fast to be tracked. The other scores let you filter clips by their
    camera motion."""

    complaint: ClassVar[str] = "the camera's motion is beyond a threshold"
    complaints_by_score: ClassVar = {
        "pose_turn_deg": "the camera rotates too fast to be tracked",
        "pose_anomaly": "the camera's trajectory jumps",
    }
    content: ClassVar = {
        **dict.fromkeys(("parallax", "move_dist"), ("the camera moves too little", "the camera moves too far")),
        "pose_jerk": ("the camera is too steady", "the camera shakes"),
        "rot_angle_rad": ("the camera rotates too little", "the camera rotates too much"),
        "traj_turns": ("the trajectory has too few turns", "the trajectory has too many turns"),
        "dolly": ("the camera moves too little forward", "the camera moves too much forward"),
        "truck": ("the camera moves too little to the right", "the camera moves too much to the right"),
        "pedestal": ("the camera moves too little upward", "the camera moves too much upward"),
    }
    doubts: ClassVar = GEOMETRY
    pose_anomaly: Thresholds | None = None
    """The number of jumps in the camera path, as the SpatialVID dataset defines them. In a jump, the camera twice in
    a row misses its extrapolated position by more than 6% of the distance to the nearest surfaces."""
    pose_jerk: Thresholds | None = None
    """How much the camera shakes: the 95th percentile of its acceleration, divided by its median speed. Handheld
    cameras score high, and fixed cameras have no score."""
    pose_turn_deg: Thresholds | None = error_above(15.0)
    """The largest camera rotation between two consecutive frames, in degrees. Optical flow can follow about 15
    degrees."""
    parallax: Thresholds | None = None
    """The distance that the camera travels, divided by the median depth of the scene. It is 0 for a camera on a
    tripod."""
    move_dist: Thresholds | None = None
    """The distance that the camera travels, in the units of the SpatialVID dataset, in which the nearest surfaces
    are 0.5 away."""
    rot_angle_rad: Thresholds | None = None
    """The total rotation of the camera during the clip, in radians, from five poses per second."""
    traj_turns: Thresholds | None = None
    """The number of turns of at least 0.45 radians in the camera's path."""
    dolly: Thresholds | None = None
    """How much of the camera's travel is in its viewing direction, from 1 (straight forward) to -1 (straight
    backward)."""
    truck: Thresholds | None = None
    """How much of the camera's travel is sideways, from 1 (straight to the right) to -1 (straight to the left)."""
    pedestal: Thresholds | None = None
    """How much of the camera's travel is vertical, from 1 (straight up) to -1 (straight down)."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Measures how far, in which direction and how smoothly the camera moves and rotates."""
        if view.clip.cameras is None or view.num_frames < 2:
            return {}

        # SpatialVID's statistics use about five poses per second.
        poses = view.clip.cameras.world_from_cam
        times = view.clip.frame_times
        stride = max(1, int(0.2 * view.clip.fps))
        sampled_poses = poses[::stride]
        scores = {
            **reduce_by_frame_range("pose_turn_deg", np.degrees(rotation_angles(poses))),
            "rot_angle_rad": float(rotation_angles(sampled_poses).sum()),
            "traj_turns": float(count_turns(sampled_poses[:, :3, 3])),
        }
        if view.near_depth is None or view.median_depth is None:
            return scores

        # Distances are relative to the scene's depth, so they do not depend on its unit.
        centers = poses[:, :3, 3]
        sampled_centers = sampled_poses[:, :3, 3] / (2 * view.near_depth)
        distance = path_length(sampled_centers)
        scores |= {
            "parallax": path_length(centers) / view.median_depth,
            "move_dist": distance,
            "dist_level": float(sum(distance >= least for least in DISTANCE_LEVELS)),
        }

        if distance >= DISTANCE_LEVELS[0]:
            right, down, forward = camera_steps(sampled_poses).sum(0) / path_length(sampled_poses[:, :3, 3])
            scores |= {"dolly": float(forward), "truck": float(right), "pedestal": float(-down)}
        if len(sampled_centers) >= 4:
            scores["pose_anomaly"] = float(count_anomalies(sampled_centers, np.diff(times[::stride])[:, None] / stride))
        if path_length(centers) > MAX_STILL_STEP * view.near_depth * len(centers) and len(centers) >= 3:
            scores["pose_jerk"] = measure_shake(centers, np.diff(times)[:, None])
        return scores


def measure_extent(view: "View") -> float | None:
    """Returns the size of the box around the camera's path, in median depths. Unlike its length, shake adds little."""
    if view.clip.cameras is None or view.median_depth is None:
        return None
    return float(np.linalg.norm(np.ptp(view.clip.cameras.world_from_cam[:, :3, 3], axis=0))) / view.median_depth


def path_length(centers: Centers) -> float:
    """The length of the camera's path: the sum of the distances between consecutive centers."""
    return float(np.linalg.norm(np.diff(centers, axis=0), axis=1).sum())


def camera_steps(world_from_cam: Float64[np.ndarray, "N 4 4"]) -> Float64[np.ndarray, "P 3"]:
    """Returns the camera's translation to each next frame along its own axes: right, down, forward."""
    return np.einsum("tji,tj->ti", world_from_cam[:-1, :3, :3], np.diff(world_from_cam[:, :3, 3], axis=0))


def rotation_angles(world_from_cam: Float64[np.ndarray, "N 4 4"]) -> Float64[np.ndarray, " P"]:
    """Returns the angles between consecutive cameras, in radians. Unlike arccos of the trace, it is exact near 0."""
    rotations = world_from_cam[:, :3, :3]
    between = rotations[:-1].transpose(0, 2, 1) @ rotations[1:]
    skew = between - between.transpose(0, 2, 1)
    sine = np.linalg.norm(np.stack((skew[:, 2, 1], skew[:, 0, 2], skew[:, 1, 0])), axis=0) / 2
    return np.arctan2(sine, (np.trace(between, axis1=1, axis2=2) - 1) / 2)


def count_anomalies(centers: Centers, durations: Durations = 1.0) -> int:
    """Counts the jumps in a camera path, where two positions in a row are far from their extrapolation.

    As in SpatialVID, p̂[t+3] = p[t+2] + v₁ + ½ (v₁ - v₂), where v₁ is the last step and v₂ the one before.
    """
    velocity = np.diff(centers, axis=0) / durations
    last = velocity[1:-1]
    before = velocity[:-2]
    missed = np.linalg.norm(last + 0.5 * (last - before) - velocity[2:], axis=1) > ANOMALY_DISTANCE
    return int((missed[1:] & missed[:-1]).sum())


def measure_shake(centers: Centers, durations: Durations = 1.0) -> float:
    """Measures camera shake as the 95th percentile of the acceleration over the median speed, both per frame."""
    velocity = np.diff(centers, axis=0) / durations
    speed = float(np.median(np.linalg.norm(velocity, axis=1)))
    acceleration = np.linalg.norm(np.diff(velocity, axis=0), axis=1)
    return float(np.percentile(acceleration, 95) / max(speed, 1e-12))


def count_turns(centers: Centers) -> int:
    """Counts the turns in a camera path. A motionless camera has none.

    At each position, it takes the angle between the directions from the path's start and to its end. A turn is a peak
    of at least 0.45 rad in these angles, after Gaussian smoothing. The largest angle is a peak even at either end.
    """
    from_start = centers[1:-1] - centers[0]
    to_end = centers[-1] - centers[1:-1]
    lengths = np.linalg.norm(from_start, axis=1) * np.linalg.norm(to_end, axis=1)
    if not len(lengths) or lengths.max() <= 0:
        return 0

    cosine = np.divide((from_start * to_end).sum(1), lengths, out=np.ones_like(lengths), where=lengths > 0)
    angles = smooth(np.arccos(cosine.clip(-1, 1)), 5.0).round(9)  # on an arc it is constant, but for rounding
    highest = int(angles.argmax())
    angles = np.pad(angles, (int(highest == 0), int(highest == len(angles) - 1)))  # else an end is no peak

    # A peak is a rise followed by a fall, perhaps with a plateau between them.
    steps = np.diff(angles)
    changes = np.flatnonzero(steps)
    peaks = changes[1:][(steps[changes[:-1]] > 0) & (steps[changes[1:]] < 0)]
    return int((angles[peaks] >= 0.45).sum())


def smooth(values: Float64[np.ndarray, " N"], sigma: float) -> Float64[np.ndarray, " N"]:
    """Smooths with a Gaussian, mirrored at both ends. SciPy's takes a second to import in every worker."""
    reach = int(4 * sigma + 0.5)
    weight = np.exp(-0.5 * (np.arange(-reach, reach + 1) / sigma) ** 2)
    return np.convolve(np.pad(values, reach, "symmetric"), weight / weight.sum(), "valid")

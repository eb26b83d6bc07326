"""A thing through consecutive frames: all that is known of it, and all that is solved for."""

from collections.abc import Mapping, Sequence

import numpy as np
from jaxtyping import Float64

from annotate.motion.rigid.body import Body
from annotate.motion.rigid.poses import Poses
from annotate.motion.rigid.start import Step
from annotate.motion.rigid.surfaces import NODES, Surfaces
from shared.clip import Cameras

BEYOND = 4
"""Frames before its first step and after its last for which a thing is taken to go on, at first."""


class Course:
    """Through these steps and a little beyond. Bodies and cameras are given for the whole clip, and kept for `frames`."""

    def __init__(self, bodies: Sequence[Body | None], steps: Mapping[int, Step], cameras: Cameras) -> None:
        near = {t: one for t, one in enumerate(bodies) if one and min(steps) - BEYOND <= t <= max(steps) + BEYOND}
        self.frames, self.steps = range(min(near), max(*near, max(steps) + 1) + 1), steps
        axes, eye = cameras.world_from_cam[:, :3, :3], cameras.world_from_cam[:, :3, 3]
        motions = {t: (step.motion.reshape(2, 3) @ axes[t].T).ravel() for t, step in steps.items()}
        middles = {t: axes[t] @ one.middle + eye[t] for t, one in near.items()}
        self.poses = Poses(_filled(motions, self.frames[:-1]), _filled(middles, self.frames[:-1]))
        self.bodies = [bodies[t] for t in self.frames]
        self.axes, self.eye, self.lens = axes[self.frames], eye[self.frames], cameras.intrinsics[self.frames]
        self.surfaces = Surfaces(self.bodies, self.lens[0, 0])

    def log_z(self, n: int, body: Body) -> Float64[np.ndarray, " N"]:
        """Of the pixels of its n-th frame."""
        return self.surfaces.log_z(body.places[None], slice(n, n + 1))[0]

    def rescale(self) -> None:
        """To its stored depth. A smaller thing that is nearer looks the same, and steadiness prefers it."""
        more = np.median([one.log_z - np.median(self.log_z(n, one)) for n, one in enumerate(self.bodies) if one])
        self.surfaces.improve(np.full((len(self.frames), NODES**2), more))
        self.poses.middle += (self.poses.middle - self.eye) * np.expm1(more)


def _filled(known: Mapping[int, np.ndarray], frames: range) -> Float64[np.ndarray, "F _"]:
    """Values of all these frames from those of some."""
    return np.stack([np.interp(frames, list(known), one) for one in np.transpose(list(known.values()))], -1)

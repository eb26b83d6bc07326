"""The way of a rigid thing through the world: one shape, with a place and a turn in each frame.

Flow tells precisely where its points go in the picture, and over many frames how it grows; a network's depth of a mover changes
as it goes. So its shape, places and turns, and by how much each frame's depth is off, are solved all at once, as bundle adjustment
solves cameras. Things speed up and turn steadily, except where they hit something.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from jaxtyping import Float64, Int64

from shared.clip import Cameras

NOISE_PX = 0.25
"""Of points that are found again in a neighboring frame, at least; more where most of them fit worse."""
LIKE_POINTS = 30
"""Neighboring points err alike: all of a frame tell no more than so many."""
OFF, DRIFT, SHAPE = 0.05, 0.006, 0.03
"""How far the stored ln z of a thing is off, how much that changes until the next sight, and how far single points are off."""
JERK, SPEEDING = 1e-3, 1e-4
"""Shares of a thing's distance: by how much its acceleration changes from frame to frame, and the least by which it speeds up along
the line of sight."""
AROUND = 7
"""Frames over which speeding up along it is compared with speeding up across it."""
SPIN = 0.005
"""Radians by which the turn from frame to frame changes."""
ROUNDS, SETTLED = 7, 3
"""Of Gauss-Newton, and those after which it is known how a thing speeds up."""
LARGEST_TURN, DAMPING = 0.3, 1e-4
"""Radians in one round, and a share of what each unknown is known by."""
EXPLAINED_PX = 1.0
"""The flow of a point is explained if it ends no farther off."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Sight:
    """Points of a thing in one frame."""

    frame: int
    p_world: Float64[np.ndarray, "N 3"]
    """By the stored depth."""
    seen: Mapping[int, tuple[Float64[np.ndarray, "N 2"], Float64[np.ndarray, " N"]]]
    """Where other frames show them, and how far that can be believed: 0 to 1."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Way:
    """The thing's own coordinates are turned, then moved to its middle."""

    first: int
    turn: Float64[np.ndarray, "F 3 3"]
    middle: Float64[np.ndarray, "F 3"]
    off: Float64[np.ndarray, " F"]
    """What the stored ln z lacks."""
    reach: float
    """From its middle to its farthest point."""
    explained: float
    """Share of the points whose flow it explains."""

    def knows(self, t: int) -> bool:
        return self.first <= t < self.first + len(self.turn)

    def placed(
        self, p_world: Float64[np.ndarray, "N 3"], camera: Float64[np.ndarray, " 3"], t: int
    ) -> Float64[np.ndarray, "N 3"]:
        """Points of frame t, from where its stored depth has them."""
        ray, middle = p_world - camera, np.linalg.norm(self.middle[t - self.first] - camera)
        distance = np.linalg.norm(ray, axis=-1)
        true = np.clip(distance * np.exp(self.off[t - self.first]), middle - self.reach, middle + self.reach)
        return camera + ray * (true / distance)[:, None]

    def later(self, p_world: Float64[np.ndarray, "N 3"], t: int, then: int) -> Float64[np.ndarray, "N 3"]:
        """Where points of frame t are in another one."""
        here, there = t - self.first, then - self.first
        return (p_world - self.middle[here]) @ self.turn[here] @ self.turn[there].T + self.middle[there]


def solve(sights: Sequence[Sight], cameras: Cameras) -> Way:
    """The way that explains the sights. They are in order, and each is seen in some other frame."""
    return _Search(sights, cameras).run()


class _Equations:
    """Weighted least squares: `off - slope @ change` should be 0."""

    def __init__(self, size: int) -> None:
        self.normal, self.right = 1e-9 * np.eye(size), np.zeros(size)

    def add(self, unknowns: Int64[np.ndarray, " C"], slope: np.ndarray, off: np.ndarray, weight: np.ndarray) -> None:
        """`slope` has the dimensions of `off` and one for the unknowns; `weight` is that of each row."""
        weighted = (slope * weight[..., None]).reshape(-1, len(unknowns)).T
        self.normal[np.ix_(unknowns, unknowns)] += weighted @ slope.reshape(-1, len(unknowns))
        self.right[unknowns] += weighted @ off.ravel()

    def steady(
        self,
        unknowns: Int64[np.ndarray, "F C"],
        pattern: Sequence[int],
        sums: np.ndarray,
        usual: float,
        jumps: bool = True,
    ) -> None:
        """Sums of neighboring values by a pattern should be as small as usual. With `jumps` a few may be far larger."""
        slope = -np.kron(pattern, np.eye(unknowns.shape[1]))
        for k, off in enumerate(sums):
            weight = np.full(len(off), 1 / (usual**2 + jumps * off @ off / 4))
            self.add(unknowns[k : k + len(pattern)].ravel(), slope, off, weight)

    def solved(self) -> Float64[np.ndarray, " size"]:
        return np.linalg.solve(self.normal + DAMPING * np.diag(self.normal.diagonal()), self.right)


class _Search:
    def __init__(self, sights: Sequence[Sight], cameras: Cameras) -> None:
        frames = [sight.frame for sight in sights]
        seen = [t for sight in sights for t in (sight.frame, *sight.seen)]
        self._sights, self._first, self._frames = sights, min(seen), np.arange(min(seen), max(seen) + 1)
        self._at = [t - self._first for t in frames]
        self._lens, self._cam_from_world = cameras.intrinsics, np.linalg.inv(cameras.world_from_cam)
        self._eye = cameras.world_from_cam[self._frames, :3, 3]

        middles = [np.median(sight.p_world, axis=0) for sight in sights]
        away = [np.linalg.norm(sight.p_world - middle, axis=-1) for sight, middle in zip(sights, middles)]
        self._size, self._reach = (float(np.median([f(one) for one in away])) for f in (np.median, np.max))
        self._ray = np.stack(middles) - self._eye[self._at]
        distance = np.linalg.norm(self._ray, axis=-1)
        self._distance = float(np.median(distance))

        # at first it keeps its distance, and what depth says otherwise is its fault
        self._off = np.log(self._distance / distance)
        self._shape = [np.zeros(len(sight.p_world)) for sight in sights]
        start = self._eye[self._at] + self._ray * np.exp(self._off)[:, None]
        self._middle = np.stack([np.interp(self._frames, frames, one) for one in start.T], -1)
        self._turn = np.tile(np.eye(3), (len(self._frames), 1, 1))
        self._noise: dict[int, float] = {}

        places = np.arange(6 * len(self._frames)).reshape(-1, 6)
        self._turns, self._middles, self._offs = places[:, :3], places[:, 3:], places.size + np.arange(len(sights))

    def run(self) -> Way:
        from scipy.spatial.transform import Rotation  # not at the top: every first clip would wait .4 s for it

        missed: dict[int, list[np.ndarray]] = {}
        for number in range(ROUNDS):
            equations, missed = _Equations(6 * len(self._frames) + len(self._sights)), {}
            shapes = [self._see(k, equations, missed) for k in range(len(self._sights))]
            self._steady(equations)
            if number >= SETTLED:
                self._speed_up(equations)
            self._noise = {gap: 1.5 * float(np.median(np.concatenate(off))) for gap, off in missed.items()}
            change = equations.solved()
            turn = change[self._turns]
            turn /= np.maximum(np.linalg.norm(turn, axis=-1, keepdims=True) / LARGEST_TURN, 1)
            self._turn = Rotation.from_rotvec(turn).as_matrix() @ self._turn
            self._middle += change[self._middles]
            self._off += change[self._offs]
            for shape, (normal, right, others) in zip(self._shape, shapes):
                shape += (right - others @ change) / normal
        near = np.concatenate(missed.get(1, [np.full(1, np.inf)]))
        return Way(
            first=self._first,
            turn=self._turn,
            middle=self._middle,
            off=np.interp(self._frames, self._frames[self._at], self._off),
            reach=self._reach,
            explained=float((near < EXPLAINED_PX).mean()),
        )

    def _see(
        self, k: int, equations: _Equations, missed: dict[int, list[np.ndarray]]
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Adds what a sight says. Its points' own depths are eliminated; returned is what tells them afterwards."""
        sight, here = self._sights[k], self._at[k]
        ray = (sight.p_world - self._eye[here]) * np.exp(self._off[k] + self._shape[k])[:, None]
        away = self._eye[here] + ray - self._middle[here]
        normal, right = np.full(len(ray), SHAPE**-2), -self._shape[k] / SHAPE**2
        others = np.zeros((len(ray), len(equations.right)))
        for t, (uv, trust) in sight.seen.items():
            there, gap = t - self._first, abs(t - sight.frame)
            turn = self._turn[there] @ self._turn[here].T
            arm = away @ turn.T
            off, by_place = self._projected(arm + self._middle[there], uv, t)
            missed.setdefault(gap, []).append(np.linalg.norm(off, axis=-1)[trust > 0])
            noise = max(NOISE_PX * (1 + 0.1 * gap), self._noise.get(gap, 1.0))
            weight = trust / (noise**2 + np.square(off).sum(-1) / 9) * min(1, LIKE_POINTS / trust.sum())
            by_turn = np.cross(arm[:, None], by_place)
            by_depth = (by_place @ (ray @ turn.T)[..., None])[..., 0]
            slope = np.concatenate((by_turn, by_place, -by_turn @ turn, -by_place @ turn, by_depth[..., None]), -1)
            unknowns = np.concatenate(
                (
                    self._turns[there],
                    self._middles[there],
                    self._turns[here],
                    self._middles[here],
                    self._offs[k : k + 1],
                )
            )
            equations.add(unknowns, slope, off, np.stack((weight, weight), -1))
            normal += weight * np.square(by_depth).sum(-1)
            right += weight * (by_depth * off).sum(-1)
            others[:, unknowns] += np.einsum("n,nk,nkc->nc", weight, by_depth, slope)
        some = np.flatnonzero(others.any(0))
        part = others[:, some] / normal[:, None]
        equations.normal[np.ix_(some, some)] -= part.T @ others[:, some]
        equations.right[some] -= part.T @ right
        return normal, right, others

    def _projected(
        self, p_world: Float64[np.ndarray, "N 3"], uv: Float64[np.ndarray, "N 2"], t: int
    ) -> tuple[Float64[np.ndarray, "N 2"], Float64[np.ndarray, "N 2 3"]]:
        """By how much points miss their places in frame t, pixels, and how their places change with them."""
        turn, (fx, fy, cx, cy) = self._cam_from_world[t, :3, :3], self._lens[t]
        x, y, z = (p_world @ turn.T + self._cam_from_world[t, :3, 3]).T
        z, zero = z.clip(min=0.05 * self._distance), np.zeros_like(z)
        by_place = np.stack((fx / z, zero, -fx * x / z**2, zero, fy / z, -fy * y / z**2), -1).reshape(-1, 2, 3)
        return uv - np.stack((fx * x / z + cx, fy * y / z + cy), -1), by_place @ turn

    def _steady(self, equations: _Equations) -> None:
        """What is usual for things and depth."""
        from scipy.spatial.transform import Rotation

        spin = Rotation.from_matrix(self._turn[1:] @ self._turn[:-1].transpose(0, 2, 1)).as_rotvec()
        equations.steady(self._turns, (1, -2, 1), np.diff(spin, axis=0), SPIN)
        equations.steady(self._middles, (-1, 3, -3, 1), np.diff(self._middle, 3, axis=0), JERK * self._distance)
        equations.steady(self._offs[:, None], (-1, 1), np.diff(self._off)[:, None], DRIFT, jumps=False)
        equations.steady(self._offs[:, None], (1,), self._off[:, None], OFF, jumps=False)
        for k, here in enumerate(self._at):  # its middle is where most of its points are
            ray = self._ray[k] * np.exp(self._off[k])
            unknowns, slope = np.append(self._middles[here], self._offs[k]), np.column_stack((np.eye(3), -ray))
            equations.add(unknowns, slope, self._eye[here] + ray - self._middle[here], np.full(3, self._size**-2))

    def _speed_up(self, equations: _Equations) -> None:
        """Along the line of sight about as much as across it, where flow tells it well."""
        from scipy import ndimage

        if len(self._middle) <= 2:
            return
        ray = self._middle[1:-1] - self._eye[1:-1]
        ray /= np.linalg.norm(ray, axis=-1, keepdims=True)
        faster = np.diff(self._middle, 2, axis=0)
        along = (faster * ray).sum(-1)
        across = np.square(faster - along[:, None] * ray).sum(-1) / 2
        usual = ndimage.uniform_filter1d(across, AROUND, mode="nearest") + (SPEEDING * self._distance) ** 2
        for k, (one, off) in enumerate(zip(ray, along)):
            weight = 1 / (usual[k] + off**2 / 4)
            equations.add(
                self._middles[k : k + 3].ravel(), -np.kron((1, -2, 1), one)[None], np.array([off]), np.array([weight])
            )

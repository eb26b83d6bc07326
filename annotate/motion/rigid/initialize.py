"""The initial motion of an instance from each frame to the next, by direct image alignment (Lucas and Kanade 1981).

Flow blurs over the boundary of a small instance and loses a fast one, so it only gives the starting point. The tilt and roundness
of the surface and the change of brightness are solved for together with the pose. All pairs of frames are one batch.
"""

from collections.abc import Callable
from dataclasses import dataclass

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, Float64, Int64
from torch import Tensor

from annotate.motion.rigid.crops import COARSE_PX, FINE_PX, MIN_PIXELS, NEAR, Crops
from shared import camera
from shared.geometry import solver, warp

ITERATIONS = 3
POINTS = 200
CORRELATED = 12
"""This many color values of neighboring pixels count as one measurement."""
PRIOR = torch.tensor((1, 1, 0.02, 0.15, 0.15, 1, 0.25, 0.25, 0.4, 0.1, 0.05, 0.05))
"""Standard deviations: translation as a share of the distance, rotation, two tilts, roundness, and brightness with its gradient."""
GOOD_FIT, MAX_MISFIT = 0.2, 0.5
"""Residuals as a share of the instance's contrast: below the first no other start is tried, above the second there is no motion."""
DEFORMS, FLOW_FAILS = 0.35, 0.05
"""The instance deforms if the photometric cost of flow is lower by the first; flow has failed if it is higher by the second."""

Unknowns = Float[Tensor, "B 12"]


@dataclass(frozen=True, kw_only=True, eq=False)
class InitialMotion:
    """From each crop to the next."""

    motion: Float64[np.ndarray, "S 2 3"]
    """The translation of the center and a rotation vector about it, in the frame of the earlier camera."""
    tested: Bool[np.ndarray, " S"]
    """Both frames show enough of the instance."""
    rigid: Bool[np.ndarray, " S"]
    """This motion explains the later frame."""
    flow_failed: Bool[np.ndarray, " S"]


def initialize(crops: Crops) -> InitialMotion:
    tested = (crops.interior[:-1].sum((1, 2)) >= MIN_PIXELS) & crops.mask[1:].any((1, 2))
    motion, (rigid, flow_failed) = np.zeros((len(tested), 2, 3)), np.zeros((2, len(tested)), bool)
    if tested.any():
        pairs = _Pairs.of(crops, np.flatnonzero(tested))
        unknowns = pairs.align(_search(pairs), fine=True)
        cost, misfit, _ = pairs.evaluate(pairs.project(unknowns)[0], unknowns, fine=True)
        gain = pairs.evaluate(pairs.flow_ends, unknowns, fine=True)[0] - cost
        motion[tested] = unknowns[:, :6].reshape(-1, 2, 3).numpy()
        motion[:, 0] *= crops.median_z[:-1, None]
        rigid[tested], flow_failed[tested] = (misfit <= MAX_MISFIT) & (gain >= -DEFORMS), gain > FLOW_FAILS
    return InitialMotion(motion=motion, tested=tested, rigid=rigid, flow_failed=flow_failed & rigid)


def _search(pairs: "_Pairs") -> Unknowns:
    """The best coarse alignment from three starts: flow, the motion of the mask, and the motion of the pair before."""

    def attempt(some: _Pairs, start: Unknowns) -> tuple[Unknowns, Tensor, Tensor]:
        unknowns = some.align(start, fine=False)
        cost, misfit, outside = some.evaluate(some.project(unknowns)[0], unknowns, fine=False)
        return unknowns, cost + outside / 2, misfit

    best, least, misfit = attempt(pairs, pairs.fit(pairs.flow_ends))
    poor = torch.nonzero(misfit > GOOD_FIT)[:, 0]
    some = pairs[poor]
    for from_mask in (True, False) if len(poor) else ():
        unknowns, cost, _ = attempt(some, some.fit(some.mask_ends) if from_mask else best[(poor - 1).clamp(min=0)])
        best[poor] = torch.where((cost < least[poor])[:, None], unknowns, best[poor])
        least[poor] = torch.minimum(cost, least[poor])
    return best


@dataclass(frozen=True, kw_only=True, eq=False)
class _Pairs:
    """A batch of adjacent frames, with points of the earlier ones. Lengths are in units of the instance's depth."""

    points: Float[Tensor, "B N 3"]
    center: Float[Tensor, "B 1 3"]
    shape_basis: Float[Tensor, "B N 3"]
    light_basis: Float[Tensor, "B N 3"]
    templates: Float[Tensor, "B 2 N 3 3"]
    """Coarse and fine: each color, and its gradient along u and v."""
    targets: Float[Tensor, "B 2 h w 4"]
    """Coarse and fine: the later image and its mask."""
    weight: Float[Tensor, "B 1"]
    flow_ends: Float[Tensor, "B N 2"]
    mask_ends: Float[Tensor, "B N 2"]
    """Where the points end if they move as the centroid of the mask does."""
    next_from_this: Float[Tensor, "B 4 4"]
    intrinsics: Float[Tensor, "B 1 4"]

    @classmethod
    def of(cls, crops: Crops, first: Int64[np.ndarray, " B"]) -> "_Pairs":
        rng, unit = np.random.default_rng(0), crops.median_z[first, None]
        chosen = np.stack([np.resize(rng.permutation(np.flatnonzero(crops.interior[n])), POINTS) for n in first])
        n, (v, u) = first[:, None], np.divmod(chosen, crops.mask.shape[2])
        uv = np.stack((u, v), -1) + camera.CENTER
        offsets = uv - uv.mean(1, keepdims=True)
        templates, targets = [], np.empty((len(first), 2, *crops.mask.shape[1:], 4), np.float32)
        for level, images in enumerate(map(crops.blurred, (COARSE_PX, FINE_PX))):
            by_u, by_v = images[n, v, u + 1] - images[n, v, u - 1], images[n, v + 1, u] - images[n, v - 1, u]
            templates.append(np.stack((images[n, v, u], by_u / 2, by_v / 2), -1))
            for target, later in zip(targets[:, level], first + 1):
                target[...] = cv2.merge((images[later], cv2.blur(crops.mask[later].astype(np.float32), (5, 5))))
        next_from_this = camera.invert(crops.world_from_cam[first + 1]) @ crops.world_from_cam[first]
        next_from_this[:, :3, 3] /= unit
        spread = np.sqrt(2 * offsets.var((1, 2), keepdims=True))
        arrays = {
            "points": camera.unproject(uv, np.exp(crops.log_z[n, v, u]) / unit, crops.intrinsics[n]),
            "center": crops.center[n] / unit[..., None],
            "shape_basis": np.dstack((offsets / crops.intrinsics[n, :1], crops.rounding[n, v, u])),
            "light_basis": np.dstack((np.ones(u.shape), offsets / spread)),
            "templates": np.stack(templates, 1),
            "targets": targets,
            "weight": crops.interior[first].sum((1, 2))[:, None] / (POINTS * CORRELATED),
            "flow_ends": uv + crops.flow[n, v, u],
            "mask_ends": offsets + camera.project(crops.center[n + 1], crops.intrinsics[n + 1]),
            "next_from_this": next_from_this,
            "intrinsics": crops.intrinsics[n + 1],
        }
        return cls(**{name: torch.from_numpy(array).float() for name, array in arrays.items()})

    def __getitem__(self, some: Tensor) -> "_Pairs":
        return _Pairs(**{name: tensor[some] for name, tensor in vars(self).items()})

    def fit(self, ends: Float[Tensor, "B N 2"]) -> Unknowns:
        """The motion that takes most points to these pixel coordinates."""

        def linearize(unknowns: Unknowns) -> solver.Term:
            uv, jacobian = self.project(unknowns)
            scale = (ends - uv).norm(dim=-1).median(-1, keepdim=True).values + 0.1
            jacobian = torch.nn.functional.pad(jacobian, (0, 3))
            return solver.Term(residual=ends - uv, jacobian=jacobian, weight=20 / POINTS, scale=scale)

        return _solve(torch.zeros(len(ends), len(PRIOR)), linearize)

    def align(self, start: Unknowns, fine: bool) -> Unknowns:
        """The motion near this one at which the images agree best."""
        template = self.templates[:, int(fine)]
        by_light = -template[..., :1] * self.light_basis[:, :, None]

        def linearize(unknowns: Unknowns) -> solver.Term:
            uv, jacobian = self.project(unknowns)
            residual, inside = self._residual(uv, unknowns, fine)
            noise = residual.square().mean(-1).median(-1, keepdim=True).values.clamp(min=1)
            jacobian = torch.cat((template[..., 1:] @ jacobian, by_light), -1)
            weight = (inside + 0.02) * self.weight / noise
            return solver.Term(residual=residual, jacobian=jacobian, weight=weight, scale=2 * noise.sqrt())

        return _solve(start, linearize)

    def evaluate(self, uv: Float[Tensor, "B N 2"], unknowns: Unknowns, fine: bool) -> tuple[Tensor, Tensor, Tensor]:
        """If the points end there: a robust photometric cost, the residual over the contrast, and the share outside the mask."""
        residual, inside = self._residual(uv, unknowns, fine)
        squared, contrast = residual.square().mean(-1), self.templates[:, int(fine), ..., 0].var(1).mean(-1)
        return (squared + 4).log().mean(-1), (squared.median(-1).values / (contrast + 1)).sqrt(), 1 - inside.mean(-1)

    def project(self, unknowns: Unknowns) -> tuple[Float[Tensor, "B N 2"], Float[Tensor, "B N 2 9"]]:
        """Where the later frames show the points, and the Jacobian by motion and shape."""
        rotated = torch.linalg.matrix_exp(torch.linalg.cross(unknowns[:, None, 3:6], torch.eye(3)[None]))
        arms = (self.points * (1 + self.shape_basis @ unknowns[:, 6:9, None]) - self.center) @ rotated
        rotation, translation = self.next_from_this[:, :3, :3], self.next_from_this[:, None, :3, 3]
        p_next = (arms + self.center + unknowns[:, None, :3]) @ rotation.mT + translation
        by_point = camera.projection_jacobian(p_next, self.intrinsics, NEAR)
        by_translation = (by_point.flatten(1, 2) @ rotation).view_as(by_point)
        by_rotation = torch.linalg.cross(arms[:, :, None], by_translation)
        by_shape = by_translation @ (self.points @ rotated)[..., None] * self.shape_basis[:, :, None]
        return camera.project(p_next, self.intrinsics, NEAR), torch.cat((by_translation, by_rotation, by_shape), -1)

    def _residual(self, uv: Float[Tensor, "B N 2"], unknowns: Unknowns, fine: bool) -> tuple[Tensor, Tensor]:
        """The difference of colors, and how far each point is inside the later mask: 0 to 1."""
        found = warp.sample(self.targets[:, int(fine)], uv, mode="bicubic" if fine else "bilinear")
        expected = self.templates[:, int(fine), ..., 0] * (1 + self.light_basis @ unknowns[:, 9:, None])
        return expected - found[..., :3], found[..., 3].square()


def _solve(start: Unknowns, linearize: Callable[[Unknowns], solver.Term]) -> Unknowns:
    def terms(unknowns: Unknowns) -> tuple[solver.Term, solver.Term]:
        prior = solver.Term(residual=-(unknowns / PRIOR)[:, None], jacobian=torch.diag(1 / PRIOR)[None])
        return linearize(unknowns), prior

    return solver.solve(start, terms, lambda unknowns, step: unknowns + step.float(), ITERATIONS)

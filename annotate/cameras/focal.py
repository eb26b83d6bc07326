"""The prior on the focal length, and the decision whether bundle adjustment may override it."""

import math
from dataclasses import dataclass, replace

from . import bundle
from .bundle import Fit, Problem, Solve, State

DEFAULT_FOCAL = 0.9
"""The focal length in long sides when nothing is known: a field of view of 58 degrees."""
REL_SIGMA = {"given": None, "network": 0.1, "prior": 0.3}
"""The relative standard deviation of a focal length from each source."""
SIGMA_INFLATION = 8.0
"""The factor on standard deviations from the normal equations, which ignore that neighboring pixels share their flow errors."""


@dataclass(frozen=True)
class Focal:
    px: float
    source: str
    """Where the focal length comes from, as in `Cameras.focal_source`."""
    rel_sigma: float | None

    @classmethod
    def known(cls, given_px: float | None, network_px: float | None, long_side: int) -> "Focal":
        """The best prior: a given focal length, else a network's, else the default."""
        source = "given" if given_px else "network" if network_px else "prior"
        return cls(given_px or network_px or DEFAULT_FOCAL * long_side, source, REL_SIGMA[source])

    @property
    def is_given(self) -> bool:
        return self.rel_sigma is None

    def free_in(self, how: Solve) -> Solve:
        """Frees the focal length in these settings, unless it is given. The prior only keeps it from collapsing."""
        return how if self.rel_sigma is None else replace(how, focal_prior=(math.log(self.px), 2 * self.rel_sigma))

    def solve(self, problem: Problem, state: State, how: Solve) -> tuple[State, Fit, "Focal"]:
        """Self-calibrates the focal length if the flow constrains it better than the prior does; otherwise solves with it fixed."""
        if self.rel_sigma is not None:
            prior = math.log(self.px), self.rel_sigma / SIGMA_INFLATION
            free, fit = bundle.solve(problem, state, replace(how, focal_prior=prior))
            rel_sigma = SIGMA_INFLATION * fit.focal_std
            if 2 * rel_sigma**2 < self.rel_sigma**2:
                return free, fit, Focal(free.focal, "self_calibrated", rel_sigma)
        return *bundle.solve(problem, _set_focal(state, self.px), how), self


def _set_focal(state: State, focal_px: float) -> State:
    """The state with another focal length. Forward translation is scaled with it, so that the image expands as before."""
    translation = state.translation.clone()
    translation[:, 2] *= focal_px / state.focal
    return replace(state, log_focal=state.log_focal + math.log(focal_px / state.focal), translation=translation)

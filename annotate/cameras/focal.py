"""The prior on the focal length, and the decision whether bundle adjustment may override it."""

import math
from dataclasses import dataclass, replace

from . import bundle
from .bundle import Fit, Problem, SolverSettings, State

DEFAULT_FOCAL = 0.9
"""The focal length in long sides when nothing is known: a field of view of 58 degrees."""
REL_SIGMA = {"given": None, "network": 0.1, "prior": 0.3}
"""The relative standard deviation of a focal length from each source."""
SIGMA_INFLATION = 8.0
"""The factor on the solver's standard deviations, which ignore that neighboring pixels share their flow errors."""


@dataclass(frozen=True)
class Focal:
    """A focal length in pixels with its source and uncertainty, which serves as a prior for bundle adjustment."""

    px: float
    source: str
    """Where the focal length comes from, as in `Cameras.focal_source`."""
    rel_sigma: float | None
    """The relative standard deviation, or None for a given focal length, which is never optimized."""

    @classmethod
    def choose_prior(cls, given_px: float | None, network_px: float | None, long_side: int) -> "Focal":
        """Chooses the prior on the focal length: a given value, else a depth network's prediction, else the default."""
        if given_px:
            return cls(given_px, "given", REL_SIGMA["given"])
        if network_px:
            return cls(network_px, "network", REL_SIGMA["network"])
        return cls(DEFAULT_FOCAL * long_side, "prior", REL_SIGMA["prior"])

    @property
    def is_given(self) -> bool:
        return self.rel_sigma is None

    def free_in(self, settings: SolverSettings) -> SolverSettings:
        """Returns bundle adjustment settings in which the focal length is optimized too, unless it is known.

        The current focal length serves as a weak prior, which only keeps the estimate from collapsing.
        """
        if self.rel_sigma is None:
            return settings
        return replace(settings, focal_prior=(math.log(self.px), 2 * self.rel_sigma))

    def solve(self, problem: Problem, state: State, settings: SolverSettings) -> tuple[State, Fit, "Focal"]:
        """Runs bundle adjustment, and estimates the focal length along with the cameras if that is reliable.

        If the optical flow constrains the focal length less than the prior (`self`) does, it stays fixed at the prior.
        Returns the solver's state, its fit, and the final focal length.
        """
        if self.rel_sigma is not None:
            prior = math.log(self.px), self.rel_sigma / SIGMA_INFLATION
            calibrated, fit = bundle.solve(problem, state, replace(settings, focal_prior=prior))
            rel_sigma = SIGMA_INFLATION * fit.focal_std
            if 2 * rel_sigma**2 < self.rel_sigma**2:
                return calibrated, fit, Focal(calibrated.focal, "self_calibrated", rel_sigma)
        return *bundle.solve(problem, _set_focal(state, self.px), settings), self


def _set_focal(state: State, focal_px: float) -> State:
    """Changes a state's focal length, and scales its forward translation so that the image expands as before."""
    translation = state.translation.clone()
    translation[:, 2] *= focal_px / state.focal
    return replace(state, log_focal=state.log_focal + math.log(focal_px / state.focal), translation=translation)

"""Chooses a clip's focal length from all evidence on it, and states how certain it is.

A calibration from the user always wins. Otherwise the file's metadata, straight lines and a depth network give a prior,
which the camera's motion may correct. The default guess is used only if none of the three says anything.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from jaxtyping import Float64

from ....shared.clip import DEFAULT_FOCAL, GUESSED_FOCAL_SIGMA, AnnotatedClip
from ....shared.errors import report_unread
from ...labels import Inputs
from ..geometry import bundle
from ..geometry.bundle import Fit, Problem, SolverSettings, State
from . import lines

REL_SIGMA = {"network": 0.1, "prior": GUESSED_FOCAL_SIGMA}
"""The relative standard deviation of a focal length from each source that does not state its own."""
WEAK_FOCAL = 0.15
"""The relative standard deviation above which a focal length is little more than a guess."""
_VOTES = {"self_calibrated": 2, "network": 1, "metadata": 1, "lines": 1}
"""How much each source counts in a contradiction. Only the motion measures these very frames without an assumption.

If the votes are tied, the earliest of these sources gives the value.
"""
MAX_TAG_ERROR = 0.25
"""A stated focal length that is farther from the result, in its logarithm, is wrong rather than imprecise."""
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
    evidence: tuple["Focal", ...] = ()
    """The sources among which this one was chosen."""

    @classmethod
    def choose_prior(cls, clip: Inputs, scale: float = 1.0) -> "Focal":
        """Returns what is known about a clip's focal length before its motion is solved, times `scale`."""
        if clip.known_intrinsics is not None:
            return cls(scale * float(clip.known_intrinsics[0]), "given", None)

        evidence = []
        if (stated := clip.stated_focal) is not None:
            evidence.append(cls(scale * stated.px, "metadata", stated.rel_sigma))
        if from_lines := lines.estimate_focal(clip.rgb, clip.fixed_in_image):
            px, rel_sigma = from_lines
            rel_sigma = min(rel_sigma, GUESSED_FOCAL_SIGMA)  # weak evidence leaves us no less certain than none
            evidence.append(cls(scale * px, "lines", rel_sigma))
        if clip.raw_depth is not None and clip.raw_depth.focal_px:
            evidence.append(cls(scale * clip.raw_depth.focal_px, "network", REL_SIGMA["network"]))
        guess = cls(scale * (DEFAULT_FOCAL * max(clip.shape[1:])), "prior", GUESSED_FOCAL_SIGMA)
        return choose(evidence) if evidence else guess

    @property
    def is_given(self) -> bool:
        return self.rel_sigma is None

    @property
    def is_guess(self) -> bool:
        """Whether this is the default guess, or no more certain than that."""
        return self.rel_sigma is not None and self.rel_sigma >= GUESSED_FOCAL_SIGMA

    def free_in(self, settings: SolverSettings) -> SolverSettings:
        """Returns bundle adjustment settings in which the focal length is optimized too, unless it is known.

        The current focal length serves as a weak prior, which only keeps the estimate from collapsing.
        """
        if self.rel_sigma is None:
            return settings
        return replace(settings, focal_prior=(math.log(self.px), 2 * self.rel_sigma))

    def during_zoom(self, ratio: float) -> "Focal":
        """Returns the mean focal length of a clip that zooms by `ratio`. A tag may describe any of its frames."""
        if self.source != "metadata" or self.rel_sigma is None:
            return self
        return replace(self, rel_sigma=math.hypot(self.rel_sigma, math.log(ratio) / 2))

    @classmethod
    def of_zoom(cls, px: float) -> "Focal":
        """Returns the mean focal length that fits a pan and zoom on a tripod. It is as uncertain as a guess."""
        return cls(px, "self_calibrated", GUESSED_FOCAL_SIGMA)

    def solve(self, problem: Problem, state: State, settings: SolverSettings) -> tuple[State, Fit, "Focal"]:
        """Runs bundle adjustment, and weighs the focal length that the motion shows against the prior (`self`).

        Returns the solver's state, its fit, and the final focal length.
        """
        focal = self
        if self.rel_sigma is not None:
            weak_prior = math.log(self.px), GUESSED_FOCAL_SIGMA / SIGMA_INFLATION
            calibrated, fit = bundle.solve(problem, state, replace(settings, focal_prior=weak_prior))
            rel_sigma = measure_sigma(fit)
            motion_share = 1 - (rel_sigma / GUESSED_FOCAL_SIGMA) ** 2
            if motion_share > 0.5 and self.is_guess and not self.evidence:
                return calibrated, fit, Focal(calibrated.focal, "self_calibrated", rel_sigma)
            if motion_share > 0.5:
                # The weak prior is taken out again, so that `self` does not count twice.
                motion_px = self.px * (calibrated.focal / self.px) ** (1 / motion_share)
                motion = Focal(motion_px, "self_calibrated", rel_sigma / math.sqrt(motion_share))
                focal = choose([*(self.evidence or [self]), motion])
                state = calibrated if focal.source == motion.source else state
        return *bundle.solve(problem, _set_focal(state, focal.px), settings), focal


def calibrate[ClipT: AnnotatedClip](clip: ClipT, horizontal_fov_deg: float | None) -> ClipT:
    """Gives a clip the intrinsics of the recipe's field of view, unless it came with a calibration of its own."""
    if clip.known_intrinsics is not None or horizontal_fov_deg is None:
        return clip
    _, height, width = clip.shape
    if (source := clip.source_map) is not None:  # the angle is that of the source frame, which the clip may crop
        intrinsics = source.clip_intrinsics(source.intrinsics_of_fov(horizontal_fov_deg), (height, width))
    else:
        focal_px = width / 2 / math.tan(math.radians(horizontal_fov_deg) / 2)
        intrinsics = np.array([focal_px, focal_px, width / 2, height / 2])
    return replace(clip, known_intrinsics=intrinsics)


def choose(evidence: Sequence[Focal]) -> Focal:
    """Returns the most precise source that the others do not refute.

    A tag or a network may be exact, and the other sources would only add their errors. The motion is always noisy, so
    it is averaged with the sources that agree if it wins, and it never wins if it is little more than a guess.

    Two sources contradict each other if they differ by more than twice their deviation, and then the one with more
    support refutes the other. If a contradiction remains, the result is a guess whose deviation covers all sides.
    """
    log_px = np.log([focal.px for focal in evidence])
    sigmas = np.array([focal.rel_sigma for focal in evidence], float)
    distances = np.abs(log_px - log_px[:, None])
    contradicts = distances > 2 * np.hypot(sigmas, sigmas[:, None])
    support = ~contradicts @ np.array([_VOTES[focal.source] for focal in evidence])
    is_refuted = (contradicts & (support > support[:, None])).any(1)
    remaining: list[int] = np.flatnonzero(~is_refuted).tolist()

    if contradicts[np.ix_(remaining, remaining)].any():
        best = min(remaining, key=lambda index: list(_VOTES).index(evidence[index].source))
        rel_sigma = math.hypot(GUESSED_FOCAL_SIGMA, distances[best, remaining].max() / 2)
        return replace(evidence[best], rel_sigma=rel_sigma, evidence=tuple(evidence))

    is_weak = sigmas > WEAK_FOCAL
    is_motion = [focal.source == "self_calibrated" for focal in evidence]
    best = min(remaining, key=lambda index: (is_motion[index] and is_weak[index], sigmas[index]))
    if not is_motion[best]:
        farthest = (distances[best] * ~is_weak)[remaining].max()  # that source may be the exact one
        return replace(evidence[best], rel_sigma=float(max(sigmas[best], farthest / 2)), evidence=tuple(evidence))
    mean, precision = np.average(log_px[remaining], weights=sigmas[remaining] ** -2, returned=True)
    return Focal(math.exp(mean), evidence[best].source, float(precision**-0.5))


def warn_if_tag_is_refuted(clip: Inputs, source: str, focals_px: Float64[np.ndarray, " T"]) -> None:
    """Warns if `source` gives every frame a focal length that is far from the one that the video's metadata states."""
    if clip.stated_focal is None or source in ("given", "metadata"):
        return
    if np.abs(np.log(focals_px / clip.stated_focal.px)).min() > MAX_TAG_ERROR:
        report_unread(
            f"{clip.source}: the frames suggest another focal length than the metadata states, as after a crop or a "
            "zoom, so the metadata is not used. If you know the lens, give its calibration in a list of videos."
        )


def measure_sigma(fit: Fit) -> float:
    """Returns the relative standard deviation of a focal length that bundle adjustment has estimated."""
    return SIGMA_INFLATION * fit.focal_std


def _set_focal(state: State, focal_px: float) -> State:
    """Changes a state's focal length, and scales its forward translation so that the image expands as before."""
    translation = state.translation.clone()
    translation[:, 2] *= focal_px / state.focal
    return replace(state, log_focal=state.log_focal + math.log(focal_px / state.focal), translation=translation)

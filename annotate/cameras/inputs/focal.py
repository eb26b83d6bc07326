"""Combines all evidence on a clip's focal length by its precision.

A calibration from the user always wins. Otherwise the file's metadata, straight lines and a depth network give a prior,
which the camera's motion may correct. The default guess is used only if none of the three says anything.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TypeVar

import numpy as np

from ....shared.clip import AnnotatedClip, Cameras
from ....shared.errors import report_unread
from ...labels import Inputs
from ..geometry import bundle
from ..geometry.bundle import Fit, Problem, SolverSettings, State
from . import lines

ClipT = TypeVar("ClipT", bound=AnnotatedClip)

DEFAULT_FOCAL, _GUESS_SIGMA = 0.9, 0.3
"""The guessed focal length in long sides, which is a field of view of 58 degrees, and its relative deviation."""
REL_SIGMA = {"network": 0.1, "prior": _GUESS_SIGMA}
"""The relative standard deviation of a focal length from each source that does not state its own."""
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

    @classmethod
    def choose_prior(cls, clip: Inputs, scale: float = 1.0) -> "Focal":
        """Returns what is known about a clip's focal length before its motion is solved, times `scale`."""
        if clip.known_intrinsics is not None:
            return cls(scale * float(clip.known_intrinsics[0]), "given", None)

        evidence = []
        if (stated := clip.stated_focal) is not None:
            evidence.append(cls(stated.px, "metadata", stated.rel_sigma))
        if from_lines := lines.estimate_focal(clip.rgb, clip.fixed_in_image):
            evidence.append(cls(from_lines[0], "lines", from_lines[1]))
        if clip.raw_depth is not None and clip.raw_depth.focal_px:
            evidence.append(cls(clip.raw_depth.focal_px, "network", REL_SIGMA["network"]))
        prior = combine(evidence) if evidence else cls(DEFAULT_FOCAL * max(clip.shape[1:]), "prior", _GUESS_SIGMA)
        return replace(prior, px=scale * prior.px)

    @property
    def is_given(self) -> bool:
        return self.rel_sigma is None

    @property
    def is_guess(self) -> bool:
        """Whether this is the default guess, or no more certain than that."""
        return self.rel_sigma is not None and self.rel_sigma >= _GUESS_SIGMA

    def free_in(self, settings: SolverSettings) -> SolverSettings:
        """Returns bundle adjustment settings in which the focal length is optimized too, unless it is known.

        The current focal length serves as a weak prior, which only keeps the estimate from collapsing.
        """
        if self.rel_sigma is None:
            return settings
        return replace(settings, focal_prior=(math.log(self.px), 2 * self.rel_sigma))

    def corrected_by(self, motion: "Focal") -> "Focal":
        """Combines this prior with the focal length that the camera's motion shows.

        A less precise estimate that agrees would only add its bias. One that is far away refutes the prior, which then
        belongs to other pixels, such as those before a crop.
        """
        assert self.rel_sigma is not None
        assert motion.rel_sigma is not None
        change = abs(math.log(motion.px / self.px))
        if change > max(MAX_TAG_ERROR, 2.5 * math.hypot(self.rel_sigma, motion.rel_sigma)):
            return motion
        if motion.rel_sigma > self.rel_sigma and change < 2 * motion.rel_sigma:
            return self
        return combine([self, motion])

    @classmethod
    def of_zoom(cls, px: float) -> "Focal":
        """Returns the mean focal length that fits a pan and zoom on a tripod. It is as uncertain as a guess."""
        return cls(px, "self_calibrated", _GUESS_SIGMA)

    def solve(self, problem: Problem, state: State, settings: SolverSettings) -> tuple[State, Fit, "Focal"]:
        """Runs bundle adjustment, and combines the focal length that the motion shows with the prior (`self`).

        Returns the solver's state, its fit, and the final focal length.
        """
        focal = self
        if self.rel_sigma is not None:
            weak_prior = math.log(self.px), _GUESS_SIGMA / SIGMA_INFLATION
            calibrated, fit = bundle.solve(problem, state, replace(settings, focal_prior=weak_prior))
            rel_sigma = measure_sigma(fit)
            motion_share = 1 - (rel_sigma / _GUESS_SIGMA) ** 2
            if motion_share > 0.5 and self.is_guess:
                return calibrated, fit, Focal(calibrated.focal, "self_calibrated", rel_sigma)
            if motion_share > 0.5:
                # The weak prior is taken out again, so that `self` does not count twice.
                motion_px = self.px * (calibrated.focal / self.px) ** (1 / motion_share)
                focal = self.corrected_by(Focal(motion_px, "self_calibrated", rel_sigma / math.sqrt(motion_share)))
                state = state if focal is self else calibrated
        return *bundle.solve(problem, _set_focal(state, focal.px), settings), focal


def calibrate(clip: ClipT, horizontal_fov_deg: float | None) -> ClipT:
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


def combine(evidence: Sequence[Focal]) -> Focal:
    """Averages independent estimates by their precision, and names the most precise one as the source.

    If they disagree by more than their deviations explain, the result's deviation grows in proportion.
    """
    log_px = np.log([focal.px for focal in evidence])
    precision = np.array([focal.rel_sigma for focal in evidence], float) ** -2
    mean = np.average(log_px, weights=precision)
    disagreement = precision @ (log_px - mean) ** 2 / max(len(evidence) - 1, 1)
    rel_sigma = math.sqrt(max(disagreement, 1) / precision.sum())
    return Focal(math.exp(mean), evidence[int(precision.argmax())].source, rel_sigma)


def warn_if_tag_is_refuted(clip: Inputs, cameras: Cameras) -> None:
    """Warns if every frame's focal length is far from the one that the video's metadata states."""
    if clip.stated_focal is None or cameras.focal_source in ("given", "metadata"):
        return
    if np.abs(np.log(cameras.intrinsics[:, 0] / clip.stated_focal.px)).min() > MAX_TAG_ERROR:
        report_unread(
            f"{clip.source}: the frames show another focal length than the metadata states, as after a crop. "
            "The frames decide. If you know the lens, give its calibration in a list of videos."
        )


def measure_sigma(fit: Fit) -> float:
    """Returns the relative standard deviation of a focal length that bundle adjustment has estimated."""
    return SIGMA_INFLATION * fit.focal_std


def _set_focal(state: State, focal_px: float) -> State:
    """Changes a state's focal length, and scales its forward translation so that the image expands as before."""
    translation = state.translation.clone()
    translation[:, 2] *= focal_px / state.focal
    return replace(state, log_focal=state.log_focal + math.log(focal_px / state.focal), translation=translation)

"""The inputs of camera estimation: keyframes, the flow between them at grid points, and each point's weight."""

from dataclasses import dataclass, replace
from functools import cached_property

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, Float32, Int64, Shaped
from torch import Tensor

from ....shared.clip import AnnotatedClip
from ....shared.geometry import stacks
from ...annotator import FlowModel
from ...flow.pairs import PairFlows
from ...flow.workspace import Workspace
from ..geometry import keyframes, residuals
from ..geometry.bundle import Problem, SolverSettings, State
from ..geometry.shutter import MIN_SHAKE_PX, Shutter, fit_readout, measure_turn_rates, reads_columns
from . import rough_depth, world

LONG_SIDE_PX = 384
"""The working size at which thresholds in pixels hold. Stages that use the same size share their flow."""
COARSE, FINE = 20, 40
"""The number of points along the long side of the coarse and of the fine grid."""
MOVABLE_WEIGHT = 0.003
"""The weight of instances that can move. It is not 0, because they may be all that a frame shows."""
SMEAR_PX = 6
"""The distance, in pixels, over which flow spreads the motion of an object or an overlay beyond its mask."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Views:
    """The inputs of camera estimation: a clip's optical flow, pixel weights and, optionally, predicted depth.

    The flow (`pairs`) is downscaled, and all coordinates are in pixels of that resolution.
    """

    pairs: PairFlows
    weight: Float32[np.ndarray, "T h w"] | None = None
    """How much each pixel counts, 0 to 1; None: all alike."""
    is_textured: Bool[np.ndarray, "T h w"] | None = None
    """If given, only flow that starts and ends at these pixels counts."""
    prior: Float32[np.ndarray, "T h2 w2"] | None = None
    """A network's inverse depth; 0 where it is not known."""
    known_intrinsics: Float[np.ndarray, "*frames 4"] | None = None
    """The intrinsics of the clip or of each frame, from which the flow is converted to the solver's centered camera."""
    reads_columns: bool = False
    """Whether a rolling shutter would run along the frames' width."""
    shutter: tuple[Shutter, float] | None = None
    """A rolling shutter that is removed from the flow, and the focal length with which it was estimated."""
    blocked_frames: frozenset[int] = frozenset()
    """The frames that an object fills, whose poses can only be interpolated."""
    has_attached: bool = False
    """Whether something that travels with the camera, such as a car's hood, was masked out. The camera then moves."""
    device: str = "cpu"

    @classmethod
    def of(cls, clip: AnnotatedClip, flow: FlowModel, long_side_px: int, device: str = "cpu") -> "Views":
        """Prepares a clip for camera estimation: chooses keyframes, weights the pixels, and interpolates network depth.

        Overlays such as subtitles get no weight, and objects that may move get very little.
        """
        workspace = Workspace.of(clip.rgb, flow)
        pairs = keyframes.with_keyframes(clip.rgb, workspace, long_side_px)
        movable = None
        if clip.motion:
            movable = clip.motion.dynamic
        elif clip.instances:
            movable = clip.instances.ids > 0

        weight = None
        kernel = np.ones((2 * SMEAR_PX + 1,) * 2, np.uint8)
        for masks, mask_weight in ((movable, MOVABLE_WEIGHT), (clip.overlay, 0.0)):
            if masks is not None and masks.any():
                grown = np.stack(
                    [cv2.dilate(mask.view(np.uint8), kernel) for mask in stacks.resized_mask(masks, pairs.size)]
                )
                weight = np.where(grown, np.float32(mask_weight), np.float32(1) if weight is None else weight)

        raw = clip.raw_depth
        prior = None
        if raw is not None and raw.valid.any() and clip.flow is not None:
            prior = rough_depth.inverse_depth(
                raw, workspace.follow(clip.flow).reduced(), stacks.size_within(pairs.size, (2 * FINE) ** 2)
            )
        return cls(pairs=pairs, weight=weight, prior=prior, reads_columns=reads_columns(clip), device=device)

    def without(self, region: Shaped[np.ndarray, "T rows columns"]) -> "Views":
        """Returns a copy with no weight on a region of each frame. The region's masks may be soft, and of any size."""
        kept = stacks.resized(1 - region.astype(np.float32), self.pairs.size, cv2.INTER_NEAREST_EXACT)
        return replace(self, weight=kept if self.weight is None else self.weight * kept)

    def find_readout(self, world_from_cam: Float[np.ndarray, "T 4 4"], state: State, settings: SolverSettings) -> float:
        """Returns the readout time of a rolling shutter. It is 0 unless the camera shakes, and the flow shows one."""
        turn_rates = measure_turn_rates(world_from_cam)
        if state.focal * turn_rates.std(0).norm() < MIN_SHAKE_PX:
            return 0.0
        start = Shutter(reads_columns=self.reads_columns, turn_rates=turn_rates[self.keys])
        return fit_readout(self.coarse, state, start, settings)

    def with_shutter(self, readout: float, world_from_cam: Float[np.ndarray, "T 4 4"], focal_px: float) -> "Views":
        """Returns a copy whose flow is that of a global shutter, for a camera with these poses and readout time."""
        turn_rates = measure_turn_rates(world_from_cam)
        shutter = Shutter(readout=readout, reads_columns=self.reads_columns, turn_rates=turn_rates)
        return replace(self, shutter=(shutter, focal_px))

    def measure_lead(
        self, problem: Problem, first: Float[Tensor, "*keyframes N"], second: Float[Tensor, "*keyframes N"]
    ) -> float:
        """Measures how much more the `first` part of a grid looks like the static world than the `second` part.

        A part leads if it is larger, reaches the border, lies farther away, and is no object that can move.
        """
        immovable = None if self.weight is None else problem.to_maps(self.at_points(self.weight, self.keys, problem))
        parts = problem.to_maps(first), problem.to_maps(second)
        return world.measure_lead(*parts, nearness=problem.prior_maps, immovable=immovable)

    @property
    def is_static(self) -> bool:
        """Whether the flow shows a camera that stands still, and nothing travels with it."""
        return not self.has_attached and residuals.is_static(self.far)

    @property
    def keys(self) -> list[int]:
        """The frame numbers of the keyframes."""
        return self.pairs.keyframes

    @property
    def edges(self) -> Int64[np.ndarray, "E 2"]:
        return self.pairs.keyframe_edges

    @cached_property
    def coarse(self) -> Problem:
        return self.problem(self.keys, self.edges, COARSE)

    @cached_property
    def fine(self) -> Problem:
        return self.problem(self.keys, self.edges, FINE)

    @cached_property
    def far(self) -> Problem:
        """The coarse problem with only the edges that skip a keyframe, if there are any.

        It is used to judge solutions.
        """
        return self.coarse.only(residuals.find_long_edges(self.coarse))

    def problem(self, frames: list[int], edges: Int64[np.ndarray, "E 2"], long_side_points: int) -> Problem:
        """Builds the bundle adjustment problem for the frame pairs `edges`, with the pixel weights and the depth prior.

        `edges` holds indices into `frames`. The grid has `long_side_points` points along the image's long side.
        """
        problem = keyframes.make_problem(self.pairs, frames, edges, long_side_points, self.known_intrinsics)
        if self.weight is not None:
            weight = self.at_points(self.weight, frames, problem)
            problem = replace(problem, weight=problem.weight * weight[problem.edges[:, 0]])
        if self.is_textured is not None:
            starts_well = self.at_points(self.is_textured, frames, problem)[problem.edges[:, 0]]
            column, row = (
                problem.target.numpy().clip(0, np.array(self.pairs.size[::-1]) - 1).astype(int).transpose(2, 0, 1)
            )
            ends_well = torch.from_numpy(self.is_textured[np.array(frames)[edges[:, 1:]], row, column])
            problem = replace(problem, weight=problem.weight * (starts_well & ends_well))
        if self.prior is not None:
            problem = replace(problem, prior=self.at_points(self.prior, frames, problem))
        if self.shutter is not None:
            shutter, focal_px = self.shutter
            problem = shutter.only(frames).correct(problem, focal_px)
        return problem.to(self.device)

    def at_points(
        self, maps: Shaped[np.ndarray, "T h w"], frames: list[int], problem: Problem
    ) -> Shaped[Tensor, "K N"]:
        """Samples per-frame maps of any resolution at the problem's grid points."""
        scale = np.array(maps.shape[:0:-1]) / self.pairs.size[::-1]
        column, row = (problem.points.cpu().numpy() * scale).astype(int).T
        return torch.from_numpy(maps[np.array(frames)[:, None], row, column])

"""All annotators of a recipe, applied to a clip one after the other."""

import cv2
import numpy as np
import torch
from jaxtyping import Int64, UInt8

from annotate import weights
from annotate.annotator import Annotate, FlowModel, PairFlow, Start
from annotate.depth import alignment
from annotate.flow import slots as flow_slots
from annotate.flow.pairs import PairFlows
from curate import measure
from pipelines.recipes import AnnotateRecipe
from shared.clip import AnnotatedClip, Cameras, Clip
from shared.clock import Clock

_TRIAL_SHAPE = (5, 128, 192)
"""Frames, height and width: the smallest clip that every network accepts."""


class Chain:
    """The loaded annotators of a recipe, in the order in which they need each other's labels."""

    def __init__(self, recipe: AnnotateRecipe, threads: int) -> None:
        torch.set_num_threads(threads)
        self._recipe = recipe
        self.licences = {annotator.terms() for annotator in recipe.annotators}
        self._flow: FlowModel = RetryingFlow(recipe.flow.load())
        self._cameras, self._depth, self._motion = recipe.cameras.load(), recipe.depth.load(), recipe.motion.load()
        self._objects = recipe.motion.load_objects()

    def __call__(self, clip: AnnotatedClip, clock: Clock) -> AnnotatedClip:
        flow = PairFlows.of(clip.rgb, self._flow)  # annotators need overlapping pairs: each is computed once
        clip = flow_slots.fill_flow(clip, flow)
        clock.lap("flow")
        for name, annotate in self._stages(clip).items():
            clip = annotate(clip, flow)
            clock.lap(name)
        clip = clip.with_(scores=measure.scores(clip))
        clock.lap("scores")
        return clip

    def _stages(self, clip: AnnotatedClip) -> dict[str, Annotate]:
        """Cameras before depth that is computed from them; after other depth, because they can use its focal length."""
        stages: dict[str, Annotate] = {"cameras": self._cameras, "depth": self._depth}
        if clip.depth is None and not self._recipe.depth.needs_cameras:
            stages = {"depth": self._depth, "cameras": self._cameras}
        if self._objects is not None:
            stages["objects"] = self._objects
        if clip.depth is None or clip.cameras is None:  # both from one data set or run are in one unit
            stages["world"] = alignment.join
        return stages | {"motion": self._motion}

    def trial(self) -> None:
        """Run all annotators on a small synthetic clip, so that errors of the set-up show before real clips are annotated.

        Not if nothing has to be set up. Raises ValueError, one sentence, with the annotator's name.
        """
        if not any(weights.needed(self._recipe)) and all(a.sure and not a.gpus for a in self._recipe.annotators):
            return
        clip, clock = trial_clip(), Clock()
        if not self._recipe.cameras.tries_small:
            clip = clip.with_(cameras=_still_cameras(clip))
        try:
            self(clip, clock)
        except Exception as error:
            stage = next(name for name in ("flow", *self._stages(clip), "scores") if name not in clock.wall)
            kind = getattr(getattr(self._recipe, stage, None), "kind", "")
            name = f"{stage} ({kind})" if kind else stage
            raise ValueError(
                f"{name}: fails on a trial of {len(clip.rgb)} frames: {type(error).__name__}: {error}"
            ) from error


class RetryingFlow:
    """A flow model that tries again with half of the pairs when the GPU runs out of memory. The result is the same."""

    def __init__(self, model: FlowModel) -> None:
        self._model, self.source = model, model.source
        self.takes_start = getattr(model, "takes_start", False)

    def __call__(self, rgb: UInt8[np.ndarray, "T H W 3"], pairs: Int64[np.ndarray, "N 2"], *start: Start) -> PairFlow:
        try:
            return self._model(rgb, pairs, *start)
        except torch.OutOfMemoryError:
            if len(pairs) == 1:
                raise
        torch.cuda.empty_cache()  # after the handler: its traceback keeps the tensors that did not fit
        half = len(pairs) // 2
        first, second = self(rgb, pairs[:half], *start), self(rgb, pairs[half:], *start)
        uncertainty = None
        if first.uncertainty is not None and second.uncertainty is not None:
            uncertainty = np.concatenate([first.uncertainty, second.uncertainty])
        return PairFlow(flow=np.concatenate([first.flow, second.flow]), uncertainty=uncertainty)


def trial_clip() -> AnnotatedClip:
    """A textured wall that moves by two pixels per frame."""
    frames, height, width = _TRIAL_SHAPE
    coarse = np.random.default_rng(0).integers(0, 255, (height // 3, width // 3, 3), dtype=np.uint8)
    wall = cv2.resize(coarse, (width + 2 * frames, height), interpolation=cv2.INTER_CUBIC)
    rgb = np.stack([wall[:, 2 * number : 2 * number + width] for number in range(frames)])
    return AnnotatedClip.of(Clip(id="0", rgb=rgb, fps=8.0, source="trial", frames=np.arange(frames)))


def _still_cameras(clip: AnnotatedClip) -> Cameras:
    frames, height, width = clip.shape
    intrinsics = np.array([width, width, width / 2, height / 2], np.float64)
    return Cameras(
        world_from_cam=np.tile(np.eye(4), (frames, 1, 1)),
        intrinsics=np.tile(intrinsics, (frames, 1)),
        metric=False,
        degenerate="trial",
        source="trial",
    )

"""What a worker does to a clip: the stages of the recipe's plan, then the scores that `curate` reads."""

import functools
from dataclasses import replace

import cv2
import numpy as np
import torch

from ...annotate.networks import weights
from ...annotate.plan import Plan
from ...annotate.provenance import ReadEarlier
from ...annotate.runner import Runner
from ...curate import measure
from ...shared.clip import AnnotatedClip, Cameras, Clip
from ...shared.errors import InputError
from ...shared.process.clock import Clock
from ..recipes import AnnotateRecipe
from ..self_tests import verdicts
from ..self_tests.trials import Trial
from . import gpu_memory

_TRIAL_SHAPE = (5, 128, 192)
"""Frames, height and width: the smallest clip that every network accepts."""


class Labeler:
    """The loaded annotators of a recipe. Raises InputError if they cannot fit or be loaded, or one fails its self-test."""

    def __init__(self, recipe: AnnotateRecipe, threads: int) -> None:
        torch.set_num_threads(threads)
        gpu_memory.check(recipe)
        # a stage that a self-test has loaded is not loaded again
        plan = Plan(tuple(replace(stage, load=functools.cache(stage.load)) for stage in recipe.plan.stages))
        if not verdicts.is_switched_off():
            for subject in verdicts.subjects(plan, recipe.motion):
                verdicts.require(subject)
        self._recipe = recipe
        self._runner = Runner(plan)

    def __call__(self, clip: AnnotatedClip, clock: Clock, earlier: ReadEarlier | None = None) -> AnnotatedClip:
        clip = self._runner(clip, clock, earlier)
        clip = clip.with_(scores=measure.scores(clip))
        clock.lap("scores")
        return clip

    def licences(self, clip: AnnotatedClip) -> set[str]:
        return self._runner.licences(clip)

    def trial(self) -> None:
        """Run all annotators on a small synthetic clip, so that setup errors appear before real clips are annotated.

        It is skipped if the recipe needs no weights and no GPU, or has passed before. Raises InputError with the stage's name.
        """
        has_own_networks = any(not network.is_pretrained for _, _, network in weights.needed(self._recipe))
        if not has_own_networks and all(a.skip_smoke_test and not a.gpus for a in self._recipe.annotators):
            return
        trial = Trial(self._recipe, self._recipe.plan)
        if trial.has_passed():
            return
        clip = trial_clip()
        if not self._recipe.cameras.supports_smoke_test:
            clip = clip.with_(cameras=_still_cameras(clip))
        try:
            self(clip, Clock())
        except Exception as error:
            name = self._runner.running or "scores"
            raise InputError(
                f"{name}: fails on a trial of {len(clip.rgb)} frames: {type(error).__name__}: {error}"
            ) from error
        trial.remember()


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

"""Labels one clip: runs the stages of the recipe, and then computes the scores that `curate` reads."""

import functools
import math
from collections.abc import Collection
from dataclasses import replace

import cv2
import numpy as np
import torch

from ...annotate.annotator import Annotator
from ...annotate.cameras.inputs.focal import calibrate
from ...annotate.external.annotators import External, StartedModel
from ...annotate.external.time_limits import Workload
from ...annotate.networks import sharing
from ...annotate.plan import Plan
from ...annotate.provenance import ReadEarlier, has_same_labels
from ...annotate.runner import Runner
from ...curate import measure
from ...shared.clip import AnnotatedClip, Cameras, Clip, Instances, RawDepth
from ...shared.errors import InputError
from ...shared.origin import IMPORTED, Origin
from ...shared.process import heartbeat
from ...shared.process.clock import Clock
from ..engine.tasks import StagesNotLoaded
from ..recipes import AnnotateRecipe
from ..self_tests import verdicts
from ..self_tests.trials import Trial
from . import gpu_memory, preflight

_TRIAL_SHAPE = (5, 128, 192)
"""Frames, height and width: the smallest clip that every network accepts."""


class Labeler:
    """Loads the annotators of a recipe, and labels and scores clips with them.

    Loading raises InputError if they do not fit into the GPU, cannot be loaded, or fail a self-test.
    """

    def __init__(
        self, recipe: AnnotateRecipe, threads: int, skipped_stages: Collection[str] = (), copies_per_gpu: int = 1
    ) -> None:
        """Loads the labeling stages of a recipe, after checking licences and GPU memory and testing their networks.

        `skipped_stages` are those whose labels come with the videos. They are left out, unless they are cheap to load.
        `copies_per_gpu` counts the workers that load their own networks onto this one's GPU.
        """
        torch.set_num_threads(threads)
        # Loading a stage without a network costs less than restarting the worker for it later.
        self._skipped = [name for name in skipped_stages if not _needs_no_setup(getattr(recipe, name, None))]

        # The command has not checked the licence of an annotator that it expected to skip.
        preflight.check_annotators(recipe, self._skipped)
        if not sharing.is_loading_proxies():  # otherwise the network process checks its GPU
            gpu_memory.check(recipe, self._skipped, copies_per_gpu)

        # Caching lets the self-tests and the runner share one loaded copy of each stage.
        plan = Plan(tuple(replace(stage, load=functools.cache(stage.load)) for stage in recipe.plan.stages))
        if sharing.is_loading_proxies():
            _load_before_the_networks(plan.without(self._skipped))
        if not verdicts.is_switched_off():
            for subject in verdicts.list_testable_networks(plan.without(self._skipped), recipe.motion):
                verdicts.require(subject)
        self._recipe = recipe
        self._loaded_stages = plan.without(self._skipped).stages
        has_gpu = any(stage.gpus for stage in self._loaded_stages)
        self._runner = Runner(plan, self._skipped, "cuda" if has_gpu and recipe.fleet.geometry == "gpu" else "cpu")

    def __call__(self, clip: AnnotatedClip, clock: Clock, earlier: ReadEarlier | None = None) -> AnnotatedClip:
        """Runs the labeling stages on a clip, and adds the scores that curation uses.

        `earlier` reads the clip's stored labels for reuse. Raises StagesNotLoaded if the clip needs a stage that this
        worker did not load.
        """
        if self._skipped and (unloaded := self._runner.find_unloaded(clip)):
            raise StagesNotLoaded(unloaded)
        if isinstance(self._recipe.depth, External):
            clip = calibrate(clip, self._recipe.horizontal_fov_deg)  # the model may use the intrinsics
        clip = self._runner(clip, clock, earlier)
        heartbeat.report_stage("scores")
        stored = earlier(()) if earlier else None
        known = stored.scores if stored and has_same_labels(clip, stored) else None
        clip = clip.with_(scores=measure.scores(clip, known=known))
        clock.lap("scores")
        return clip

    def licences(self, clip: AnnotatedClip) -> set[str]:
        return self._runner.licences(clip)

    def check_time_limits(self) -> None:
        """Raises InputError if an external model is too slow on this machine to label a clip within the time limits."""
        cut = self._recipe.cut
        workload = Workload(
            frames=cut.frames,
            size=(cut.width, cut.height),
            clip_timeout_s=self._recipe.fleet.clip_timeout_s if heartbeat.has_watchdog() else math.inf,
        )
        for stage in self._loaded_stages:
            if stage.kind == "external" and isinstance(model := stage.load(), StartedModel):
                model.check_time_limits(stage.name, workload)

    def trial(self) -> None:
        """Smoke-tests the loaded annotators on a small synthetic clip, so that setup errors appear early.

        The test is skipped if no annotator needs it (see `Annotator.skip_smoke_test`), or if an earlier pass is cached.
        A failure raises InputError with the stage's name.
        """
        plan = self._recipe.plan.without(self._skipped)
        has_checkpoint_files = any(not network.is_pretrained for stage in plan.stages for network in stage.networks)
        annotators = preflight.used_annotators(self._recipe, self._skipped)
        if not has_checkpoint_files and all(map(_needs_no_setup, annotators)):
            return
        trial = Trial(self._recipe, plan)
        if trial.has_passed():
            return

        # Placeholders replace the labels that real videos would come with.
        skipped = [stage for stage in self._recipe.plan.stages if stage.name in self._skipped]
        given_labels = {label for stage in skipped for label in stage.provides}
        if "instances" in self._skipped:  # a recipe without a detector has no stage of this name
            given_labels.add("instances")
        clip = _add_placeholder_labels(trial_clip(), given_labels)
        # A model's cameras need not fit the flat wall of the trial.
        if not self._recipe.cameras.supports_smoke_test or isinstance(self._recipe.depth, External):
            clip = clip.with_(cameras=_make_static_cameras(clip))

        try:
            self(clip, Clock())
        except Exception as error:
            name = self._runner.running or "scores"
            raise InputError(
                f"{name}: fails on a trial of {len(clip.rgb)} frames: {type(error).__name__}: {error}"
            ) from error
        trial.remember()


def _load_before_the_networks(plan: Plan) -> None:
    """Does a worker's own loading while its network process still loads, because the first proxy waits for that.

    The caption is last: it imports transformers for its processor, and then asks for a proxy.
    """
    own_stages = [stage for stage in plan.stages if not stage.is_shareable]
    for stage in (*own_stages, *(stage for stage in plan.stages if stage.name == "caption")):
        stage.load()


def _needs_no_setup(annotator: Annotator | None) -> bool:
    """Returns whether this is an annotator that works on every machine."""
    return annotator is not None and annotator.skip_smoke_test and not annotator.gpus


def _add_placeholder_labels(clip: AnnotatedClip, labels: set[str]) -> AnnotatedClip:
    """Adds dummy labels to the synthetic clip on which the annotators are smoke-tested.

    They imitate the `labels` that will be imported with the real videos, such as depth or instance masks. Dummy cameras
    are added whenever `labels` is not empty.
    """
    if not labels:
        return clip
    imported = {"source": "trial", "origin": Origin.IMPORTED}
    clip = clip.with_(cameras=replace(_make_static_cameras(clip), **imported), scores={IMPORTED: 1.0})
    if "raw_depth" in labels:
        z = np.ones(clip.shape, np.float32)
        clip = clip.with_(raw_depth=RawDepth(z=z, valid=z > 0, metric=False, **imported))
    if "instances" in labels:
        clip = clip.with_(instances=Instances(ids=np.zeros(clip.shape, np.int32), **imported))
    return clip


def trial_clip() -> AnnotatedClip:
    """Creates the smoke test's clip: a textured wall that moves by two pixels per frame."""
    frames, height, width = _TRIAL_SHAPE
    coarse = np.random.default_rng(0).integers(0, 255, (height // 3, width // 3, 3), dtype=np.uint8)
    wall = cv2.resize(coarse, (width + 2 * frames, height), interpolation=cv2.INTER_CUBIC)
    rgb = np.stack([wall[:, 2 * number : 2 * number + width] for number in range(frames)])
    return AnnotatedClip.of(Clip(id="0", rgb=rgb, fps=8.0, source="trial", frames=np.arange(frames)))


def _make_static_cameras(clip: AnnotatedClip) -> Cameras:
    """Creates placeholder cameras for a clip, with identity poses and a focal length of one image width."""
    frames, height, width = clip.shape
    intrinsics = np.array([width, width, width / 2, height / 2], np.float64)
    return Cameras(
        world_from_cam=np.tile(np.eye(4), (frames, 1, 1)),
        intrinsics=np.tile(intrinsics, (frames, 1)),
        metric=False,
        degenerate="trial",
        source="trial",
        focal_source="given",
    )

"""Loads the stages of a plan and runs them on a clip. Workers, benchmarks and tests all label clips this way.

A stage gets the labels that it declares, read-only, and only what it declares is taken from it.
"""

import copy
import warnings
from collections.abc import Callable, Collection
from dataclasses import fields, is_dataclass, replace
from functools import partial
from typing import cast

import numpy as np
import torch

from ..shared import scale
from ..shared.clip import AnnotatedClip, Cameras
from ..shared.errors import InputError
from ..shared.origin import Origin
from ..shared.process import heartbeat
from ..shared.process.clock import Clock
from . import labels, provenance
from .annotator import Annotate, FlowModel
from .depth import scale_origin
from .depth.stage import ALIGNMENT
from .drivers import protocol
from .flow import stage as flow_stage
from .flow.retrying import RetryingFlow
from .flow.workspace import Workspace
from .labels import LABELS, Inputs, Labels, RawSceneFlow, fields_of
from .networks import two_steps
from .networks.weights import release_gpu_memory, use_exact_products
from .plan import Plan
from .provenance import ReadEarlier, StageOutput
from .stage import Stage


class Runner:
    """Labels clips by running the stages of the labeling pipeline, such as flow and depth, whose models it holds."""

    def __init__(self, plan: Plan, skipped_stages: Collection[str] = (), device: str = "cpu") -> None:
        """Loads the stages' models, except those of `skipped_stages`, whose labels every clip must then come with.

        The optical flow model is always loaded. `device` runs the stages' dense geometry, as long as it has room.
        """
        self.device = device
        if device != "cpu":
            use_exact_products()
        self.plan = plan
        self.running: Stage | None = None
        """The stage that is at work, or that raised an error."""
        self._flow_stage = next(stage for stage in plan.stages if "flow" in stage.provides)
        self.flow: FlowModel = RetryingFlow(self._flow_stage.load())
        self._skipped_stages = skipped_stages
        self._loaded: dict[tuple[str, ...], Annotate] = {
            stage.provides: flow_stage.compute_flow if stage is self._flow_stage else stage.load()
            for stage in plan.without(skipped_stages).stages
        }
        """Each stage's loaded model. The key is the stage's `provides`, which is unique within a plan."""

    def __call__(
        self, clip: AnnotatedClip, clock: Clock | None = None, earlier: ReadEarlier | None = None
    ) -> AnnotatedClip:
        """Computes the labels that a clip lacks, and returns the labeled clip.

        Args:
            clip: The frames, with any labels from their dataset.
            clock: Measures the time of each stage.
            earlier: Reads the clip as it was stored before. Unchanged stages are then skipped, with the same result.

        Raises:
            InputError: If a stage does not return what it declares, or returns a score that exists already.
        """
        dataset_labels = labels.extract_dataset_labels(clip)
        keys = self.plan.stage_keys(provenance.fingerprint(clip, dataset_labels))
        restored = provenance.restore(earlier, keys) if earlier else {}

        labeling = _ClipLabeling(self, _map_arrays(_read_only, clip), clock or Clock())
        needed = self.plan.needed(labels.list_present(dataset_labels))
        early = [stage for stage in needed if stage not in restored and self._can_run_aside(stage, needed)]
        for stage in early:
            labeling.begin(stage)
        for stage in sorted(needed, key=lambda stage: stage in early):
            if labeling.present(before=stage).issuperset(stage.provides):
                continue  # an earlier stage has produced these labels as optional outputs
            if stage in restored:
                labeling.keep(stage, restored[stage])
            else:
                labeling.run(stage)
        results = {stage: labeling.results[stage] for stage in needed if stage in labeling.results}

        all_labels = dataset_labels
        for stage, result in results.items():
            duplicates = result.labels.scores.keys() & all_labels.scores.keys()
            if "depth" in stage.provides:  # new depth may lack the meters of imported cameras
                duplicates.discard(scale_origin.SCORE)
            if duplicates:
                name = next(iter(duplicates))
                raise InputError(
                    f"{clip.id}: {stage} gave the score {name}, which exists already. "
                    "Give the score another name in your annotator."
                )
            all_labels |= result.labels

        all_labels = scale_origin.score_unaligned_depth(
            all_labels, {stage: output.labels for stage, output in results.items()}
        )
        clip_provenance = provenance.import_of(clip) | provenance.record(results, keys)
        labeled = replace(labels.compose(clip, all_labels), provenance=clip_provenance)
        scale_source = scale.source_of_meters(labeled.scores)
        return labeled.with_scale_source(scale_source) if scale_source else labeled

    def _can_run_aside(self, stage: Stage, needed: list[Stage]) -> bool:
        """Returns whether a stage can begin before all others and end after them, such as the caption.

        A shared network can then serve several clips at once, although none of them waits for the others.
        """
        is_read = any(stage in self.plan.sources(other) for other in needed)
        return (
            isinstance(self._loaded[stage.provides], two_steps.TwoSteps) and not self.plan.inputs(stage) and not is_read
        )

    def begin(self, stage: Stage, inputs: Inputs, flow: FlowModel) -> Callable[[], Labels]:
        """Takes the first step of a stage's model, and returns the second for `call`."""
        return two_steps.begin(self._loaded[stage.provides], inputs, flow)

    def find_unloaded(self, clip: AnnotatedClip) -> list[str]:
        """Returns the names of the labeling stages that this clip needs, but whose models this runner did not load."""
        stages = self.plan.needed(labels.list_present(labels.extract_dataset_labels(clip)))
        needed_names = {stage.name for stage in stages}
        segments_objects = any(stage.load_for_given_instances for stage in stages)
        if segments_objects and clip.origins.instances is not Origin.IMPORTED:
            needed_names.add("instances")
        return [name for name in self._skipped_stages if name in needed_names]

    def licences(self, clip: AnnotatedClip) -> set[str]:
        """Returns the licences of the stages that must run to label this clip."""
        stages = self.plan.needed(labels.list_present(labels.extract_dataset_labels(clip)))
        if any("flow" in stage.requires for stage in stages):  # they ask the flow model for further pairs
            stages.append(self._flow_stage)
        return {stage.licence for stage in stages}

    def call(self, stage: Stage, inputs: Inputs, flow: FlowModel, finish: Callable[[], Labels] | None = None) -> Labels:
        """Runs the model of one labeling stage on a clip, and returns the labels and scores that it computed.

        `finish` is the result of `begin`, if the stage has begun earlier.
        Raises InputError if the model returns `Labels` with a label or a score that the stage does not declare.
        """
        self.running = stage
        with warnings.catch_warnings():  # torch has no read-only tensors, and a copy would cost hundreds of megabytes
            warnings.filterwarnings("ignore", "The given NumPy array is not writable")
            try:
                outputs = (finish or self.begin(stage, inputs, flow))()
            except torch.OutOfMemoryError as error:
                advice = " or ".join(filter(None, (stage.saves_memory, "lower cut.height and cut.width")))
                raise torch.OutOfMemoryError(f"{stage} does not fit into the GPU's free memory; {advice}") from error
        self.running = None

        if isinstance(outputs, AnnotatedClip):
            return _extract_declared_labels(stage, inputs, outputs)

        undeclared = outputs.by_name().keys() - fields_of((*stage.provides, *stage.offers))
        undeclared |= {f"the score {name}" for name in outputs.scores if name not in (stage.scores or ())}
        if undeclared:
            names = ", ".join(sorted(undeclared))
            raise InputError(
                f"{inputs.id}: {stage} returned {names}, expected only the labels and scores that its class declares "
                "in `provides`, `offers` and `scores`"
            )
        return outputs


class _ClipLabeling:
    """Runs labeling stages on one clip, and passes the outputs of each to the later ones."""

    def __init__(self, runner: Runner, clip: AnnotatedClip, clock: Clock) -> None:
        self._runner = runner
        self._plan = runner.plan
        self._clip = clip
        self._clock = clock
        self._dataset_labels = labels.extract_dataset_labels(clip)
        self._workspace = Workspace(clip.rgb, runner.flow, runner.device)
        self._read_only_labels: dict[Stage, Labels] = {}
        self._begun: dict[Stage, Callable[[], Labels]] = {}
        self.results: dict[Stage, StageOutput] = {}

    def present(self, before: Stage) -> set[str]:
        """Returns the names of the labels that exist before the stage `before` runs."""
        earlier = (self.results[stage].names for stage in self._plan.before(before) if stage in self.results)
        return labels.list_present(self._dataset_labels).union(*earlier)

    def keep(self, stage: Stage, result: StageOutput) -> None:
        """Stores a stage's output, and makes it available read-only to the later stages."""
        self.results[stage] = result
        self._read_only_labels[stage] = _map_arrays(_read_only, scale_origin.mark_scale_source(result.labels, stage))
        if "flow" in stage.provides:
            self._workspace.pairs.remember(result.labels.flow, result.labels.key_flow)

    def begin(self, stage: Stage) -> None:
        """Takes the first step of a stage that needs no labels. `run` takes the second."""
        clip = Inputs.from_labels(self._clip, self._collect_inputs(stage))
        self._begun[stage] = self._runner.begin(stage, clip, self._workspace)
        self._clock.lap(f"{stage.name}_request")

    def run(self, stage: Stage) -> None:
        """Runs one stage on the clip, and stores its labels for the later stages."""
        inputs = self._collect_inputs(stage)
        heartbeat.report_stage(stage.name)
        clip = Inputs.from_labels(self._clip, inputs)
        outputs = self._call(stage, clip)

        # A stage never replaces a label that the dataset or an earlier stage has provided.
        new_names = set(self._plan.outputs(stage)) - self.present(before=stage)
        required_names = new_names.intersection(stage.provides, LABELS)
        missing_names = required_names - (inputs | outputs).by_name().keys()
        if missing_names:
            name = next(iter(missing_names))
            raise InputError(
                f"{self._clip.id}: {stage} gave no {name}, although the recipe relies on this stage for that label"
            )

        # The stage may have returned one of its read-only inputs, which must be copied.
        make_writable = partial(np.require, requirements="W")
        new_labels = _map_arrays(make_writable, outputs.only(fields_of(new_names)))
        self.keep(stage, StageOutput(_record_origins(new_labels, stage, clip)))
        self._clock.lap(stage.name)

    def _call(self, stage: Stage, clip: Inputs) -> Labels:
        """Runs a stage's model. If the GPU is full, the geometry of this clip goes on with the CPU."""
        finish = self._begun.pop(stage, None)
        if self._workspace.frames.device == "cpu":
            return self._runner.call(stage, clip, self._workspace, finish)
        try:
            return self._runner.call(stage, clip, self._workspace, finish)
        except Exception as error:
            if protocol.failure_kind(error) != "oom":
                raise
        finally:
            release_gpu_memory()  # the networks and the other workers share it

        self._clock.lap(f"{stage.name}_on_full_gpu")  # so the journal shows which clips went on with the CPU

        # The interrupted stage may have left the workspace half changed.
        self._workspace = Workspace(self._clip.rgb, self._runner.flow)
        for earlier, result in self.results.items():
            if "flow" in earlier.provides:
                self._workspace.pairs.remember(result.labels.flow, result.labels.key_flow)
        release_gpu_memory()
        return self._runner.call(stage, clip, self._workspace)

    def _collect_inputs(self, stage: Stage) -> Labels:
        """Gathers a labeling stage's inputs, from the labels that came with the clip and from earlier stages.

        If an earlier stage's output was restored from disk and lacks a needed label, that stage is run again.
        """
        input_names = fields_of(self._plan.inputs(stage))
        inputs = self._dataset_labels
        for producer in self._plan.sources(stage):
            if producer not in self.results:
                continue
            if self.results[producer].left_out & input_names:
                self.run(producer)  # `--redo` restored its result from a shard, which does not store these labels
            inputs |= self._read_only_labels[producer].only(input_names)
        return inputs


def _record_origins(labels: Labels, stage: Stage, clip: Inputs) -> Labels:
    """Returns the labels that a stage has computed from `clip`, with their origins.

    They are estimates, except for the depth of a sensor, and for given labels that the stage has only adjusted.
    """
    depth_origin = Origin.MEASURED if stage.measures_scale else Origin.ESTIMATED
    if stage.name == ALIGNMENT.name and clip.raw_depth is not None:
        depth_origin = clip.raw_depth.origin
    is_import = clip.raw_cameras is not None and clip.raw_cameras.cameras.origin is Origin.IMPORTED

    origins = {
        "raw_depth": depth_origin,
        "depth": depth_origin,
        "points": depth_origin,
        "cameras": Origin.IMPORTED if is_import else Origin.ESTIMATED,
    }
    for name, label in labels.only(origins).by_name().items():
        if label.origin is not origins[name]:
            labels = replace(labels, **{name: replace(label, origin=origins[name])})

    if labels.cameras is not None and _have_calibration(labels.cameras, clip):
        labels = replace(labels, cameras=replace(labels.cameras, focal_source="given", focal_rel_ci=None))
    return labels


def _have_calibration(cameras: Cameras, clip: Inputs) -> bool:
    """Returns whether cameras have the intrinsics that the user gave, which a plug-in need not say."""
    return clip.known_intrinsics is not None and np.allclose(cameras.intrinsics, clip.known_intrinsics)


def _extract_declared_labels(stage: Stage, clip: AnnotatedClip, output: AnnotatedClip) -> Labels:
    """Converts the output of an annotator that returns a changed copy of `clip` to `Labels`.

    It keeps new scores, and the labels that the annotator declares. Raises InputError if it changed anything else.
    """
    names = [name for name in (*stage.provides, *stage.offers) if name in LABELS]
    declared_fields = {"scores", *(field_name for name in names for field_name in LABELS[name].slots)}
    changed_fields = {f.name for f in fields(AnnotatedClip) if getattr(output, f.name) is not getattr(clip, f.name)}
    changed_scores = {
        name
        for name, score in clip.scores.items()
        if not np.array_equal(output.scores.get(name, score), score, equal_nan=True)
    }
    if undeclared := ", ".join(sorted(changed_fields - declared_fields | changed_scores)):
        raise InputError(
            f"{clip.id}: {stage} changed {undeclared}, which it does not provide. "
            "Add a label to its class attribute `provides`, give a score a new name, or leave them unchanged."
        )

    scores = {name: score for name, score in output.scores.items() if name not in clip.scores}
    labels = replace(Labels.from_clip(output), caption=output.caption, scores=scores)
    if labels.scene_flow is not None and labels.scene_flow.valid.any():
        labels = replace(labels, raw_scene_flow=RawSceneFlow(**vars(labels.scene_flow)))
    return labels.only(fields_of(names))


def _read_only(array: np.ndarray) -> np.ndarray:
    view = array.view()
    view.flags.writeable = False
    return view


def _map_arrays[T](change: Callable[[np.ndarray], np.ndarray], value: T) -> T:
    """Applies `change` to every array in nested dataclasses, and returns the result as a copy.

    The dataclasses are not validated again, because that would read every array.
    """
    if isinstance(value, np.ndarray):
        return cast(T, change(value))
    if is_dataclass(value):
        value = copy.copy(value)
        vars(value).update({name: _map_arrays(change, field_value) for name, field_value in vars(value).items()})
    return value

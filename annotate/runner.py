"""Loads the stages of a plan and runs them on a clip. Workers, benchmarks and tests all label clips this way.

A stage gets the labels that it declares, read-only, and only what it declares is taken from it.
"""

import copy
import warnings
from collections.abc import Callable, Collection
from dataclasses import is_dataclass, replace
from functools import partial
from typing import TypeVar, cast

import numpy as np
import torch

from ..shared.clip import AnnotatedClip
from ..shared.errors import InputError
from ..shared.process.clock import Clock
from . import labels, provenance, upgrade
from .annotator import Annotate, FlowModel
from .depth import scale_origin
from .flow import stage as flow_stage
from .flow.pairs import PairFlows
from .flow.retrying import RetryingFlow
from .labels import LABELS, Inputs, Labels, fields_of
from .plan import Plan
from .provenance import ReadEarlier, StageOutput
from .stage import Stage

T = TypeVar("T")


class Runner:
    """The loaded stages of a plan."""

    def __init__(self, plan: Plan, skipped_stages: Collection[str] = ()) -> None:
        """Loads all stages except `skipped_stages`, whose labels every clip must then bring."""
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
        """Each stage's function, by the labels that only this stage provides."""

    def __call__(
        self, clip: AnnotatedClip, clock: Clock | None = None, earlier: ReadEarlier | None = None
    ) -> AnnotatedClip:
        """Returns the clip with the labels that it lacks. With `earlier`, unchanged stages are skipped, and the result is the same.

        Raises InputError if a stage does not return what it declares.
        """
        brought = labels.brought(clip)
        keys = self.plan.stage_keys(provenance.fingerprint(clip, brought))
        kept = provenance.restore(earlier, keys) if earlier else {}
        work = _Work(self, _map_arrays(_read_only, clip), clock or Clock())
        for stage in self.plan.needed(labels.present(brought)):
            if work.present(before=stage).issuperset(stage.provides):
                continue  # an earlier stage offered them
            if stage in kept:
                work.keep(stage, kept[stage])
            else:
                work.run(stage)
        whole = brought
        for stage, result in work.results.items():
            for name in result.labels.scores.keys() & whole.scores.keys():
                raise InputError(
                    f"{clip.id}: {stage} gave the score {name}, which exists already. Give the score another name in your "
                    "annotator."
                )
            whole |= result.labels
        whole = scale_origin.score_unaligned_depth(whole, {stage: one.labels for stage, one in work.results.items()})
        records = provenance.import_of(clip) | provenance.record(work.results, keys)
        return replace(labels.compose(clip, whole), provenance=records)

    def find_unloaded(self, clip: AnnotatedClip) -> list[str]:
        """Names the stages that this clip needs, but that were skipped when the plan was loaded."""
        stages = self.plan.needed(labels.present(labels.brought(clip)))
        needed_names = {stage.name for stage in stages}
        segments_objects = any(stage.load_for_given_instances for stage in stages)
        if segments_objects and not labels.has_imported_instances(clip):
            needed_names.add("instances")
        return [name for name in self._skipped_stages if name in needed_names]

    def licences(self, clip: AnnotatedClip) -> set[str]:
        """The licences of the stages that make the labels which this clip does not bring."""
        stages = self.plan.needed(labels.present(labels.brought(clip)))
        if any("flow" in stage.requires for stage in stages):  # they ask the flow model for further pairs
            stages.append(self._flow_stage)
        return {stage.licence for stage in stages}

    def call(self, stage: Stage, inputs: Inputs, flow: FlowModel) -> Labels:
        """What the stage returns. Raises InputError for a label or a score that it does not declare."""
        self.running = stage
        with warnings.catch_warnings():  # torch has no read-only tensors, and a copy would cost hundreds of megabytes
            warnings.filterwarnings("ignore", "The given NumPy array is not writable")
            try:
                given = self._loaded[stage.provides](inputs, flow)
            except torch.OutOfMemoryError as error:
                advice = " or ".join(filter(None, (stage.saves_memory, "lower cut.height and cut.width")))
                raise torch.OutOfMemoryError(f"{stage} does not fit into the GPU's free memory; {advice}") from error
        self.running = None
        if isinstance(given, AnnotatedClip):
            return upgrade.declared_labels(stage, inputs, given)
        undeclared = given.by_name().keys() - fields_of((*stage.provides, *stage.offers))
        undeclared |= {f"the score {name}" for name in given.scores if name not in (stage.scores or ())}
        if undeclared:
            names = ", ".join(sorted(undeclared))
            raise InputError(
                f"{inputs.id}: {stage} returned {names}, expected only the labels and scores that its class declares "
                "in `provides`, `offers` and `scores`"
            )
        return given


class _Work:
    """The results of the stages for one clip."""

    def __init__(self, runner: Runner, clip: AnnotatedClip, clock: Clock) -> None:
        self._runner = runner
        self._plan = runner.plan
        self._clip = clip
        self._clock = clock
        self._brought = labels.brought(clip)
        self._flow = PairFlows(clip.rgb, runner.flow)  # stages need overlapping pairs: each is computed once
        self._lent: dict[Stage, Labels] = {}
        self.results: dict[Stage, StageOutput] = {}

    def present(self, before: Stage) -> set[str]:
        """The names of the labels that exist before the stage `before` runs."""
        earlier = (self.results[stage].names for stage in self._plan.before(before) if stage in self.results)
        return labels.present(self._brought).union(*earlier)

    def keep(self, stage: Stage, result: StageOutput) -> None:
        self.results[stage] = result
        self._lent[stage] = _map_arrays(_read_only, scale_origin.mark_labels(result.labels, stage))
        if "flow" in stage.provides:
            self._flow.remember(result.labels.flow, result.labels.key_flow)

    def run(self, stage: Stage) -> None:
        known = self._brought
        reads = fields_of(self._plan.inputs(stage))
        for source in filter(self.results.__contains__, self._plan.sources(stage)):
            if self.results[source].left_out & reads:
                self.run(source)
            known |= self._lent[source].only(reads)
        given = self._runner.call(stage, Inputs.of_labels(self._clip, known), self._flow)
        taken = set(self._plan.outputs(stage)) - self.present(before=stage)
        for name in taken.intersection(stage.provides, LABELS) - (known | given).by_name().keys():
            raise InputError(
                f"{self._clip.id}: {stage} gave no {name}, although the recipe relies on this stage for that label"
            )
        owned = _map_arrays(partial(np.require, requirements="W"), given.only(fields_of(taken)))
        self.keep(stage, StageOutput(owned))
        self._clock.lap(stage.name)


def _read_only(array: np.ndarray) -> np.ndarray:
    view = array.view()
    view.flags.writeable = False
    return view


def _map_arrays(change: Callable[[np.ndarray], np.ndarray], value: T) -> T:
    """A copy of nested dataclasses with changed arrays. They are not validated again, which would read every array."""
    if isinstance(value, np.ndarray):
        return cast(T, change(value))
    if is_dataclass(value):
        value = copy.copy(value)
        vars(value).update({name: _map_arrays(change, part) for name, part in vars(value).items()})
    return value

"""Loads the stages of a plan and runs them on a clip. Workers, benchmarks and tests all label clips this way."""

from collections.abc import Collection

from annotate import labels
from annotate.annotator import Annotate, FlowModel
from annotate.flow import slots
from annotate.flow.pairs import PairFlows
from annotate.flow.retrying import RetryingFlow
from annotate.labels import LABELS
from annotate.plan import Plan
from annotate.stage import Stage
from shared.clip import AnnotatedClip
from shared.errors import InputError
from shared.process.clock import Clock


class Runner:
    """The loaded stages of a plan."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.running: Stage | None = None
        """The stage that is at work, or that raised an error."""
        self._flow_stage = next(stage for stage in plan.stages if "flow" in stage.provides)
        self._flow: FlowModel = RetryingFlow(self._flow_stage.load())
        self._loaded: dict[Stage, Annotate] = {
            stage: slots.fill_flow if stage is self._flow_stage else stage.load() for stage in plan.stages
        }

    def __call__(self, clip: AnnotatedClip, clock: Clock | None = None, kept: Collection[str] = ()) -> AnnotatedClip:
        """The clip with the labels that it lacks. `kept` names those that it has from an earlier run, however incomplete.

        Raises InputError if a stage does not give what it provides.
        """
        clip, clock = _as_brought(clip), clock or Clock()
        present = labels.present(clip) | set(kept)
        flow = PairFlows.of(clip.rgb, self._flow)  # stages need overlapping pairs: each is computed once
        for stage in self.plan.needed(present):
            if present.issuperset(stage.provides):  # an earlier stage offered them
                continue
            self.running = stage
            clip = self._run(stage, clip, flow, present)
            present |= {*stage.provides, *(name for name in stage.offers if LABELS[name].is_in(clip))}
            clock.lap(stage.name)
        self.running = None
        return clip

    def licences(self, clip: AnnotatedClip) -> set[str]:
        """Of the stages that make the labels which this clip does not bring."""
        stages = self.plan.needed(labels.present(_as_brought(clip)))
        if any("flow" in stage.requires for stage in stages):  # they ask the flow model for further pairs
            stages.append(self._flow_stage)
        return {stage.licence for stage in stages}

    def _run(self, stage: Stage, clip: AnnotatedClip, flow: FlowModel, present: set[str]) -> AnnotatedClip:
        """The clip after a stage, without the labels that it had already or gets from another stage."""
        done, taken = self._loaded[stage](clip, flow), set(self.plan.outputs(stage)) - present
        discarded = [name for name in (*stage.provides, *stage.offers) if name not in taken]
        done = done.with_(
            **{slot: getattr(clip, slot) for name in discarded if name in LABELS for slot in LABELS[name].slots}
        )
        for name in taken.intersection(stage.provides, LABELS):
            if getattr(done, LABELS[name].slots[0]) is None:
                raise InputError(f"{clip.id}: {stage.name} ({stage.kind}) gave no {name}, which it is chosen for")
        return done


def _as_brought(clip: AnnotatedClip) -> AnnotatedClip:
    """The labels of a dataset under the names that the stages read. Depth without cameras is in a unit of its own."""
    return labels.with_instances(clip if clip.cameras is not None else labels.with_raw_depth(clip))

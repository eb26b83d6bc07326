"""Which stages run, in which order, and which labels `--redo` can keep. All of it follows from what the stages declare."""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from ..shared.config import Config, digest
from ..shared.errors import InputError
from .annotator import Annotator
from .cameras.attached_stage import ATTACHED
from .cameras.flags import FLAGS
from .depth.stage import ALIGNMENT
from .labels import LABELS
from .stage import Stage

FIXED_STAGES = (ATTACHED, FLAGS, ALIGNMENT)
"""Stages of every plan. They have no options, and so no key in the recipe."""


def of_recipe(recipe: Config) -> "Plan":
    """The plan of a recipe's annotators. Raises InputError for a missing input, and for two owners of a label or a score."""
    chosen = [stage for key, value in recipe if isinstance(value, Annotator) for stage in value.stages(key)]
    return Plan.of([*chosen, *FIXED_STAGES])


@dataclass(frozen=True)
class Plan:
    stages: tuple[Stage, ...]
    """The stages, in the order in which they run."""

    @classmethod
    def of(cls, stages: Iterable[Stage]) -> "Plan":
        """Orders stages by their dependencies. Those that do not depend on each other keep their order."""
        unordered = cls(tuple(_without_replaced(list(stages))))
        return cls(_ordered(unordered._dependencies()))

    def outputs(self, stage: Stage) -> tuple[str, ...]:
        """The labels that are taken from a stage: what it provides, and what it offers that no other stage is chosen for."""
        chosen = {label for other in self.stages if not other.is_fallback for label in other.provides}
        return (*stage.provides, *(label for label in stage.offers if label not in chosen))

    def before(self, stage: Stage) -> tuple[Stage, ...]:
        return self.stages[: self.stages.index(stage)]

    def inputs(self, stage: Stage) -> tuple[str, ...]:
        """The labels that a stage reads from stages before it."""
        before = dict.fromkeys(label for other in self.before(stage) for label in self.outputs(other))
        declared = (label for label in (*stage.requires, *stage.uses) if label in before)
        return tuple(before if stage.scores is None else declared)

    def sources(self, stage: Stage) -> list[Stage]:
        """The stages that produce a stage's inputs."""
        return [other for other in self.before(stage) if set(self.outputs(other)) & set(self.inputs(stage))]

    def needed(self, present: Collection[str]) -> list[Stage]:
        """The stages that a clip with these labels needs: those that provide a missing label which is stored or read later."""
        read: set[str] = set()
        stages: list[Stage] = []
        for stage in reversed(self.stages):
            missing = [label for label in stage.provides if label not in present]
            if any(label in read or label not in LABELS or LABELS[label].is_stored for label in missing):
                read.update({*stage.requires, *stage.uses}.intersection(self.inputs(stage)))
                stages.insert(0, stage)
        return stages

    def replaced_by(self, given: Collection[str]) -> tuple[str, ...]:
        """Names the stages that no clip needs if all clips come with the `given` labels."""
        names = [stage.name for stage in self.stages if set(stage.provides).issubset(given)]

        # Without a detector, there is no stage `instances`. The name then stands for the use of SAM by another stage.
        segments_objects = any(stage.load_for_given_instances for stage in self.stages)
        if segments_objects and "instances" in given and "instances" not in names:
            names.append("instances")
        return tuple(names)

    def without(self, names: Collection[str]) -> "Plan":
        """Returns the plan without the stages of these names. Without `instances`, no other stage segments objects."""
        stages = [stage for stage in self.stages if stage.name not in names]
        if "instances" in names:
            stages = [_without_segmentation(stage) for stage in stages]
        return Plan(tuple(stages))

    def stage_keys(self, source: Any = None) -> dict[Stage, str]:
        """Each stage's cache key: a hash of its options and version, and of the keys of the stages that it reads from.

        `source`: what the frames, and the labels that come with them, depend on.
        """
        keys: dict[Stage, str] = {}
        for stage in self.stages:
            inputs = [keys[other] for other in self.sources(stage)]
            offered = self.outputs(stage)[len(stage.provides) :] or None
            keys[stage] = digest([source, stage.kind, stage.options, stage.version, inputs, offered])
        return keys

    def keys(self, source: Any = None) -> dict[str, str]:
        """Each label's cache key, which is that of the last stage that may give it."""
        return {label: key for stage, key in self.stage_keys(source).items() for label in self.outputs(stage)}

    def versions(self) -> dict[str, int]:
        return {stage.name: stage.version for stage in self.stages}

    def _dependencies(self) -> dict[Stage, list[Stage]]:
        """For each stage, the stages that must run before it. An optional input (`uses`) is left out if it would close a cycle."""

        def givers(label: str, but: Stage) -> list[Stage]:
            return [other for other in self.stages if other is not but and label in self.outputs(other)]

        after: dict[Stage, list[Stage]] = {stage: [] for stage in self.stages}
        for stage in self.stages:
            for label in stage.requires:
                if not any(label in other.provides for other in givers(label, stage)):
                    raise InputError(
                        f"The stage {stage} requires {label}, which no stage provides. Add an annotator for that label to the "
                        "recipe."
                    )
                after[stage] += givers(label, stage)
        for stage in self.stages:
            for label in (*stage.uses, *(stage.provides if stage.is_fallback else ())):
                after[stage] += [other for other in givers(label, stage) if stage not in _ancestors(other, after)]
        return after


def _without_segmentation(stage: Stage) -> Stage:
    if stage.load_for_given_instances is None:
        return stage
    return replace(stage, load=stage.load_for_given_instances, networks=())


def _without_replaced(stages: list[Stage]) -> Iterator[Stage]:
    """The stages without the fallbacks whose labels others provide. Raises InputError if a label or score still has two owners."""
    chosen = {label for stage in stages if not stage.is_fallback for label in stage.provides}
    owners: dict[str, Stage] = {}
    for stage in stages:
        if stage.is_fallback and chosen.issuperset(stage.provides):
            continue
        for name in (*stage.provides, *(f"the score {score}" for score in stage.scores or ())):
            if (other := owners.setdefault(name, stage)) is not stage:
                raise InputError(
                    f"The stages {other} and {stage} both provide {name}, but a label can have only one source. Change the"
                    " option `kind` of one of them."
                )
        yield stage


def _ancestors(stage: Stage, after: dict[Stage, list[Stage]]) -> set[Stage]:
    found: set[Stage] = set()
    todo = list(after[stage])
    while todo:
        if (other := todo.pop()) not in found:
            found.add(other)
            todo += after[other]
    return found


def _ordered(after: dict[Stage, list[Stage]]) -> tuple[Stage, ...]:
    order: list[Stage] = []
    while waiting := [stage for stage in after if stage not in order]:
        ready = next((stage for stage in waiting if all(other in order for other in after[stage])), None)
        if ready is None:
            cycle = " and ".join(str(stage) for stage in waiting if stage in _ancestors(stage, after))
            raise InputError(
                f"The stages {cycle} require each other's labels, so none of them can run first. Change the option "
                "`kind` of one of them."
            )
        order.append(ready)
    return tuple(order)

"""Derives from the stages' declarations which of them run, in which order, and which labels `--redo` can keep."""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from ..shared.config import Config, digest
from ..shared.errors import InputError
from .annotator import Annotator
from .cameras.flags import FLAGS
from .cameras.stages import ATTACHED, GIVEN_CAMERAS
from .depth.stage import ALIGNMENT
from .labels import LABELS
from .stage import Stage

FIXED_STAGES = (ATTACHED, FLAGS, ALIGNMENT)
"""Stages of every plan. They have no options, and so no key in the recipe."""


def of_recipe(recipe: Config) -> "Plan":
    """Builds the ordered plan of labeling stages for a recipe's annotators.

    Raises InputError if a required label has no source, a label or score has two, or the stages form a cycle.
    """
    recipe_stages = [stage for key, value in recipe if isinstance(value, Annotator) for stage in value.stages(key)]
    if any("raw_cameras" in stage.provides for stage in recipe_stages):
        recipe_stages.append(GIVEN_CAMERAS)
    return Plan.from_stages([*recipe_stages, *FIXED_STAGES])


@dataclass(frozen=True)
class Plan:
    """The labeling stages in dependency order, with queries about their inputs, outputs and cache keys."""

    stages: tuple[Stage, ...]
    """The stages, in the order in which they run."""

    @classmethod
    def from_stages(cls, stages: Iterable[Stage]) -> "Plan":
        """Drops the fallback stages that are not needed, and sorts the other stages so that each follows its inputs."""
        unordered = cls(tuple(_drop_unneeded_fallbacks(list(stages))))
        return cls(_sort_topologically(unordered._dependencies()))

    def outputs(self, stage: Stage) -> tuple[str, ...]:
        """Returns the names of the labels that the pipeline takes from a stage.

        Its main outputs (`provides`) are always taken. A by-product (`offers`) is taken unless it is another stage's
        main output. Stages that run only as a fallback do not count for that.
        """
        provided = {label for other in self.stages if not other.is_fallback for label in other.provides}
        return (*stage.provides, *(label for label in stage.offers if label not in provided))

    @property
    def can_refine_cameras(self) -> bool:
        """Whether a stage refines given cameras. None does if a plug-in estimates the cameras."""
        return any("raw_cameras" in (*stage.requires, *stage.uses) for stage in self.stages)

    def before(self, stage: Stage) -> tuple[Stage, ...]:
        return self.stages[: self.stages.index(stage)]

    def inputs(self, stage: Stage) -> tuple[str, ...]:
        """Returns the names of the labels that a stage reads from earlier stages."""
        available = dict.fromkeys(label for other in self.before(stage) for label in self.outputs(other))
        if stage.scores is None:  # a plug-in without complete declarations may read anything
            return tuple(available)
        return tuple(label for label in (*stage.requires, *stage.uses) if label in available)

    def sources(self, stage: Stage) -> list[Stage]:
        """Returns the earlier stages that produce a stage's inputs."""
        return [other for other in self.before(stage) if set(self.outputs(other)) & set(self.inputs(stage))]

    def needed(self, present: Collection[str]) -> list[Stage]:
        """Returns the labeling stages that must run on a clip that already has the labels named in `present`.

        These are the stages with a missing main output (`provides`) that is either stored in the dataset, or read by a
        later stage that runs.
        """
        read_later: set[str] = set()
        stages: list[Stage] = []
        for stage in reversed(self.stages):
            missing = [label for label in stage.provides if label not in present]
            if any(label in read_later or label not in LABELS or LABELS[label].is_stored for label in missing):
                read_later.update({*stage.requires, *stage.uses}.intersection(self.inputs(stage)))
                stages.insert(0, stage)
        return stages

    def replaced_by(self, label_names: Collection[str]) -> tuple[str, ...]:
        """Returns the names of the stages that can be skipped if every clip already comes with the named labels."""
        if "cameras" in label_names:
            label_names = (*label_names, "raw_cameras")
        names = [stage.name for stage in self.stages if set(stage.provides).issubset(label_names)]

        # Without a detector, there is no stage `instances`. The name then stands for the use of SAM by another stage.
        segments_objects = any(stage.load_for_given_instances for stage in self.stages)
        if segments_objects and "instances" in label_names and "instances" not in names:
            names.append("instances")
        return tuple(names)

    def without(self, names: Collection[str]) -> "Plan":
        """Returns a copy of the labeling pipeline without the named stages.

        If instance segmentation (`instances`) is removed, other stages use the clip's existing object masks instead of
        segmenting objects themselves.
        """
        stages = [stage for stage in self.stages if stage.name not in names]
        if "instances" in names:
            stages = [_without_segmentation(stage) for stage in stages]
        return Plan(tuple(stages))

    def stage_keys(self, source: Any = None) -> dict[Stage, str]:
        """Computes each stage's cache key: a hash of its options and version, and of the keys of its input stages.

        `source` identifies the input data, which is the frames and any labels that come with them.
        """
        keys: dict[Stage, str] = {}
        for stage in self.stages:
            inputs = [keys[other] for other in self.sources(stage)]
            offered = self.outputs(stage)[len(stage.provides) :] or None
            keys[stage] = digest([source, stage.kind, stage.options, stage.version, inputs, offered])
        return keys

    def keys(self, source: Any = None) -> dict[str, str]:
        """Returns each label's cache key, which is the key of the last stage that may produce the label."""
        return {label: key for stage, key in self.stage_keys(source).items() for label in self.outputs(stage)}

    def versions(self) -> dict[str, int]:
        return {stage.name: stage.version for stage in self.stages}

    def _dependencies(self) -> dict[Stage, list[Stage]]:
        """Maps each stage to the stages that must run before it.

        Raises InputError if a required label has no producer.
        """
        outputs = [(stage, self.outputs(stage)) for stage in self.stages]

        def producers(label: str, consumer: Stage) -> list[Stage]:
            return [other for other, labels in outputs if other is not consumer and label in labels]

        dependencies: dict[Stage, list[Stage]] = {stage: [] for stage in self.stages}
        for stage in self.stages:
            for label in stage.requires:
                if not any(label in other.provides for other in producers(label, stage)):
                    raise InputError(
                        f"The stage {stage} requires {label}, which no stage provides. "
                        "Add an annotator for that label to the recipe."
                    )
                dependencies[stage] += producers(label, stage)

        # Optional inputs count unless they would close a cycle. A fallback also waits for stages that may replace it.
        for stage in self.stages:
            replaceable = stage.provides if stage.is_fallback else ()
            for label in (*stage.uses, *replaceable):
                dependencies[stage] += [
                    other for other in producers(label, stage) if stage not in _find_ancestors(other, dependencies)
                ]
        return dependencies


def _without_segmentation(stage: Stage) -> Stage:
    """Returns the variant of a stage that uses a clip's existing object masks and loads no network, if it has one."""
    if stage.load_for_given_instances is None:
        return stage
    return replace(stage, load=stage.load_for_given_instances, networks=())


def _drop_unneeded_fallbacks(stages: list[Stage]) -> Iterator[Stage]:
    """Yields the labeling stages, but skips a fallback stage if regular stages already produce all of its labels.

    Raises InputError if two of the remaining stages produce the same label or score.
    """
    provided = {label for stage in stages if not stage.is_fallback for label in stage.provides}
    owners: dict[str, Stage] = {}
    for stage in stages:
        if stage.is_fallback and provided.issuperset(stage.provides):
            continue

        for name in (*stage.provides, *(f"the score {score}" for score in stage.scores or ())):
            other = owners.setdefault(name, stage)
            if other is not stage:
                raise InputError(
                    f"The stages {other} and {stage} both provide {name}, but a label can have only one source. "
                    "Change the option `kind` of one of them."
                )
        yield stage


def _find_ancestors(stage: Stage, dependencies: dict[Stage, list[Stage]]) -> set[Stage]:
    """Returns all stages that `stage` depends on, directly or indirectly."""
    ancestors: set[Stage] = set()
    todo = list(dependencies[stage])
    while todo:
        other = todo.pop()
        if other not in ancestors:
            ancestors.add(other)
            todo += dependencies[other]
    return ancestors


def _sort_topologically(dependencies: dict[Stage, list[Stage]]) -> tuple[Stage, ...]:
    """Orders the stages so that each comes after its dependencies. Raises InputError if they form a cycle."""
    order: list[Stage] = []
    while waiting := [stage for stage in dependencies if stage not in order]:
        ready = next((stage for stage in waiting if all(other in order for other in dependencies[stage])), None)
        if ready is None:
            cycle = " and ".join(str(stage) for stage in waiting if stage in _find_ancestors(stage, dependencies))
            raise InputError(
                f"The stages {cycle} require each other's labels, so none of them can run first. Change the option "
                "`kind` of one of them."
            )
        order.append(ready)
    return tuple(order)

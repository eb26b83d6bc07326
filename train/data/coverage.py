"""Measures how many training samples get each condition and augmentation, and warns about surprising shares.

The samples come from the trainer's own stream. At most `MAX_SAMPLES` are inspected, however large the dataset is.
"""

import statistics
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from ...shared.process.terminal import number
from ..config import ModelConfig, Phase, Stage
from ..inputs import augmentation
from ..inputs.condition import Condition
from . import prompts, reader
from .stream import SampledWindow, Stream
from .window import Window

MAX_SAMPLES = 200
MAX_READ_SAMPLES = 50
"""The limit for conditions. It is lower because their samples must be read from the shards."""


@dataclass
class Coverage:
    """A report on how many training samples get each conditioning input and each augmentation, with warnings."""

    rows: dict[str, str] = field(default_factory=dict)
    """The share of the samples that get each condition and augmentation, in words, by its title."""
    warnings: dict[str, str] = field(default_factory=dict)
    """Warnings with their remedies, by the name of their event in the run's log."""
    rare_conditions: set[str] = field(default_factory=set)
    """The conditions for which no inspected sample has the labels, although other samples may have them."""


class _Sample(NamedTuple):
    stage: Stage
    sampled: SampledWindow


def measure(
    stream: Stream,
    dataset_folder: str | None,
    model: ModelConfig,
    phases: Sequence[Phase],
    new_conditions: Collection[str] = (),
) -> Coverage:
    """Estimates the share of training samples that get each conditioning input and each augmentation.

    The result also has warnings, for example if held-out splits are used for training.

    Args:
        dataset_folder: With None, no shard is read, and only the selection says which labels a sample has.
        new_conditions: The conditions that the base model has not learned.
    """
    coverage = Coverage()
    if held_out := [split for split in stream.splits if split != "train"]:
        coverage.warnings["held_out_splits"] = (
            f"The option `splits` includes {' and '.join(held_out)}, so the model is also trained on held-out clips, "
            "and will score too well on them. To leave them out, start a run with `--set 'splits=[train]'`."
        )

    if model.conditions.active:
        conditioned = [phase for phase in phases if phase.stage.trains_transformer]
        samples = _choose_samples(stream, model, conditioned, MAX_READ_SAMPLES)
        windows = {sampled.window: sampled for _, sampled in samples}
        available = {key: _find_available(stream, dataset_folder, model, sampled) for key, sampled in windows.items()}
        for name, condition in model.conditions.active.items():
            if samples:
                _add_condition(coverage, name, condition, stream, samples, available)
            else:
                _add_unused_condition(coverage, name, is_new=name in new_conditions)

    if stream.augmentations:
        samples = _choose_samples(stream, model, phases, MAX_SAMPLES)
        for name in stream.augmentations:
            _add_augmentation(coverage, name, [sampled for _, sampled in samples])
    return coverage


def _choose_samples(stream: Stream, model: ModelConfig, phases: Sequence[Phase], count: int) -> list[_Sample]:
    """Picks `count` training samples to inspect, from each training phase in proportion to its number of samples."""
    if not phases:
        return []
    phase_ends = np.cumsum([phase.steps * (phase.batch or stream.batch) for phase in phases])
    samples = []
    for position in range(count):
        stage = phases[np.searchsorted(phase_ends, (position + 0.5) / count * phase_ends[-1])].stage
        stage_stream = stream.with_labels(stage.needs(model)).with_batch(1)  # so that few samples cover all sizes
        samples.append(_Sample(stage, stage_stream[position]))
    return samples


def _find_available(stream: Stream, dataset_folder: str | None, model: ModelConfig, sampled: SampledWindow) -> set[str]:
    """Returns the names of the conditioning inputs, such as "camera", that a training sample's labels can supply.

    If `dataset_folder` is None, the sample is not loaded, and every label counts that curation found usable.
    """
    conditions = model.conditions.active.items()
    if dataset_folder is None:
        return {name for name, condition in conditions if sampled.unusable_labels.isdisjoint(condition.labels)}
    batch = reader.read_for_conditions(stream, dataset_folder, sampled)
    return {name for name, condition in conditions if condition.is_available(batch).item()}


def _add_condition(
    coverage: Coverage,
    name: str,
    condition: Condition,
    stream: Stream,
    samples: list[_Sample],
    available: dict[Window, set[str]],
) -> None:
    """Adds to the report the share of samples that get a conditioning input, and a warning if none gets it.

    `available` names, for each sample, the conditions for which it has the labels.
    """
    labeled = [sample for sample in samples if name in available[sample.sampled.window]]
    dropped = sum(_dropout_of(condition, stream, sample) for sample in labeled) / len(samples)
    unlabeled = 1 - len(labeled) / len(samples)
    share = max(0.0, 1 - unlabeled - dropped)
    causes = {"lack the labels for it": unlabeled, "lose it to dropout": dropped}
    coverage.rows[f"Condition {name}"] = _describe_share(share, causes)
    if share > 1e-6:
        return

    remedy = f"Its dropout removes it from every sample. Lower the dropout in `model.conditions.{name}`."
    if not labeled:
        remedy = (
            f"It needs {condition.requirement}. Run `worldreel clips` on the dataset folder to see what is missing."
        )
        if stream.has_labels((condition.labels,)):
            coverage.rare_conditions.add(name)
    coverage.warnings[f"condition_{name}"] = (
        f"None of {number(len(samples), 'inspected sample')} gets the condition `{name}`, so this run will not train "
        f"the model to follow it. {remedy}"
    )


def _dropout_of(condition: Condition, stream: Stream, sample: _Sample) -> float:
    """Returns the probability that a sample loses the condition. It depends on the prompt, which has a dropout too."""
    stage, sampled = sample
    prompt = augmentation.reword(sampled.motion_prompt or prompts.plain(stream.row(sampled)), sampled.variants)
    uncaptioned = stage.denoising.caption_dropout if stage.denoising else 0.0
    return uncaptioned * condition.dropout_of("") + (1 - uncaptioned) * condition.dropout_of(prompt)


def _add_unused_condition(coverage: Coverage, name: str, *, is_new: bool) -> None:
    """Notes in the report that a conditioning input goes unused, because the run never trains the transformer.

    If the pretrained model has not learned that input either (`is_new`), it warns that the model will ignore it.
    """
    coverage.rows[f"Condition {name}"] = "not used, because no phase trains the transformer"
    if is_new:
        coverage.warnings[f"condition_{name}"] = (
            f"The model will ignore the condition `{name}`, because no phase trains the transformer. "
            "Add a phase with the stage `generator`."
        )


def _add_augmentation(coverage: Coverage, name: str, samples: list[SampledWindow]) -> None:
    """Adds to the report the share of samples that an augmentation changes, and a warning if it is mostly skipped."""
    applied = statistics.fmean(any(variant.name == name for variant in sampled.variants) for sampled in samples)
    skipped = statistics.fmean(name in sampled.skipped_augmentations for sampled in samples)
    causes = {"are skipped because of their captions or labels": skipped}
    coverage.rows[f"Augmentation {name}"] = _describe_share(applied, causes)
    if skipped > applied:
        coverage.warnings[f"augmentation_{name}"] = (
            f"The augmentation `{name}` changes {applied:.0%} of the samples instead of {applied + skipped:.0%}. "
            "It skips a sample if it could make the caption false, or if a label that it needs is missing. "
            "docs/training-targets.md explains which captions can be mirrored."
        )


def _describe_share(share: float, causes: dict[str, float]) -> str:
    reasons = ", ".join(f"{cause_share:.0%} {cause}" for cause, cause_share in causes.items() if cause_share)
    return f"{share:.0%} of the samples" + (f" ({reasons})" if reasons else "")

"""Summarizes a training run before its first step, and warns about its data. The dry run prints this too."""

import itertools
from collections.abc import Iterator
from typing import NamedTuple

from ....shared.process import messages
from ....shared.process.terminal import number
from ....shared.shards.index import WORDS
from ... import stages
from ...config import Size, Stage, TrainRecipe
from ...data import coverage, prompts
from ...data.run_data import Data
from ...encoding import text_encoders
from ...models.world_model import Models
from . import stored_formats

MAX_COUNTED_PROMPTS = 10_000


class Finding(NamedTuple):
    """A warning or a note about the training data, which the user sees before the first step."""

    event: str
    """The name under which it is written to events.jsonl."""
    text: str
    is_warning: bool = True
    """False for a note, on which the user need not act."""


class Overview(NamedTuple):
    rows: list[tuple[str, str]]
    findings: list[Finding]


def describe(recipe: TrainRecipe, data: Data, models: Models, *, has_shards: bool = True) -> Overview:
    """Builds the overview that is shown before training: a table of the data and the steps, and warnings.

    `has_shards` is false in a dry run on synthetic clips that have not been rendered yet.
    """
    stream = data.stream
    dataset_folder = data.folders[0] if has_shards else None
    input_coverage = coverage.measure(stream, dataset_folder, recipe.model, recipe.phases, models.new_conditions)
    rows = [("Data", f"{number(stream.num_clips, 'clip')}, sampled as {' or '.join(map(describe_size, data.sizes))}")]
    if not _skips_most_clips(recipe, data) and (partial := stream.describe_partial()):
        rows.append(("", partial))
    if has_shards:
        rows += messages.titled_rows("Clips", stored_formats.describe(recipe, data))
    if recipe.mixture or len({dataset for dataset, _ in stream.sources()}) > 1:
        rows.append(("Mixture", stream.describe_shares()))
    rows += input_coverage.rows.items()
    rows.append(("Steps", ", ".join(f"{phase.steps:,} {phase.stage.kind}" for phase in recipe.phases)))

    findings = [*itertools.starmap(Finding, input_coverage.warnings.items()), *_inspect_clips(recipe, data)]
    if has_shards and "dit" in stages.networks(recipe.phases, models):
        findings += _inspect_prompts(recipe, data, models)
    findings.sort(key=lambda finding: not finding.is_warning)
    return Overview(rows, [finding for finding in findings if finding.text])


def describe_size(size: Size) -> str:
    return f"{size.frames} frames of {size.height}x{size.width} pixels"


def describe_missing_labels(stage: Stage) -> str:
    return f"The stage `{stage.kind}` will learn nothing, because no clip has the labels that it needs."


def describe_missing_motion_words(recipe: TrainRecipe, data: Data) -> str:
    """Says that the option `motion_words` is set in vain. Returns "" if it is off, or if the clips have such words."""
    if not recipe.motion_words or any(data.selection.has(name, recipe.partial_clips) for name in WORDS.names):
        return ""
    return (
        f"motion_words={recipe.motion_words:g} has no effect, because no selected clip has a description of its motion."
    )


def _skips_most_clips(recipe: TrainRecipe, data: Data) -> bool:
    return not recipe.partial_clips and data.stream.num_partial > data.stream.num_clips


def _inspect_clips(recipe: TrainRecipe, data: Data) -> Iterator[Finding]:
    """Yields warnings and notes about the training data, such as unused or upscaled clips and missing labels.

    A finding that does not apply may be yielded with an empty text.
    """
    stream = data.stream
    if recipe.reading.workers is None and not data.reading.workers and data.how_to_add_workers:
        yield Finding("no_workers", f"Training will be slow, because no loader worker fits. {data.how_to_add_workers}")
    yield Finding("withheld_clips", data.withheld_note, is_warning=False)
    yield Finding("unused_clips", stream.describe_unused())
    if _skips_most_clips(recipe, data):
        yield Finding("few_kept_clips", stream.describe_partial())
    yield Finding("short_partial_clips", stream.short_partial)
    yield Finding("enlarged_clips", stream.enlarged.describe("sizes", is_annotated=not recipe.unlabeled))

    for phase in recipe.phases:
        if not stream.has_labels(phase.stage.needs(recipe.model)):
            yield Finding("no_labels", describe_missing_labels(phase.stage))
    if recipe.logging.validate_every and data.open_validation_stream(recipe.sizes) is None:
        text = "No validation losses will be logged, because the validation split has no clip that is long enough."
        yield Finding("no_validation", text, is_warning=False)


def _inspect_prompts(recipe: TrainRecipe, data: Data, models: Models) -> Iterator[Finding]:
    """Yields warnings and notes about the prompts: missing captions, overlong prompts and unknown words."""
    selection = data.selection
    folder = data.folders[0]
    if not recipe.unlabeled and not selection.has("caption", recipe.partial_clips):
        yield Finding(
            "no_captions",
            "No clip has a caption, so the model will not learn to follow descriptions of a scene. To add captions, "
            f"run {messages.command('tools', 'caption', folder)}, then {messages.command('curate', folder)}.",
        )
    yield Finding("no_motion_words", describe_missing_motion_words(recipe, data))

    if isinstance(models.text, text_encoders.T5):  # `worldreel tools cache-text` has checked the prompts of a cache
        first_prompts = list(itertools.islice(prompts.of_selection(selection, recipe), MAX_COUNTED_PROMPTS))
        caveat = ""
        if len(first_prompts) == MAX_COUNTED_PROMPTS:
            caveat = f" Only the first {len(first_prompts):,} prompts were checked."
        if text := prompts.describe_long(set(first_prompts), models.text.fits):
            yield Finding("long_prompts", text + caveat)
        if text := prompts.describe_unknown(set(first_prompts), models.text.unknown_words):
            yield Finding("unknown_words", text + caveat)

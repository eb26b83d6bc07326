"""Says what a training will be taught: the share of the draws, and of the moving pixels, that reaches each loss.

Draws come from the trainer's own stream, and pixels from its own weights. Both are counted on a sample, so that the time does not
grow with the dataset.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

import numpy as np
import pyarrow as pa

from ...shared import shards
from ...shared.clip import KEY_STRIDE, AnnotatedClip
from ...shared.errors import InputError
from ...shared.labels import weights
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.labels.weights import Doubts, Weights
from ...shared.process.terminal import number
from ...shared.shards.kept import doubts_in, instance_parts, sampling_weights
from ...shared.shards.selection import Frames
from ..config import Generator, Joint, Stage, TrainRecipe
from .clips import Selection
from .stream import Stream

NUM_DRAWS = 200
NUM_CLIPS = 48
"""The number of clips whose masks and depth are read."""
MIN_WEIGHT = 0.25
"""A pixel with a lower weight does not count as taught."""
_REACHED = "reached"
_ALONG = "scene_flow along the ray"
_Weigh = Callable[[Weights], np.ndarray]
_WEIGHTS: dict[str, _Weigh] = {
    "diffusion_rgb": lambda of: of.video(KEY_STRIDE),
    "diffusion_geometry": lambda of: of.geometry()[::KEY_STRIDE],
    "depth": lambda of: of.depth(KEY_STRIDE),
    "points": lambda of: of.points(KEY_STRIDE),
    "mask": lambda of: of.dynamic(KEY_STRIDE),
    "scene_flow": lambda of: of.scene_flow(KEY_STRIDE).across,
    _ALONG: lambda of: of.scene_flow(KEY_STRIDE).along,
}
"""The weights of the latent frames in each loss that has a target at moving pixels."""


def describe(recipe: TrainRecipe, root: str, selection: Selection, stream: Stream) -> list[str]:
    """A table with a line for each loss, in the first stage that has it. An empty `root` counts no pixels."""
    stages: dict[str, Stage] = {}
    for phase in recipe.phases:
        for loss in _losses(phase.stage, recipe):
            stages.setdefault(loss, phase.stage)
    rows = _sample_rows(selection, recipe) if root and not recipe.unlabeled else []
    pixels = _count_pixels(recipe, root, rows, stream, stages)
    streams = {stage.kind: stream.with_labels(stage.needs(recipe.model)) for stage in stages.values()}
    draws = {kind: [one[position].untrusted for position in range(NUM_DRAWS)] for kind, one in streams.items()}
    lines = [f"{'loss':26}{'stage':17}{'draws':>6}{'moving pixels':>15}  largest cause of the rest"]
    for loss, stage in stages.items():
        labels = stage.labels_of(loss, recipe.model)
        of_draws = Counter(_fate_of_draw(labels, labels if recipe.unlabeled else lacks) for lacks in draws[stage.kind])
        for name in (loss, _ALONG) if loss == "scene_flow" else (loss,):
            cause = _largest_cause(pixels[name]) or _largest_cause(of_draws)
            lines.append(f"{name:26}{stage.kind:17}{_share(of_draws):>6}{_share(pixels[name]):>15}  {cause}".rstrip())
    if len(rows) == NUM_CLIPS:
        lines.append(f"moving pixels were counted in {NUM_CLIPS} clips")
    return [*lines, *_describe_captions(selection, recipe)]


def _losses(stage: Stage, recipe: TrainRecipe) -> Iterator[str]:
    if isinstance(stage, Generator | Joint):
        yield "diffusion_rgb"
        if recipe.model.geometry_latent:
            yield "diffusion_geometry"
    yield from stage.terms


def _fate_of_draw(needed: Sequence[str], untrusted: Sequence[str] | frozenset[str]) -> str:
    return next((f"no trusted {label}" for label in needed if label in untrusted), _REACHED)


def _share(counts: Counter[str], fate: str = _REACHED) -> str:
    return f"{100 * counts[fate] / counts.total():.0f} %" if counts.total() else "–"


def _largest_cause(counts: Counter[str]) -> str:
    causes = [cause for cause, count in counts.most_common() if count and cause != _REACHED]
    return f"{causes[0]} ({_share(counts, causes[0])})" if causes else ""


def _describe_captions(selection: Selection, recipe: TrainRecipe) -> list[str]:
    if recipe.unlabeled:  # their captions are in the tars
        return []
    has_caption = Counter[bool]()
    for batch in selection.batches(["split", "caption"]):
        drawn = batch.filter((sampling_weights(batch, recipe.partial_clips) > 0) & _in_splits(batch, recipe))
        has_caption.update(map(bool, drawn["caption"].to_pylist()))
    if not has_caption[False]:
        return []
    return [f"without a caption: {has_caption[False]} of {number(has_caption.total(), 'clip')} to train on"]


def _in_splits(batch: pa.RecordBatch, recipe: TrainRecipe) -> np.ndarray:
    return np.isin(batch["split"].to_numpy(zero_copy_only=False), recipe.splits)


def _sample_rows(selection: Selection, recipe: TrainRecipe) -> list[dict[str, Any]]:
    """Rows of annotated clips from all over the selection, each with `is_drawn`."""
    is_candidate = []
    is_drawn = []
    for batch in selection.batches(["split"]):
        drawn = sampling_weights(batch, recipe.partial_clips) > 0
        has_labels = drawn
        if "trusted" in batch.schema.names:
            has_labels = drawn | (batch["trusted"].value_lengths().fill_null(0).to_numpy() > 0)
        is_candidate.append(has_labels & _in_splits(batch, recipe))
        is_drawn.append(drawn)
    candidates = np.flatnonzero(np.concatenate(is_candidate))
    chosen = np.random.default_rng(0).choice(candidates, min(NUM_CLIPS, len(candidates)), replace=False)
    return [
        selection.row(int(row)) | {"is_drawn": drawn} for row, drawn in zip(chosen, np.concatenate(is_drawn)[chosen])
    ]


def _count_pixels(
    recipe: TrainRecipe, root: str, rows: Sequence[Mapping[str, Any]], stream: Stream, stages: Mapping[str, Stage]
) -> dict[str, Counter[str]]:
    """For each loss on pixels, how many moving pixels reach it, and how many are lost to each cause."""
    counts = defaultdict[str, Counter[str]](Counter)
    for row in rows:
        parts = {
            *weights.PARTS,
            "motion.key_scene_flow_valid",
            *stream.pixel_filter.parts,
            *instance_parts(row, weights.PARTS),
        }
        try:
            clip = shards.read_clip(root, row, parts)
        except (InputError, OSError):  # the report and the trainer name damaged clips
            continue
        if clip.motion is None or not clip.motion.dynamic.any():
            continue
        for name in _WEIGHTS:
            loss = name.split()[0]
            if loss in stages:
                needs = stages[loss].needs(recipe.model)
                windows = stream.with_labels(needs).windows_of(row) if row["is_drawn"] else []
                doubts = {window: doubts_in(row, window, stream.pixel_filter) for window in windows}
                labels = stages[loss].labels_of(loss, recipe.model)
                doubts = {window: one for window, one in doubts.items() if one.labels.isdisjoint(labels)}
                counts[name].update(_fates(clip, row, _WEIGHTS[name], doubts))
    return counts


def _fates(
    clip: AnnotatedClip, row: Mapping[str, Any], weigh: _Weigh, windows: Mapping[Frames, Doubts]
) -> Counter[str]:
    """What becomes of a clip's moving pixels in its latent frames, if a loss with these weights sees these windows."""

    @cache
    def is_taught(doubts: Doubts) -> np.ndarray:
        return weigh(Weights(clip, doubts)) >= MIN_WEIGHT

    assert clip.motion is not None
    check = (row["reasons"] or ["its selection"])[0].partition(":")[0]
    fates = Counter[str]()
    for key, left in enumerate(clip.motion.dynamic[:-KEY_STRIDE:KEY_STRIDE]):
        doubts = next((one for window, one in windows.items() if window.first <= key * KEY_STRIDE < window.last), None)
        if doubts is None:
            fates["in no window of `sizes`" if row["keep"] else f"rejected by {check}"] += int(left.sum())
            continue
        causes = {
            "not valid, or of low confidence": Doubts(pixels=PixelFilter(soft_weights=doubts.pixels.soft_weights)),
            "the pixel filter": Doubts(pixels=doubts.pixels),
            f"rejected by {check}": replace(doubts, instances=()),
            "doubted instances": doubts,
        }
        for cause, so_far in causes.items():
            fates[cause] += int((left & ~is_taught(so_far)[key]).sum())
            left = left & is_taught(so_far)[key]
        fates[_REACHED] += int(left.sum())
    return fates

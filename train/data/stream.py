"""The training stream: a pure function of (seed, position). Its whole state is one integer, the step.

    position -> step -> size (one per step, so ranks do equal work) -> dataset -> sample number -> epoch -> clip

Every arrow is closed form. So a run can start at any step at no cost, and the samples of a step do not depend on the
number of ranks or workers.
"""

import copy
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Literal

import numpy as np
import pyarrow as pa
import torch
from jaxtyping import Float64, Int32, Int64
from torch import Tensor

from ...shared.errors import InputError
from ...shared.geometry.resize import compare_shapes
from ...shared.labels.exclusions import LABELS
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.process import terminal
from ...shared.shards.exclusion_columns import (
    excludes_behind_scene,
    name_behind_scene,
    unusable_labels,
)
from ...shared.shards.kept import GEOMETRY_IF_POSSIBLE, NAMED_CLIPS, Needs, exclusions_in, usable_ranges, windows
from ...shared.shards.resizing import ResizeCounter
from ...shared.shards.row_types import SelectionRow
from ...shared.shards.selection import Frames
from ..config import Augmentations, Conditions, Size
from ..inputs.augmentation import Augmentation, Variant, reword
from . import prompts
from .clips import TOO_SHORT_REMEDY, Clips, Selection, load_clips
from .mixture import Schedule, derive_seed, permute, permute_all
from .noise import generator
from .sample import FPS
from .unlabeled import WORK_KEY
from .window import Window

Split = Literal["train", "validation", "test"]
_UNKNOWN_PROMPT = "\N{REPLACEMENT CHARACTER}"
"""Stands for a caption that only the shard has, because a hand-made selection leaves it null."""


@dataclass(frozen=True, kw_only=True)
class SampledWindow(Window):
    """Describes one training sample before it is read: its clip, its frame range, and its place in the sample order."""

    position: int
    step: int
    clip_id: str
    dataset: str
    epoch: int
    """How many times all clips of the dataset were sampled at this size before."""
    unlabeled: bool
    """Whether the clip is in a tar that worldreel did not write."""
    motion_prompt: str | None = None
    """The prompt with motion words, if this sample gets it instead of the plain caption."""
    skipped_augmentations: tuple[str, ...] = ()
    """The augmentations that were due for this sample, but do not suit its caption or its labels."""

    @property
    def window(self) -> Window:
        """The sample's cache key, which leaves out its place in the stream."""
        return Window(**{field.name: getattr(self, field.name) for field in fields(Window)})


class Stream:
    """An endless, exactly repeatable sequence of training samples from the usable clips of a curated dataset.

    `stream[position]` says which clip and which of its frames are sampled at a position.
    """

    def __init__(
        self,
        selection: str | Path | pa.Table | Selection,
        *,
        seed: int = 0,
        batch: int = 1,
        sizes: Sequence[Size] | None = None,
        mixture: Mapping[str, float] | None = None,
        splits: Sequence[Split] = ("train",),
        partial_clips: bool = False,
        motion_words: float = 0.0,
        augmentations: Augmentations | None = None,
        conditions: Conditions | None = None,
    ) -> None:
        """Indexes the clips, and plans their order. Arguments that are not listed are options of `TrainRecipe`.

        Args:
            selection: The table of curated clips, or its dataset folder.
            batch: The global batch size. Step s has the positions from `s * batch` to `(s + 1) * batch - 1`.
            sizes: The training sizes. With None, they are the largest valid sizes within the clips' shapes.
            mixture: The relative share of each dataset. Datasets that it does not name are left out.

        Raises:
            InputError: If nothing can be sampled.
        """
        self._selection = selection if isinstance(selection, Selection) else Selection(selection)
        self.splits = splits
        self._mixture = mixture
        self._needs = GEOMETRY_IF_POSSIBLE
        self._min_frames = min((size.frames for size in sizes or ()), default=1)
        clips = load_clips(self._selection, splits, partial_clips, self._min_frames)
        self._by_needs: dict[Needs, Stream | None] = {}
        self._lacks_labels = clips.lacks_labels
        self.pixel_filter = PixelFilter.of(self._selection.metadata)

        self.seed = seed
        self.batch = batch
        self._motion_words = motion_words
        augmentations = augmentations or Augmentations()
        self.augmentations: dict[str, Augmentation] = augmentations.active
        self._augmentation_parts = augmentations.needed_parts()
        self.input_parts = self._augmentation_parts | (conditions or Conditions()).needed_parts()
        """The parts of a clip that are read for the conditions and the augmentations."""
        self._partial_clips = partial_clips
        self.num_partial = clips.num_partial
        self._partial_ids = clips.partial_ids
        self.short_partial = clips.short_partial

        sizes = _largest_sizes(clips) if sizes is None else sizes
        self._sizes = {str(size): size for size in sizes}
        sources = _bucket_clips(clips, sizes)
        clips = self._rescale_weights(clips, sources)
        self._schedule(clips, sources, mixture)
        self.num_too_short = len(clips.row) - self.num_clips
        self._too_short = np.delete(clips.row, np.concatenate(list(sources.values())))[:NAMED_CLIPS].tolist()
        self.enlarged = _count_resized(clips, {source: sources[source] for source in self._rows}, self._sizes)
        self.fps = _most_sampled_fps(clips, mixture, sources)
        """The frame rate that is sampled most often."""
        self.hash = clips.hash
        self.exclusions_hash = clips.exclusions_hash

    def _rescale_weights(self, clips: Clips, sources: Mapping[tuple[str, str], Int64[np.ndarray, " _"]]) -> Clips:
        """Makes the mixture that the dataset was curated with hold over the clips that are sampled."""
        sampled = np.concatenate(list(sources.values()))
        weight = clips.weight.copy()
        weight[sampled] = self._selection.rescale_to_mixture(clips.row[sampled], weight[sampled])
        return replace(clips, weight=weight)

    def _schedule(
        self,
        clips: Clips,
        sources: Mapping[tuple[str, str], Int64[np.ndarray, " _"]],
        mixture: Mapping[str, float] | None,
    ) -> None:
        """Sets up the sampling order: each step's video size, each sample's dataset, and the clips of an epoch.

        `sources` maps (dataset, video size) to the indices of its clips.
        """
        self.num_clips = sum(len(indices) for indices in sources.values())
        weights = {source: float(clips.weight[i].astype(np.float64).sum()) for source, i in sources.items()}
        self._counts = {source: len(indices) for source, indices in sources.items()}
        self._shares = mixture or _sum_by_dataset(weights)
        self._size_schedule, self._dataset_schedules = _build_schedules(weights, mixture)
        self._rows = {
            (dataset, size): _rows_of_epoch(clips, indices)
            for (dataset, size), indices in sources.items()
            if not mixture or dataset in mixture
        }

    def with_labels(self, needs: Needs) -> "Stream":
        """Returns a stream of the samples that have one of these sets of labels, or of all samples if none has."""
        return (self._filter_by_labels_cached(needs) or self).with_batch(self.batch)

    def has_labels(self, needs: Needs) -> bool:
        """Returns whether any training sample has one of the label sets in `needs`."""
        return self._filter_by_labels_cached(needs) is not None

    def _filter_by_labels_cached(self, needs: Needs) -> "Stream | None":
        if needs == self._needs or not self._lacks_labels:
            return self
        if needs not in self._by_needs:
            self._by_needs[needs] = self._filter_by_labels(needs)
        return self._by_needs[needs]

    def _filter_by_labels(self, needs: Needs) -> "Stream | None":
        """Returns a copy of this stream that samples only frames which have the required labels.

        `needs` lists alternative sets of labels, such as ("depth", "flow"). Returns None if no clip of the dataset
        mixture has enough such frames in a row for a training sample.
        """
        clips = load_clips(self._selection, self.splits, self._partial_clips, self._min_frames, needs)
        try:
            sources = _bucket_clips(clips, list(self._sizes.values()))
        except InputError:
            return None

        # A dataset without such frames drops out of the mixture.
        datasets = {dataset for dataset, _ in sources}
        mixture = {name: share for name, share in (self._mixture or {}).items() if name in datasets}
        if self._mixture and not mixture:
            return None

        stream = copy.copy(self)
        stream._needs = needs
        stream._schedule(self._rescale_weights(clips, sources), sources, mixture)
        return stream

    def with_batch(self, batch: int) -> "Stream":
        """Returns a stream of the same clips, with another global batch size."""
        stream = copy.copy(self)
        stream.batch = batch
        return stream

    def with_conditions(self, conditions: Conditions) -> "Stream":
        """Returns a stream of the same samples, for which the labels of these conditions are read."""
        stream = copy.copy(self)
        stream.input_parts = self._augmentation_parts | conditions.needed_parts()
        stream._by_needs = {}  # the narrowed streams have the old conditions
        return stream

    def __getitem__(self, position: int) -> SampledWindow:
        """Chooses the clip, frame range, prompt and augmentations of the training sample at `position`.

        The choice is deterministic given the seed, and reads no frames.
        """
        if position < 0:
            raise InputError(f"position {position}: a position in the stream of samples cannot be negative")

        # Choose the size, the dataset and the clip.
        step, index_in_batch = divmod(position, self.batch)
        size, earlier_steps = self._size_schedule[step]
        dataset, number = self._dataset_schedules[size][earlier_steps * self.batch + index_in_batch]
        rows = self._rows[dataset, size]
        epoch, turn = divmod(number, len(rows))
        row_number = int(rows[permute(turn, len(rows), self._epoch_seed(dataset, size, epoch))])
        row = self._selection.row(row_number)

        # Choose the frame range, the prompt and the augmentations.
        candidates = self._windows(row, self._sizes[size])
        window = candidates[int(torch.randint(len(candidates), (), generator=generator(self.seed, position, "window")))]
        row = prompts.at_rate_of(row, window.first, window.length)
        chance = float(torch.rand((), generator=generator(self.seed, position, "motion_words")))
        motion_prompt = prompts.with_motion(row) if chance < self._motion_words else None
        due_variants = list(self._choose_variants(row["clip_id"], epoch))
        variants = _keep_applicable_variants(due_variants, row, motion_prompt)

        return SampledWindow(
            position=position,
            step=step,
            clip_id=row["clip_id"],
            dataset=dataset,
            epoch=epoch,
            size=self._sizes[size],
            start=window.first,
            row=row_number,
            unlabeled=row["work_key"] == WORK_KEY,
            unusable_labels=self._excluded_labels(row, window),
            motion_prompt=motion_prompt,
            variants=variants,
            skipped_augmentations=tuple(variant.name for variant in due_variants if variant not in variants),
        )

    def rows_at(self, positions: Int64[np.ndarray, " n"]) -> Int64[np.ndarray, " n"]:
        """Returns the row number of the clip that is sampled at each of these positions of the training stream.

        It is a vectorized `self[position].row`, and does not read the clip table.
        """
        rows = np.empty_like(positions)
        steps, indices_in_batch = np.divmod(positions, self.batch)
        size_indices, earlier_steps = self._size_schedule.at_turns(steps)
        for size_index, size in enumerate(self._size_schedule.names):
            schedule = self._dataset_schedules[size]
            dataset_indices, numbers = schedule.at_turns(earlier_steps * self.batch + indices_in_batch)
            for dataset_index, dataset in enumerate(schedule.names):
                is_of_source = (size_indices == size_index) & (dataset_indices == dataset_index)
                rows[is_of_source] = self._rows_of_source(dataset, size, numbers[is_of_source])
        return rows

    def _rows_of_source(self, dataset: str, size: str, numbers: Int64[np.ndarray, " n"]) -> Int32[np.ndarray, " n"]:
        """Returns the clip's row for the n-th sample of a dataset at a size, for each n in `numbers`."""
        rows = self._rows[dataset, size].numpy()
        epochs, turns = np.divmod(numbers, len(rows))
        distinct_epochs, epoch_indices = np.unique(epochs, return_inverse=True)
        seeds = np.array([self._epoch_seed(dataset, size, epoch) for epoch in distinct_epochs.tolist()], np.uint64)
        return rows[permute_all(turns, len(rows), seeds[epoch_indices])]

    def _epoch_seed(self, dataset: str, size: str, epoch: int) -> int:
        return derive_seed("epoch", self.seed, dataset, size, epoch)

    def _choose_variants(self, clip_id: str, epoch: int) -> Iterator[Variant]:
        """Yields the augmentations to apply to a clip in this epoch.

        They follow a fixed cycle with a random start: `probability=0.5` mirrors a clip in exactly every second epoch.
        This fills the VAE latent cache with all augmented versions of the clip sooner than independent draws would.
        """
        for name, augmentation in self.augmentations.items():
            clip_generator = generator(self.seed, 0, f"{name} of {clip_id}")
            start = float(torch.rand((), generator=clip_generator)) * augmentation.variants

            # A counter grows by `probability` in each epoch. The augmentation is due when it reaches an integer.
            count = int(start + epoch * augmentation.probability)
            next_count = int(start + (epoch + 1) * augmentation.probability)
            if next_count > count:
                yield Variant(name=name, augmentation=augmentation, number=count % augmentation.variants)

    def at_each_window(self, sampled: SampledWindow) -> list[SampledWindow]:
        """Returns one copy of a sample for each start frame at which it can be cut from its clip, earliest first."""
        row = self.row(sampled)
        windows = self._windows(row, sampled.size)
        return [
            replace(
                sampled,
                start=window.first,
                unusable_labels=self._excluded_labels(row, window),
                motion_prompt=sampled.motion_prompt
                and prompts.with_motion(prompts.at_rate_of(row, window.first, window.length)),
            )
            for window in windows
        ]

    def _excluded_labels(self, row: SelectionRow, window: Frames) -> frozenset[str]:
        """Returns the names of the labels that training cannot use in these frames, as they are missing or unreliable.

        The set may also hold names for unsure depth and for pixels behind the scene, which mask out only some pixels.
        They are included because the set is part of the sample's key in the VAE latent cache.
        """
        exclusions = exclusions_in(row, window)

        names = exclusions.labels
        if exclusions.unsure_depth and not self.pixel_filter.soft_weights:
            names |= {"unsure_depth"}
        if excludes_behind_scene(row):
            names |= {name_behind_scene()}
        return names

    def _windows(self, row: SelectionRow, size: Size) -> list[Frames]:
        return windows(row, self._needs, size.frames, partial_clips=self._partial_clips)

    def windows_of(self, row: SelectionRow) -> list[Frames]:
        """Returns the frame ranges that can be sampled from a clip, or none if it is too short for every size."""
        ranges = usable_ranges(row, self._needs, self._min_frames, partial_clips=self._partial_clips)
        num_usable_frames = max((frames.length for frames in ranges), default=0)
        sizes = list(self._sizes.values())
        size_index = _choose_size_index(num_usable_frames, row["height"], row["width"], sizes)
        return [] if size_index < 0 else self._windows(row, sizes[size_index])

    def unusable_in_step(self, step: int) -> tuple[frozenset[str], ...]:
        """Returns the labels that each sample of a step lacks. Every rank knows them without asking the others."""
        if not self._lacks_labels:
            return (frozenset(),) * self.batch
        return tuple(self[position].unusable_labels for position in self.positions(step))

    def size(self, step: int) -> Size:
        """Returns the size that all samples of a step have."""
        return self._sizes[self._size_schedule[step][0]]

    def describe_shares(self) -> str:
        """Describes each dataset's share of the training samples and its number of clips, in one line."""
        total = sum(self._shares.values())
        return ", ".join(
            f"{100 * self._shares.get(name, 0) / total:.3g} % from {count:,.0f} "
            f"clip{'' if count == 1 else 's'} of {name}"
            for name, count in _sum_by_dataset(self._counts).items()
        )

    def describe_unused(self) -> str:
        """Returns a warning about the clips that are too short for every training size, or "" if there are none."""
        if not self.num_too_short:
            return ""
        fewest = min(size.frames for size in self._sizes.values())
        names = ", ".join(self._selection.row(number)["clip_id"] for number in self._too_short)
        clips = "kept or partly usable clips" if self._partial_clips else "kept clips"
        return (
            f"{self.num_too_short} of {self.num_clips + self.num_too_short} {clips} are not used, because the "
            f"shortest size has {fewest} frames and these clips have fewer usable ones (for example {names}). "
            "To use them, add a shorter size to `sizes`."
        )

    def describe_partial(self) -> str:
        """Tells the user whether training uses or skips the clips in which only some labels passed curation.

        Returns the message, or "" if there are no such clips.
        """
        if not self.num_partial:
            return ""
        clips = terminal.number(self.num_partial, "partly usable clip")
        if self._partial_clips:
            return f"Training also uses {clips}. The losses ignore the labels that `curate` excluded."
        return (
            f"Training skips {clips} (for example {', '.join(self._partial_ids)}), because some labels failed a check "
            "or time jumps. To train on the remaining labels, add `--set partial_clips=true`."
        )

    def row(self, sampled: SampledWindow) -> SelectionRow:
        """Returns the selection's row for a sample's clip, with its shard, its byte ranges and its caption."""
        return self._selection.row(sampled.row)

    def positions(self, step: int, rank: int = 0, world: int = 1) -> range:
        """Returns the indices of the samples that one of `world` ranks processes in a training step."""
        if self.batch % world:
            raise InputError(
                f"a global batch of {self.batch} does not divide among {world} ranks. "
                f"Set `batch` to a multiple of {world}."
            )
        per_rank = self.batch // world
        return range(step * self.batch + rank * per_rank, step * self.batch + (rank + 1) * per_rank)

    def sources(self) -> list[tuple[str, Size]]:
        """Returns every pair of a dataset and a size that is sampled."""
        return [(dataset, self._sizes[size]) for dataset, size in sorted(self._rows)]

    def position_of(self, dataset: str, size: Size, number: int) -> int:
        """Returns the position at which a dataset is sampled for the `number`-th time (from 0) at this size."""
        nth_step, index_in_batch = divmod(self._dataset_schedules[str(size)].turn(dataset, number), self.batch)
        return self._size_schedule.turn(str(size), nth_step) * self.batch + index_in_batch


def _keep_applicable_variants(
    variants: list[Variant], row: SelectionRow, motion_prompt: str | None
) -> tuple[Variant, ...]:
    """Drops the augmentations that need a label which the clip lacks, or that could make its prompt false."""
    if not variants:
        return ()
    texts = [_UNKNOWN_PROMPT if row["caption"] is None else prompts.plain(row)]
    if motion_prompt:
        texts.append(motion_prompt)
    missing = frozenset(LABELS) if row["work_key"] == WORK_KEY else unusable_labels(row)

    applied: list[Variant] = []
    for variant in variants:
        has_labels = missing.isdisjoint(variant.augmentation.declared("labels"))
        if has_labels and all(variant.augmentation.applies_to(reword(text, applied)) for text in texts):
            applied.append(variant)
    return tuple(applied)


def _bucket_clips(clips: Clips, sizes: Sequence[Size]) -> dict[tuple[str, str], Int64[np.ndarray, " N"]]:
    """Groups the clips into buckets by dataset and nearest training size, and returns each bucket's clip indices.

    A clip with too few frames for every size is left out. Raises InputError if that leaves no clip.
    """
    size_of_shape = np.array([_choose_size_index(*shape, sizes) for shape in clips.shapes])
    sources = {}
    for size_index, size in enumerate(sizes):
        has_size = (size_of_shape == size_index)[clips.shape]
        for dataset_index, dataset in enumerate(clips.datasets):
            indices = np.flatnonzero(has_size & (clips.dataset == dataset_index))
            if len(indices):
                sources[dataset, str(size)] = indices
    if not sources:
        fewest = min(size.frames for size in sizes)
        raise InputError(f"no clip has {fewest} frames in a row, which the shortest size needs. {TOO_SHORT_REMEDY}")
    return sources


def _count_resized(
    clips: Clips, sources: Mapping[tuple[str, str], Int64[np.ndarray, " _"]], sizes: Mapping[str, Size]
) -> ResizeCounter:
    """Counts the clips that must be upscaled or cropped much to reach their training resolution, for a warning."""
    enlarged = ResizeCounter()
    for (_, name), indices in sources.items():
        for shape, count in zip(*np.unique(clips.shape[indices], return_counts=True)):
            _, height, width = clips.shapes[shape]
            enlarged.add((height, width), (sizes[name].height, sizes[name].width), int(count))
    return enlarged


def _most_sampled_fps(
    clips: Clips, mixture: Mapping[str, float] | None, sources: Mapping[tuple[str, str], Int64[np.ndarray, " _"]]
) -> float:
    """Returns the most common frame rate of the training samples, given the clips' weights and the dataset mixture."""
    used = np.concatenate(list(sources.values()))
    dataset = clips.dataset[used]
    weight = clips.weight[used]
    fps = np.nan_to_num(clips.fps[used], nan=FPS)
    if mixture:
        share = np.array([mixture.get(name, 0.0) for name in clips.datasets])
        weight = weight * share[dataset] / np.bincount(dataset, weight)[dataset]

    # Rates such as 29.97 and 30 count as one group. The result is the median of the heaviest group.
    rounded = fps.round().astype(np.int64)
    return round(float(np.median(fps[rounded == np.bincount(rounded, weight).argmax()])), 3)


def _choose_size_index(frames: int, height: int, width: int, sizes: Sequence[Size]) -> int:
    """Returns the index of the training size that suits a clip best, or -1 if the clip is too short for all of them.

    Of the sizes for which the clip has enough frames, the nearest aspect ratio wins. Ties go to the size with the most
    frames, and then to the nearest area.
    """

    def distance(number: int) -> tuple[float, int, float]:
        size = sizes[number]
        aspect, area = compare_shapes((height, width), (size.height, size.width))
        return aspect, -size.frames, area

    return min((number for number, size in enumerate(sizes) if size.frames <= frames), key=distance, default=-1)


def size_for(image_shape: Sequence[int], sizes: Sequence[Size]) -> Size:
    """Returns the size nearest in aspect ratio to an image of shape (H, W, ...), and among those the longest."""
    return sizes[_choose_size_index(max(size.frames for size in sizes), image_shape[0], image_shape[1], sizes)]


def _largest_sizes(clips: Clips) -> list[Size]:
    """Derives default training sizes by rounding each clip's shape down to 8N + 1 frames and multiples of 16 pixels."""
    legal = {
        ((t - 1) // 8 * 8 + 1, h // 16 * 16, w // 16 * 16) for t, h, w in clips.shapes if t >= 9 and h >= 16 and w >= 16
    }
    if not legal:
        raise InputError("no clip is large enough to train on: a clip needs at least 9 frames and 16 pixels per side")
    return [Size(frames=t, height=h, width=w) for t, h, w in sorted(legal)]


def _rows_of_epoch(clips: Clips, indices: Int64[np.ndarray, " N"]) -> Int32[Tensor, " epoch"]:
    """Lists each clip's row, repeated by its weight. The result is a tensor, so that workers share its memory."""
    return torch.from_numpy(np.repeat(clips.row[indices], _count_repeats(clips.weight[indices].astype(np.float64))))


def _count_repeats(weights: Float64[np.ndarray, " n"]) -> Int64[np.ndarray, " n"]:
    """Converts sampling weights into the whole number of times that each clip appears in an epoch.

    For example, the weights 1 and 1.5 give 2 and 3. The lightest clip gets the smallest count, up to 16, with which all
    ratios are kept within 2 %.
    """
    ratio = weights / weights.min()
    for multiplier in range(1, 17):
        if (np.abs(ratio * multiplier / np.round(ratio * multiplier) - 1) < 0.02).all():
            break
    return np.round(ratio * multiplier).astype(np.int64)


def _sum_by_dataset(values: Mapping[tuple[str, str], float]) -> dict[str, float]:
    """Sums the values of every (dataset, size) over the sizes."""
    total: dict[str, float] = defaultdict(float)
    for (dataset, _), value in values.items():
        total[dataset] += value
    return total


def _build_schedules(
    weights: Mapping[tuple[str, str], float], mixture: Mapping[str, float] | None
) -> tuple[Schedule, dict[str, Schedule]]:
    """Builds round-robin schedules that mix datasets in the requested proportions, with one video size per batch.

    `weights` maps (dataset, video size) to the total sampling weight of its clips.

    Returns:
        The schedule that picks each step's size, and for each size the schedule that picks each sample's dataset.
    """
    dataset_weights = _sum_by_dataset(weights)
    if missing := set(mixture or {}) - set(dataset_weights):
        raise InputError(
            f"The option mixture names {', '.join(sorted(missing))}, but the selection has clips of "
            f"{', '.join(sorted(dataset_weights))} only. Use those dataset names."
        )

    # Divide each dataset's share among its sizes by weight, so that they all finish their epochs together.
    share = mixture or dataset_weights
    by_size: dict[str, dict[str, float]] = defaultdict(dict)
    for (dataset, size), weight in weights.items():
        if dataset in share:
            by_size[size][dataset] = share[dataset] * weight / dataset_weights[dataset]

    size_schedule = Schedule({size: sum(by_dataset.values()) for size, by_dataset in by_size.items()})
    return size_schedule, {size: Schedule(by_dataset) for size, by_dataset in by_size.items()}

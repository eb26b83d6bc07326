"""From positions of the stream to batches: threads fetch the bytes that a stage needs, worker processes decode them.

If a window's latents are cached (`train.data.latent_cache`), its pixels and flow are neither read nor decoded, and
its labels are decoded only at the latent frames. A plug-in that needs all frames turns this off by asking for `rgb`.

There is no state to save: micro-batch i of a rank is a pure function of i. So the number of workers may change between
any two starts, and a run can start in the middle at no cost.
"""

import hashlib
import math
import multiprocessing
from collections.abc import Collection, Generator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from jaxtyping import Int64
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, get_worker_info

from ...shared import shards
from ...shared.clip import KEY_STRIDE, AnnotatedClip
from ...shared.errors import InputError
from ...shared.files import StorageError
from ...shared.process import spawning
from ...shared.shards.exclusion_columns import excludes_behind_scene
from ...shared.shards.kept import exclusions_in, instance_parts, kept_exclusions, mark_behind_scene, occlusion_parts
from ...shared.shards.row_types import SelectionRow
from ...shared.shards.selection import Frames
from ..config import Generator as GeneratorStage
from ..config import Reading, Stage
from ..inputs import augmentation
from . import cache_entries, loader_workers, unlabeled
from .latent_cache import CachedWindow, LatentCache
from .sample import Batch, Encoded, Sample, collate
from .shard_cache import ShardCache
from .stream import SampledWindow, Stream
from .targets import from_clip, placeholder
from .window import Window

Members = dict[str, bytes]
KeptSamples = dict[Window, Sample]
_MIN_SAMPLES_PER_WORKER = 4
"""Starting a worker takes about as long as decoding this many large samples."""
DATA_ERRORS = (InputError, OSError)
"""The exceptions that a damaged clip raises. Any other, such as an outage of the storage, stops training."""


@dataclass(frozen=True, kw_only=True)
class Failure:
    """A sample that could not be read. A placeholder of weight 0 took its place."""

    position: int
    clip_id: str
    reason: str


@dataclass(frozen=True, kw_only=True, eq=False)
class LoadedBatch:
    """A batch from the data loader, with its samples' indices in the training stream and any errors in reading them."""

    batch: Batch
    positions: tuple[int, ...]
    failures: tuple[Failure, ...]

    def pin_memory(self) -> "LoadedBatch":
        """Copies the batch to page-locked memory, from which a GPU copies while it computes. `DataLoader` calls it."""
        return replace(self, batch=self.batch.map_tensors(Tensor.pin_memory))


@dataclass(frozen=True, kw_only=True, eq=False)
class SampleBytes:
    """The undecoded data of one training sample: its clip's tar members, and its VAE latents if they are cached."""

    members: Members = field(default_factory=dict)
    cached: CachedWindow | None = None
    """The window's latents, if they are cached. `members` then holds only what is needed beside them."""
    first_frame: Tensor | None = None
    """The cached first frame, if the video was not read. Only the labels of the latent frames are then decoded."""
    cache_name: str = ""
    """The name of the window in the latent cache; empty without a cache."""
    error: Exception | None = None
    """Why the bytes could not be read."""


class Fetcher:
    """Reads the undecoded bytes of training samples from the shards, or from a local cache. Threads may share it.

    `parts` names the files to read for each clip, such as `rgb`. If a sample's VAE latents are cached,
    `parts_beside_latents` is used instead. The mask of logos and other overlays is always read, as every loss needs it.
    """

    def __init__(
        self,
        dataset_folder: str,
        config: Reading,
        parts: frozenset[str],
        parts_beside_latents: frozenset[str] = frozenset(),
        latents: LatentCache | None = None,
    ) -> None:
        self.dataset_folder = dataset_folder
        self.parts = parts
        self.parts_beside_latents = parts_beside_latents
        self.latents = latents
        self.cache = ShardCache(Path(config.cache), int(config.cache_gb * 2**30)) if config.cache else None

    def __call__(self, sampled: SampledWindow, row: SelectionRow, use_latents: bool = True) -> SampleBytes:
        """Reads the undecoded files of a training sample and, with `use_latents`, its cached VAE latents.

        If the clip is damaged, the result holds the error instead of raising it.
        """
        try:
            if self.latents is None:
                return SampleBytes(members=self._read(row, self.parts))

            members = self.read_record(row)
            name = self.latents.name(sampled.clip_id, members, sampled.window)
            cached = self.latents.read(name) if use_latents else None

            parts = self.parts if cached is None else self.parts_beside_latents
            if parts and not sampled.unlabeled:
                members = self._read(row, parts)
            first_frame = None if cached is None or "rgb" in parts else cached.first_frame
            return SampleBytes(members=members, cached=cached, first_frame=first_frame, cache_name=name)
        except DATA_ERRORS as error:
            return SampleBytes(error=error)

    def read_record(self, row: SelectionRow) -> Members:
        """Reads the files of a clip from which its key in the VAE latent cache is computed.

        For a labeled clip, these are the overlay mask and the JSON metadata, which has the checksums of the other
        files. A plain WebDataset tar has no checksums, so the video and its caption are read.
        """
        return self._read(row, frozenset())

    def _read(self, row: SelectionRow, wanted: frozenset[str]) -> Members:
        """Reads the `wanted` files of a clip from its shard, through the local disk cache if there is one.

        It also reads the files that the loss masks need, to ignore logos and pixels with unreliable labels.
        """
        wanted |= {"overlay", *instance_parts(kept_exclusions(row).instances, wanted), *occlusion_parts(row, wanted)}
        parts = None if row["work_key"] == unlabeled.WORK_KEY else tuple(sorted(wanted))
        if self.cache is None:
            return shards.read_members(self.dataset_folder, row, parts)

        identity = repr((self.dataset_folder, parts, row["shard"], row["clip_id"], row["work_key"], row["parts"]))
        key = hashlib.blake2b(identity.encode(), digest_size=16).digest()
        name = cache_entries.name(row["clip_id"], key) + cache_entries.SUFFIX
        members = self.cache.get(name)
        if members is None:
            members = shards.read_members(self.dataset_folder, row, parts)
            self.cache.put(name, row["clip_id"], members)
        return members


class Samples(Dataset):
    """A map-style PyTorch dataset of one rank's micro-batches, from `first_step` up to but excluding `last_step`."""

    def __init__(
        self,
        stream: Stream,
        dataset_folder: str,
        stages: Sequence[Stage],
        config: Reading,
        *,
        first_step: int,
        last_step: int,
        micro_batch: int,
        rank: int = 0,
        world: int = 1,
        device: torch.device | str = "cpu",
        kept: KeptSamples | None = None,
        latents: LatentCache | None = None,
    ) -> None:
        """Prepares to read one rank's share of each global batch.

        Args:
            stages: The training stages, which decide the labels that are read.
            world: The number of ranks among which a global batch is divided.
            device: With `config.keep`, the device on which decoded samples stay.
            kept: With `config.keep`, the dictionary that holds those samples.
            latents: The cache of VAE latents. It is not used with `config.keep`.
        """
        self.stream = stream
        self.config = config
        self.device = device if config.keep else "cpu"
        self._memory: KeptSamples = kept if config.keep and kept is not None else {}

        self.first_step = first_step
        self.micro_batch = micro_batch
        self.rank = rank
        self.world = world
        self.per_step = stream.batch // world // micro_batch
        self.length = (last_step - first_step) * self.per_step
        self._fetcher = Fetcher(
            dataset_folder, config, *_list_parts_to_read(stream, stages), None if config.keep else latents
        )

        # Keeping decoded samples in memory pays only if clips are sampled more than once.
        repeats_clips = self.length * micro_batch > stream.num_clips
        memory_gb = config.memory_gb if repeats_clips and latents is None else 0
        self._free_bytes = math.inf if config.keep else memory_gb * 2**30
        self._pool: ThreadPoolExecutor | None = None
        self._pending: dict[int, list[Future[SampleBytes]]] = {}

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, item: int) -> LoadedBatch:
        """Loads this rank's micro-batch number `item`, through the in-memory cache or from prefetched bytes."""
        sampled_windows = self._sampled_windows(item)
        if self._free_bytes > 0:
            loaded = _collate(sampled_windows, [self._load_through_memory(sampled) for sampled in sampled_windows])
            windows = () if loaded.failures else tuple(sampled.window for sampled in sampled_windows)
        else:
            self._fetch_ahead(item)
            fetched = [future.result() for future in self._pending.pop(item)]
            loaded = _decode_batch(self.stream, sampled_windows, fetched, self._fetcher)
            windows = ()

        unusable_labels = self.stream.unusable_in_step(sampled_windows[0].step)
        return replace(loaded, batch=replace(loaded.batch, unusable_in_step=unusable_labels, windows=windows))

    def _load_through_memory(self, sampled: SampledWindow) -> tuple[Sample, Failure | None]:
        """Returns a decoded sample from the in-memory cache, and reads it into the cache first if necessary.

        The second value is the failure if the sample is unreadable, and otherwise None. Failures are not cached.
        """
        if sampled.window in self._memory:
            return self._memory[sampled.window], None

        # Decoding costs most, so all frame windows of the clip are cut out at once.
        fetched = self._fetcher(sampled, self.stream.row(sampled))
        siblings = self.stream.at_each_window(sampled)
        frames = range(siblings[0].start, siblings[-1].start + sampled.size.frames)
        try:
            clip = _decode_clip(self.stream, sampled, fetched, frames)
            samples = {sibling.window: _cut_sample(self.stream, sibling, clip).to(self.device) for sibling in siblings}
        except DATA_ERRORS:
            sample, failure = _decode_or_substitute(self.stream, sampled, fetched)
            return sample.to(self.device), failure

        self._memory.update(samples)
        self._free_bytes -= sum(sample.num_bytes for sample in samples.values())
        return self._memory[sampled.window], None

    def _sampled_windows(self, item: int) -> list[SampledWindow]:
        step, micro = divmod(item, self.per_step)
        positions = self.stream.positions(self.first_step + step, self.rank, self.world)
        return [self.stream[p] for p in positions[micro * self.micro_batch : (micro + 1) * self.micro_batch]]

    def _fetch_ahead(self, item: int) -> None:
        """Starts background reads for this micro-batch, and for the next ones that this worker will be asked for."""
        if self._pool is None:
            self._pool = ThreadPoolExecutor(self.config.threads, thread_name_prefix="fetch")

        # The DataLoader deals the items to its workers in turn.
        worker = get_worker_info()
        stride = worker.num_workers if worker else 1
        for next_item in range(item, min(item + (self.config.ahead + 1) * stride, self.length), stride):
            if next_item not in self._pending:
                rows = [(sampled, self.stream.row(sampled)) for sampled in self._sampled_windows(next_item)]
                self._pending[next_item] = [self._pool.submit(self._fetcher, sampled, row) for sampled, row in rows]


class ListedSamples(Samples):
    """A PyTorch dataset that loads an explicit list of training samples one by one, to fill the latent cache."""

    def __init__(
        self,
        streams: Sequence[Stream],
        places: Int64[np.ndarray, "n 2"],
        dataset_folder: str,
        config: Reading,
        latents: LatentCache,
    ) -> None:
        """Prepares to load the training samples that `places` lists, with fewer workers if the list is short.

        Each row of `places` has an index into `streams`, and the sample's position in that stream. All streams must
        sample from the same table of clips.
        """
        config = config.changed(workers=min(config.workers or 0, len(places) // _MIN_SAMPLES_PER_WORKER))
        stream = streams[0].with_batch(1)
        super().__init__(
            stream,
            dataset_folder,
            [GeneratorStage()],
            config,
            first_step=0,
            last_step=len(places),
            micro_batch=1,
            latents=latents,
        )
        self._streams = streams
        self._places = places

    def _sampled_windows(self, item: int) -> list[SampledWindow]:
        stream_index, position = self._places[item].tolist()
        return [self._streams[stream_index][position]]


def read(
    stream: Stream, dataset_folder: str, parts: Collection[str], config: Reading, positions: Collection[int]
) -> LoadedBatch:
    """Loads the training samples with the indices `positions` as one batch, without workers or cached latents.

    `parts` names the data to load for each clip, such as `rgb`. Labels that are needed for loss masks, conditioning or
    augmentation are added automatically.
    """
    fetcher = Fetcher(dataset_folder, config, stream.pixel_filter.parts.union(stream.input_parts, parts))
    sampled_windows = [stream[position] for position in positions]
    fetched = [fetcher(sampled, stream.row(sampled)) for sampled in sampled_windows]
    return _decode_batch(stream, sampled_windows, fetched, fetcher)


def read_for_conditions(stream: Stream, dataset_folder: str, sampled: SampledWindow) -> Batch:
    """Loads a sample as a batch of one, with the labels for conditioning inputs such as the camera path.

    The video is decoded only if a condition or an augmentation needs it. An unreadable sample has no labels.
    """
    fetcher = Fetcher(dataset_folder, Reading(), stream.input_parts | stream.pixel_filter.parts)
    fetched = fetcher(sampled, stream.row(sampled))
    fetched = replace(fetched, first_frame=_blank_first_frame(sampled, stream.input_parts))
    return _collate([sampled], [_decode_or_substitute(stream, sampled, fetched)]).batch


def _blank_first_frame(sampled: SampledWindow, parts: frozenset[str]) -> Tensor | None:
    """Returns a stand-in for `SampleBytes.first_frame`, to decode a sample as if its latents were cached."""
    return None if "rgb" in parts else torch.zeros(sampled.size.height, sampled.size.width, 3, dtype=torch.uint8)


def read_as_in_step(
    stream: Stream, dataset_folder: str, stage: Stage, sampled: SampledWindow, *, is_cached: bool
) -> tuple[LoadedBatch, int]:
    """Loads one sample as a training step of `stage` would, so that the caller can time the data loader.

    `is_cached` simulates a hit in the VAE latent cache, with which less must be read and decoded. Returns the sample as
    a batch of one, and the number of bytes that were read.
    """
    parts, beside_latents = _list_parts_to_read(stream, [stage])
    fetched = Fetcher(dataset_folder, Reading(), beside_latents if is_cached else parts)(sampled, stream.row(sampled))
    if is_cached:
        fetched = replace(fetched, first_frame=_blank_first_frame(sampled, beside_latents))
    loaded = _collate([sampled], [_decode_or_substitute(stream, sampled, fetched)])
    return loaded, sum(map(len, fetched.members.values()))


def _list_parts_to_read(stream: Stream, stages: Sequence[Stage]) -> tuple[frozenset[str], frozenset[str]]:
    """Lists the tar members that training reads from a clip, for its losses, its inputs and the pixel filter.

    Returns two sets of names: one for a sample that must be encoded, and one for a sample whose latents are cached.
    """
    filter_parts = stream.pixel_filter.parts
    beside_latents = stream.input_parts.union(*(stage.parts_beside_latents for stage in stages))
    parts = filter_parts.union(beside_latents, *(stage.parts for stage in stages))
    if beside_latents:
        beside_latents |= filter_parts
    return parts, beside_latents


def _decode_batch(
    stream: Stream, sampled_windows: list[SampledWindow], fetched: list[SampleBytes], fetcher: Fetcher
) -> LoadedBatch:
    """Decodes the fetched bytes of several samples into a batch, and attaches their cached latents if all have them.

    If only some have them, the samples are fetched again with their videos. If there is a latent cache, a batch without
    latents gets the keys under which the trainer should store them.
    """
    cached = [sample_bytes.cached for sample_bytes in fetched if sample_bytes.cached is not None]
    if 0 < len(cached) < len(fetched):
        # A sample with cached latents has only its first frame, and cannot be stacked with the others.
        fetched = [
            sample_bytes if sample_bytes.error else fetcher(sampled, stream.row(sampled), use_latents=False)
            for sampled, sample_bytes in zip(sampled_windows, fetched)
        ]
        cached = []

    samples = [
        _decode_or_substitute(stream, sampled, sample_bytes)
        for sampled, sample_bytes in zip(sampled_windows, fetched, strict=True)
    ]
    loaded = _collate(sampled_windows, samples)

    if cached:
        encoded = Encoded.cat([window.encoded for window in cached])
        return replace(loaded, batch=replace(loaded.batch, encoded=encoded))
    if fetcher.latents is None:
        return loaded
    names = tuple("" if failure else sample_bytes.cache_name for sample_bytes, (_, failure) in zip(fetched, samples))
    return replace(loaded, batch=replace(loaded.batch, cache_names=names))


def _collate(sampled_windows: list[SampledWindow], samples: list[tuple[Sample, Failure | None]]) -> LoadedBatch:
    """Stacks decoded training samples into a batch, replacing each caption by the prompt to train on.

    A prompt may also describe the motion, and is reworded to match augmentations: mirroring swaps "left" and "right".
    `samples` pairs each sample with its read error, or None.
    """
    # Prompts are set this late because a sample that is cached in memory may need a different one each time.
    prompted = [
        replace(sample, caption=augmentation.reword(sampled.motion_prompt or sample.caption, sampled.variants))
        for sampled, (sample, _) in zip(sampled_windows, samples)
    ]
    return LoadedBatch(
        batch=collate(prompted),
        positions=tuple(sampled.position for sampled in sampled_windows),
        failures=tuple(failure for _, failure in samples if failure is not None),
    )


def _decode_or_substitute(
    stream: Stream, sampled: SampledWindow, fetched: SampleBytes
) -> tuple[Sample, Failure | None]:
    """Decodes one training sample, and substitutes a placeholder of weight 0 if its data is damaged.

    Returns the sample, and the failure or None. Skipping a damaged sample would shift all later ones.
    """
    size = (sampled.size.frames, sampled.size.height, sampled.size.width)
    cached = fetched.cached
    first_frame = fetched.first_frame
    # If the latent cache gave the first frame, only the latent frames are decoded.
    frames = range(sampled.start, sampled.start + sampled.size.frames, 1 if first_frame is None else KEY_STRIDE)
    try:
        sample = _cut_sample(stream, sampled, _decode_clip(stream, sampled, fetched, frames), first_frame)
        if cached is not None:
            sample = replace(sample, has_depth=cached.has_depth, has_flow=cached.has_flow)
        return sample, None
    except DATA_ERRORS as error:
        failure = Failure(position=sampled.position, clip_id=sampled.clip_id, reason=str(error))
        return placeholder(*size, id=sampled.clip_id, first_frame=first_frame), failure


def _cut_sample(
    stream: Stream, sampled: SampledWindow, clip: AnnotatedClip, first_frame: Tensor | None = None
) -> Sample:
    """Cuts the sampled frame range out of a decoded clip, and converts it into a training sample."""
    size = sampled.size
    frame_range = Frames(sampled.start, sampled.start + size.frames - 1)
    exclusions = exclusions_in(stream.row(sampled), frame_range, stream.pixel_filter)
    return from_clip(
        clip,
        size.frames,
        size.height,
        size.width,
        start=sampled.start,
        exclusions=exclusions,
        variants=sampled.variants,
        first_frame=first_frame,
    )


def _decode_clip(stream: Stream, sampled: SampledWindow, fetched: SampleBytes, frames: range) -> AnnotatedClip:
    """Decodes a training sample's fetched files into a clip, or raises the error that occurred in reading them.

    `frames` are the frames that are needed. Corrections from curation are applied: the clip gets its latest caption,
    and moving pixels whose depth lies behind the background may be marked as unreliable.
    """
    if fetched.error is not None:
        raise fetched.error
    if sampled.unlabeled:
        return unlabeled.decode(sampled.clip_id, fetched.members, pixels=frames.step == 1)

    row = stream.row(sampled)
    # Any frame may show the hidden background, or that an object starts to move.
    decoded_frames = None if excludes_behind_scene(row) else frames
    clip = mark_behind_scene(shards.decode(sampled.clip_id, fetched.members, decoded_frames), row)

    # The selection's caption may have been corrected since the tar was written.
    caption = row["caption"]
    return clip if caption is None else clip.with_(caption=caption)


def batches(samples: Samples, *, pin: bool = False) -> Generator[LoadedBatch]:
    """Yields a dataset's micro-batches in order, from a DataLoader with the configured number of worker processes.

    `pin` puts them into page-locked memory. Raises InputError, with the likely cause, if a worker dies.
    """
    if not samples.config.workers:
        yield from _make_loader(samples, len(samples), pin)
        return

    report_receiver, report_sender = multiprocessing.Pipe(duplex=False)
    with report_receiver, report_sender, spawning.parcel(samples) as parcel:
        try:
            loader = _make_loader(
                parcel,
                len(samples),
                pin,
                num_workers=samples.config.workers,
                multiprocessing_context="spawn",
                prefetch_factor=samples.config.prefetch,
                worker_init_fn=partial(loader_workers.initialize, report_sender),
            )
            yield from _stop_workers_on_error(iter(loader))
        except StorageError as error:  # torch puts a worker's traceback before the message
            raise StorageError(str(error).strip().rpartition("StorageError: ")[2]) from None
        except RuntimeError as error:
            if "DataLoader worker (pid" not in str(error):
                raise
            explanation = loader_workers.explain_death(error, report_receiver, samples.config.workers)
            raise InputError(f"a decoding worker {explanation}") from error


def _stop_workers_on_error(loader_iterator: Any) -> Generator[LoadedBatch]:
    """Yields from a DataLoader's iterator, and stops its workers before an error leaves.

    torch stops them when the iterator is freed, but the error's traceback keeps it alive. The workers ignore SIGTERM,
    so the failed process would wait for them forever when it exits.
    """
    try:
        yield from loader_iterator
    except Exception:
        with suppress(RuntimeError):  # torch reports another worker's death here, which would hide the first error
            loader_iterator._shutdown_workers()
        for worker in loader_iterator._workers:  # one that is stuck, such as in a read, has not seen the request
            worker.kill()
            worker.join()
        raise


def _make_loader(samples: Any, length: int, pin: bool, **options: Any) -> DataLoader:
    generator = torch.Generator()  # the loader draws a seed, which must not come from the global generator
    return DataLoader(samples, batch_size=None, sampler=range(length), pin_memory=pin, generator=generator, **options)

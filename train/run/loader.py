"""Turns the data of a run into batches on the training device."""

import time
from collections.abc import Container, Generator, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace

import torch

from ...shared.files.paths import AnyPath
from ..config import Reading, ScheduledPhase, Stage
from ..data import latent_cache, reader
from ..data.noise import Noise
from ..data.run_data import Data
from ..step.parallel import World
from ..step.step import MicroBatch


@dataclass(kw_only=True)
class Loader:
    """Loads this rank's share of each batch. A batch is an iterator of micro-batches."""

    data: Data
    world: World
    stages: Sequence[Stage]
    """The stages of all phases."""
    damaged: Container[str]
    """The IDs of the clips that could not be read so far."""
    cache_folder: AnyPath | None
    """The folder of the latent cache, if the run has one."""
    cache_gb: float | None
    cache_reserved_bytes: float = 0.0
    """The space that the cache must leave free on its disk."""
    num_cache_writers: int = 1
    """The number of ranks that share the folder of the cache."""
    latents: latent_cache.LatentWriter | None = None
    """The latent cache, while it is open."""
    _in_memory: reader.KeptSamples = field(default_factory=dict)

    def batches(self, phase: ScheduledPhase, first_step: int) -> Generator[Iterator[MicroBatch]]:
        """Yields the batches from a step to the end of its phase. Close the generator to end the decoding workers."""
        steps = range(first_step, phase.steps.stop)
        pin = self.world.device.type == "cuda" and not self.data.reading.keep
        with closing(reader.batches(self._build_dataset(phase, steps, self.data.reading), pin=pin)) as loaded:
            yield from (self._next_batch(phase, loaded) for _ in steps)

    def peek(self, phase: ScheduledPhase, steps: range) -> Iterator[Iterator[MicroBatch]]:
        """Yields the batches of `steps` without workers and with little read-ahead, for callers that may stop early."""
        samples = self._build_dataset(phase, steps, self.data.reading.changed(ahead=1))
        loaded = map(samples.__getitem__, range(len(samples)))
        return (self._next_batch(phase, loaded) for _ in steps)

    def open_cache(self, vae: torch.nn.Module) -> None:
        """Opens the cache of VAE latents, so that samples need not be encoded again.

        Its entries are tied to the VAE's current weights and precision. Does nothing if caching is off or the cache is
        already open.
        """
        if self.cache_folder is not None and self.latents is None:
            options = self.data.model.latent.model_dump_json()
            identity = latent_cache.identity(vae, options, self.data.stream.pixel_filter.model_dump_json())
            cache = latent_cache.LatentCache(folder=self.cache_folder, identity=identity)
            self.latents = latent_cache.LatentWriter(
                cache, self.cache_gb, reserved_bytes=self.cache_reserved_bytes, num_writers=self.num_cache_writers
            )

    def close_cache(self) -> None:
        if self.latents is not None:
            self.latents.finish()
        self.latents = None

    def _build_dataset(self, phase: ScheduledPhase, steps: range, reading: Reading) -> reader.Samples:
        """Builds the dataset that loads this rank's micro-batches for the given steps of a phase."""
        stages = self.stages if reading.keep else [phase.stage]  # samples that stay in memory serve all phases
        needs_pixels = not all(stage.reads_cached_latents for stage in stages)
        return reader.Samples(
            self.data.stream_of(phase),
            self.data.folders[0],
            stages,
            reading,
            first_step=steps.start,
            last_step=steps.stop,
            micro_batch=phase.micro_batch,
            rank=self.world.data_rank,
            world=self.world.data_size,
            device=self.world.device,
            kept=self._in_memory,
            latents=None if needs_pixels or self.latents is None else self.latents.cache,
        )

    def _next_batch(self, phase: ScheduledPhase, source: Iterator[reader.LoadedBatch]) -> Iterator[MicroBatch]:
        """Yields this rank's micro-batches of one optimizer step from `source`, moved to the training device.

        Clips that were unreadable in an earlier step get the loss weight 0. Every rank must take every micro-batch.
        """
        world = self.world
        for num_left in reversed(range(phase.num_micro_batches(world.data_size))):
            started = time.perf_counter()
            with world.together():  # so that all ranks can save a checkpoint if one cannot read
                loaded = next(source)

            samples = loaded.batch
            is_intact = torch.tensor([clip not in self.damaged for clip in samples.ids])
            if not is_intact.all():  # a cache or another stage may still be able to read a damaged clip
                samples = replace(samples, weight=samples.weight * is_intact.to(samples.weight.device))

            yield MicroBatch(
                waited_seconds=time.perf_counter() - started,
                samples=samples.to(world.device),
                noise=Noise(seed=self.data.stream.seed, positions=loaded.positions),
                loss_divisor=torch.full((), phase.batch / world.data_size, device=world.device),
                weight=float(samples.weight.sum()),
                failures=loaded.failures,
                is_last=num_left == 0,
            )

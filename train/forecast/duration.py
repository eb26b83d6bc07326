"""Forecasts how long a run takes on GPUs, and what limits each part of it.

The GPU, the loader's workers, the thread that receives their samples and the download from the bucket all work at the
same time, so a step takes as long as the slowest of them. The work of the GPU is counted in operations, and that of the
workers is timed on this machine. Checkpoints, validation and the exchange of gradients are assumed to take no time.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache, partial

import torch

from ...shared import files
from .. import stages
from ..bases.base import is_float32
from ..config import Generator, ScheduledPhase, Size, Stage, TrainRecipe
from ..data import timing
from ..data.run_data import Data
from ..data.stream import Stream
from ..data.worker_count import Machine
from ..models.world_model import Models
from . import encoders, flops
from .cache_plan import CachePlan, CacheUse

TRAINING_FLOPS = 384e12
"""The operations per second that one H200 reached on the 5B transformer (tests/benchmarks/bench_step.py)."""
ENCODER_FLOPS = 200e12
"""The assumed FLOP/s of the frozen encoders on an H200. Convolutions use a GPU less well than a transformer."""
TF32_SLOWDOWN = 2.0
"""How much longer a VAE takes in float32. Its convolutions then use TF32, which has half the rate by the data sheet."""
FLOAT32_FLOPS = 50e12
"""The assumed FLOP/s of matrix products in float32 on an H200, whose data sheet gives 67e12."""
RECEIVED_BYTES_PER_SECOND = 1.7e9
"""The rate at which one thread copied samples out of shared memory, as it does to pin them, on a virtual AVX2 core."""
BUCKET_BYTES_PER_SECOND = 25e9 / 8
"""The assumed rate at which one machine reads from a bucket."""
NUM_COUNTED_STEPS = 1000
"""The number of steps in which the share of each size is counted."""
DECODING = "decoding the samples"
"""The name of the bottleneck that more loader workers would remove."""
_GPUS_PER_MACHINE = 8
_CORES_PER_GPU = 16
_MEMORY_BYTES_PER_GPU = 128 * 2**30


@dataclass(frozen=True)
class Duration:
    """The time of one part of a run, such as a phase."""

    name: str
    seconds: float
    bottleneck: str


def training_machine(num_gpus: int) -> Machine:
    """Describes a machine of the planned run: this one if it has GPUs, and otherwise a typical GPU server."""
    if torch.cuda.device_count():
        return replace(Machine.here(), num_ranks=min(num_gpus, torch.cuda.device_count()))
    num_ranks = min(num_gpus, _GPUS_PER_MACHINE)
    return Machine(
        num_ranks=num_ranks,
        num_cores=num_ranks * _CORES_PER_GPU,
        memory_bytes=float(num_ranks * _MEMORY_BYTES_PER_GPU),
        shared_memory_bytes=math.inf,
    )


@dataclass(kw_only=True)
class Forecaster:
    """Estimates how long a run takes on H200 GPUs, from the networks' FLOPs and the measured speed of data loading."""

    recipe: TrainRecipe
    data: Data
    models: Models
    cache_plan: CachePlan
    num_gpus: int
    machine: Machine
    has_shards: bool
    """False if the clips have not been rendered yet, so that the loader cannot be timed."""

    def __post_init__(self) -> None:
        self._encoder_flops: Callable[..., encoders.EncoderFlops] = cache(partial(encoders.count_flops, self.models))

    def time_pre_encoding(self) -> Duration | None:
        """Estimates how long it takes to fill the latent cache before training. Returns None if that is not done."""
        windows = self.cache_plan.pre_encoded
        if not windows:
            return None
        vae_seconds = _mean(windows, lambda size: self._encoder_flops(size).window) / self._vae_rate
        loading = self._time_loading(self.data.stream.with_batch(1), Generator(), miss_share=1.0, hit_share=0.0)
        seconds, bottleneck = self._find_bottleneck({"the VAE": vae_seconds}, loading)
        return Duration("filling the cache", seconds * windows.total() / self.num_gpus, bottleneck)

    def time_phase(self, phase: ScheduledPhase) -> Duration:
        """Estimates how long a training phase takes, and which network or part of data loading limits its speed."""
        stream = self.data.stream_of(phase)
        num_samples = len(phase.steps) * phase.batch
        use = self.cache_plan.uses.get(phase.index, CacheUse())

        # A micro-batch is decoded and encoded as a whole if any of its samples is missing from the cache.
        miss_share = 1 - (1 - use.miss_share) ** phase.micro_batch
        hit_share = 1 - miss_share
        reading = self.recipe.reading
        if reading.keep or (reading.memory_gb and not self.recipe.latent_cache):  # each clip is decoded only once
            miss_share = min(1.0, stream.num_clips / num_samples)

        loading = self._time_loading(stream, phase.stage, miss_share=miss_share, hit_share=hit_share)
        seconds, bottleneck = self._find_bottleneck(self._time_gpu(phase, use), loading)
        return Duration(phase.stage.kind, seconds * num_samples / self._num_shares, bottleneck)

    @property
    def _num_shares(self) -> int:
        """The number of samples that the GPUs work on at the same time, for a micro-batch of 1."""
        return self.num_gpus // self.recipe.parallel.sequence_parallel

    @property
    def _vae_rate(self) -> float:
        """The assumed FLOP/s of the VAE."""
        return ENCODER_FLOPS / TF32_SLOWDOWN if is_float32(self.models.vae) else ENCODER_FLOPS

    def _time_gpu(self, phase: ScheduledPhase, use: CacheUse) -> dict[str, float]:
        """Estimates the GPU seconds that one sample takes in each network of a training phase, from their FLOPs."""
        sizes = Counter(map(self.data.stream_of(phase).size, range(NUM_COUNTED_STEPS)))
        trained = stages.networks([phase.options], self.models)
        seconds = {"the VAE": _mean(sizes, partial(self._count_vae_flops, phase, use)) / self._vae_rate}
        if "dit" in trained:
            seconds["the transformer"] = _mean(sizes, self._count_transformer_flops) / TRAINING_FLOPS
            seconds["the transformer"] += _mean(sizes, self._count_float32_flops) / FLOAT32_FLOPS
            conditioning = _mean(sizes, lambda size: self._encoder_flops(size).conditioning)
            seconds["encoding the prompt and the first frame"] = conditioning / ENCODER_FLOPS
        if "dpt" in trained:
            seconds["the decoder"] = _mean(sizes, partial(flops.per_sample, self.models, {"dpt"})) / TRAINING_FLOPS
        return seconds

    def _count_transformer_flops(self, size: Size) -> float:
        """Estimates the FLOPs of the transformer for one sample on one rank, adjusted for activation checkpointing."""
        shape = flops.transformer(self.models)
        tokens = shape.tokens(size)
        config = self.recipe.parallel
        # The rate was measured with selective checkpointing, so it already includes that much recomputation.
        slowdown = shape.executed(tokens, config.activation_checkpointing) / shape.executed(tokens, "selective")
        return slowdown * flops.per_sample(self.models, {"dit"}, size) / config.sequence_parallel

    def _count_float32_flops(self, size: Size) -> float:
        """Counts the FLOPs of a forward and backward pass through the transformer's parts that stay in float32."""
        num_tokens = flops.transformer(self.models).tokens(size)
        return 3 * self.models.base.num_float32_flops(self.models.dit, num_tokens)

    def _count_vae_flops(self, phase: ScheduledPhase, use: CacheUse, size: Size) -> float:
        """Estimates the mean FLOPs of the VAE per training sample, given the miss rate of the latent cache.

        A miss on any rank counts, because the other ranks have to wait for it.
        """
        counts = self._encoder_flops(size)
        if phase.stage.trains_vae:
            return 6 * counts.video  # an encoder and a decoder of a similar size, each with its backward pass
        if not use.miss_share:
            return 0.0

        per_miss = counts.window
        if phase.stage.networks == {"dpt"}:
            # The decoder reads one latent. The others are encoded only for the cache.
            per_miss = counts.video + (counts.window - counts.video) * use.stored_share / use.miss_share
        chance_of_any_miss = 1 - (1 - use.miss_share) ** (self._num_shares * phase.micro_batch)
        return chance_of_any_miss * per_miss

    def _time_loading(
        self, stream: Stream, stage: Stage, *, miss_share: float, hit_share: float
    ) -> timing.SampleCost | None:
        """Measures the CPU time and the bytes that loading a sample takes, averaged over latent cache misses and hits.

        Returns None if no sample can be read.
        """
        if not self.has_shards:
            return None

        latent_bytes = hit_share * self.cache_plan.needed_bytes / max(1, self.cache_plan.num_windows)
        cpu_seconds = 0.0
        read_bytes = passed_bytes = latent_bytes
        for is_cached, share in (False, miss_share), (True, hit_share):
            if not share:
                continue
            cost = timing.measure(stream, self.data.folders[0], stage, is_cached=is_cached)
            if cost is None:
                return None
            cpu_seconds += share * cost.cpu_seconds
            read_bytes += share * cost.read_bytes
            passed_bytes += share * cost.passed_bytes
        return timing.SampleCost(cpu_seconds=cpu_seconds, read_bytes=read_bytes, passed_bytes=passed_bytes)

    def _find_bottleneck(self, gpu_seconds: dict[str, float], loading: timing.SampleCost | None) -> tuple[float, str]:
        """Finds whether the GPU, decoding or data transfer limits the speed of training.

        Returns the seconds per sample, and a description of the bottleneck. `gpu_seconds` has each network's time.
        """
        slowest_network = max(gpu_seconds, key=gpu_seconds.__getitem__)
        seconds = {slowest_network: sum(gpu_seconds.values())}
        if loading is None:
            return seconds[slowest_network], f"{slowest_network}, not counting data loading"

        num_workers = self.data.reading.workers or 0
        cores_per_rank = self.machine.num_cores / self.machine.num_ranks
        decoding = f"{DECODING} ({loading.cpu_seconds:.2g} CPU seconds each on this machine)"
        seconds[decoding] = loading.cpu_seconds / min(max(num_workers, 1), cores_per_rank)
        if not num_workers:  # the training process decodes between its steps
            return sum(seconds.values()), max(seconds, key=seconds.__getitem__)

        receiving = f"passing the samples to the GPU ({loading.passed_bytes / 1e6:,.0f} MB each)"
        seconds[receiving] = loading.passed_bytes / RECEIVED_BYTES_PER_SECOND
        if any(map(files.is_remote, self.data.folders)):
            seconds["reading from the bucket"] = loading.read_bytes * self.machine.num_ranks / BUCKET_BYTES_PER_SECOND

        bottleneck = max(seconds, key=seconds.__getitem__)
        return seconds[bottleneck], bottleneck


def _mean(counts: Mapping[Size, int], value_at: Callable[[Size], float]) -> float:
    """Averages a value over sizes, each weighted by its count."""
    return sum(value_at(size) * count for size, count in counts.items()) / sum(counts.values())

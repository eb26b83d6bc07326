"""Fills the latent cache before the training steps.

Ranks wait for each other in every step, so one rank that runs the VAE stalls all others. Here, all ranks encode at the
same time instead, each its own windows. The files of the cache are the only state, so an interrupted pass resumes.
"""

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass

import numpy as np
import torch

from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards.row_types import SelectionRow
from ..config import Reading, ScheduledPhase
from ..data import cache_entries, cache_policy, latent_cache, reader
from ..data.run_data import Data
from ..data.used_windows import FirstUse, StreamRange, UsedWindows
from ..forecast import encoders
from ..models.world_model import Models
from ..step import parallel
from ..step.networks import Networks
from .state import RunState

_LOOKUP_THREADS = 32
_CLIPS_PER_ROUND = 512
"""Each rank looks up this many clips before the ranks compare their progress, and check whether they must stop."""
_MISSING_WINDOW = np.dtype(
    [("num_bytes", "i8"), ("range_index", "i4"), ("position", "i8"), ("name", f"S{cache_entries.NAME_LENGTH}")]
)
"""A window that the cache lacks. There can be millions, so they are kept in an array."""


@dataclass(frozen=True, kw_only=True)
class PreEncoder:
    """Fills the latent cache before training, by running the VAE on the clip windows that the steps will sample.

    Every rank must make every call.
    """

    state: RunState
    data: Data
    networks: Networks
    models: Models
    """The model of the current phase, which stores what it encodes with `writer`."""
    writer: latent_cache.LatentWriter

    def run(self, phases: Sequence[ScheduledPhase]) -> None:
        """Computes and caches the VAE latents for the remaining steps of these training phases, if that saves time.

        It logs how much space they need. If they would not fit in the cache, or if too few samples would reuse a cached
        latent, the training steps encode them on demand instead.
        """
        ranges = [
            StreamRange(self.data.stream_of(phase), range(max(self.state.step, phase.steps.start), phase.steps.stop))
            for phase in phases
        ]
        missing = self._find_missing(ranges)
        if missing is None or len(missing) == 0:
            return

        needed_bytes = float(missing["num_bytes"].sum())
        room_bytes = min(self.state.world.gather(self.writer.room_bytes()))
        folder = self.writer.cache.folder
        if needed_bytes > room_bytes:
            max_gb = self.state.record.recipe.latent_cache_gb
            warning = latent_cache.describe_lack_of_room(folder, needed_bytes, room_bytes, max_gb)
            self.state.log.warn("cache_too_small", warning)
            return

        growth = (
            f"The latent cache {folder} will grow by {latent_cache.describe_bytes(needed_bytes)}, "
            f"for the latents and first frames of {number(len(missing), 'window')}."
        )
        if not cache_policy.is_worth_pre_encoding(
            len(missing), sum(len(stream_range.positions) for stream_range in ranges)
        ):
            self.state.log.note("caching", f"{growth} They are encoded during the steps.", windows=len(missing))
            return

        self.state.log.note("encoding", f"{growth} They are encoded now, before the steps.", windows=len(missing))
        self.state.log.upload_in_background()
        self.state.checkpoints.finish()  # that of the previous phase must not stay uncommitted for hours
        num_encoded = self._encode(ranges, missing)
        self.state.log.event("encoded", windows=num_encoded)

    def _find_missing(self, ranges: Sequence[StreamRange]) -> np.ndarray | None:
        """Lists the distinct training samples of these ranges of steps whose VAE latents are not cached yet.

        The ranks share the search, and all get the same array. Returns None if the run was asked to stop.
        """
        world = self.state.world
        used = UsedWindows(ranges, world.rank, world.size)
        clips_per_rank = world.gather(len(used))
        chunks = []
        for first in range(0, max(clips_per_rank), _CLIPS_PER_ROUND):
            if first:
                num_done = sum(min(first, count) for count in clips_per_rank)
                text = f"Checking the latent cache: {num_done:,} of {sum(clips_per_rank):,} clips"
                self.state.log.show_task(text, num_done, sum(clips_per_rank))
            with world.together():
                chunks.append(self._look_up_clips(used, range(first, min(first + _CLIPS_PER_ROUND, len(used)))))
            if world.sum([float(self.state.stop.is_set())])[0]:
                return None

        # A clip that the selection lists twice has the same names both times.
        missing = np.concatenate(world.gather(np.concatenate(chunks)))
        _, first_of_each_name = np.unique(missing["name"], return_index=True)
        # Windows of one size become neighbors, so that all ranks take equally long for each round.
        return np.sort(missing[first_of_each_name], order=["num_bytes", "range_index", "position"])

    def _look_up_clips(self, used: UsedWindows, indices: range) -> np.ndarray:
        """Looks up several clips in the cache of VAE latents, in parallel.

        Returns one record of type `_MISSING_WINDOW` for each of their windows that the cache lacks.
        """
        fetcher = reader.Fetcher(self.data.folders[0], Reading(), frozenset())
        pool = ThreadPoolExecutor(_LOOKUP_THREADS, thread_name_prefix="lookup")
        try:
            lookups = []
            for index in indices:
                uses = used[index]
                lookups.append(pool.submit(self._look_up_clip, fetcher, self.data.stream.row(uses[0].sample), uses))
            return np.array([window for lookup in lookups for window in lookup.result()], _MISSING_WINDOW)
        finally:
            pool.shutdown(cancel_futures=True)

    def _look_up_clip(
        self, fetcher: reader.Fetcher, row: SelectionRow, uses: Sequence[FirstUse]
    ) -> list[tuple[int, int, int, str]]:
        """Finds which of one clip's training samples (`uses`) are missing from the cache of VAE latents.

        Returns a tuple for each: (estimated bytes, index of its range of steps, position in the training order, cache
        key). The list is empty if the clip is unreadable.
        """
        try:
            identifying_files = fetcher.read_record(row)
        except reader.DATA_ERRORS:
            return []  # the step that samples this clip will report it

        dtype = parallel.dtype_of(self.models.vae, self.networks.config, self.state.world.device)
        missing = []
        for use in uses:
            name = self.writer.cache.name(use.sample.clip_id, identifying_files, use.sample.window)
            if not self.writer.cache.has(name):
                num_bytes = encoders.cache_entry_bytes(self.models.base, use.sample.size, dtype)
                missing.append((num_bytes, use.range_index, use.sample.position, name))
        return missing

    def _encode(self, ranges: Sequence[StreamRange], missing: np.ndarray) -> int:
        """Runs the VAE on the `missing` training samples and caches their latents, one sample per rank at a time.

        It ends early if the cache is full or the run must stop. Returns the number of samples that all ranks together
        have processed.
        """
        world = self.state.world
        own_windows = missing[world.rank :: world.size]
        samples = reader.ListedSamples(
            [stream_range.stream for stream_range in ranges],
            np.stack([own_windows["range_index"], own_windows["position"]], axis=1),
            self.data.folders[0],
            self.data.reading,
            self.writer.cache,
        )
        batches = reader.batches(samples, pin=world.device.type == "cuda")

        started = time.monotonic()
        num_done = 0
        with world.stepping(), closing(batches):
            while num_done < len(missing):
                text = _describe_progress(num_done, len(missing), time.monotonic() - started)
                self.state.log.show_task(text, num_done, len(missing))
                with world.together():
                    self._encode_window(next(batches, None))
                num_done = min(num_done + world.size, len(missing))

                num_stopping, num_full = world.sum([float(self.state.stop.is_set()), float(self.writer.is_full)])
                self.state.is_stopping = num_stopping > 0
                if num_stopping or num_full:
                    break

        self.writer.finish()
        world.wait()  # no loader may look for a window that another rank is still writing
        return num_done

    def _encode_window(self, loaded: reader.LoadedBatch | None) -> None:
        """Encodes a window exactly as a step would. In the last round, some ranks have none left."""
        if loaded is None or loaded.failures:
            return
        with torch.no_grad(), self.networks.accumulating(), self.networks.autocast():
            self.models.latents(loaded.batch.to(self.state.world.device))


def _describe_progress(num_done: int, num_windows: int, elapsed_seconds: float) -> str:
    text = f"Encoding: {num_done:,} of {number(num_windows, 'window')}"
    if not num_done:
        return text
    return f"{text}, {messages.duration(elapsed_seconds / num_done * (num_windows - num_done))} left"

"""Keeps track of the clips that cannot be read."""

from collections.abc import Callable
from dataclasses import dataclass

from ....shared.errors import InputError
from ..data import Data
from . import Callback, Step

NUM_TOLERATED = 8
"""This many damaged clips never end a run, unless they are most of its clips."""


@dataclass
class DamagedClips(Callback):
    """Warns once about each clip that cannot be read, and has it skipped from then on. Too many of them end the run."""

    data: Data
    check_folders: Callable[[], None]
    """Raises a more helpful error if the cause is that a dataset folder has changed during the run."""

    def on_step_end(self, step: Step) -> None:
        """Marks the clips that could not be read in this step as damaged, and warns once about each."""
        damaged = self.state.record.damaged
        for failure in step.failures:
            if failure.clip_id in damaged:
                continue

            damaged[failure.clip_id] = self.state.step
            sentence = (
                f"Training cannot read the clip {failure.clip_id}, and skips it from now on. "
                f"The error was: {failure.reason}"
            )
            self.state.log.warn(
                "corrupt", sentence, position=failure.position, clip=failure.clip_id, reason=failure.reason
            )
            self._check_count(len(damaged), failure.reason)

    def _check_count(self, num_damaged: int, last_reason: str) -> None:
        """Raises InputError if the share of unreadable clips exceeds `reading.max_corrupt`, unless they are few."""
        num_clips = self.data.stream.num_clips
        num_read = min(sum(phase.num_samples_before(self.state.step) for phase in self.state.schedule), num_clips)
        max_corrupt = self.data.reading.max_corrupt
        if num_damaged > max(min(NUM_TOLERATED, num_clips // 2), max_corrupt * num_read):
            self.state.record.damaged.clear()  # so many have a common cause; once that is repaired, they are read again
            self.check_folders()
            raise InputError(
                f"{num_damaged} of {num_read} clips could not be read, more than reading.max_corrupt={max_corrupt} "
                f"allows. Restore their shards, or raise that option. The last error was: {last_reason}"
            )

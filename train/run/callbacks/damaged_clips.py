"""Keeps track of the clips that cannot be read."""

from collections.abc import Callable
from dataclasses import dataclass

from ....shared.errors import InputError
from ...data.run_data import Data
from . import Callback, Step

NUM_TOLERATED = 8
"""This many damaged clips never end a run, unless they are most of its clips."""


@dataclass
class DamagedClips(Callback):
    """Warns once about each unreadable clip, which gets the loss weight 0 from then on. Too many end the run."""

    data: Data
    check_folders: Callable[[], None]
    """Raises a more helpful error if the cause is that a dataset folder has changed during the run."""

    def on_step_end(self, step: Step) -> None:
        """Marks this step's unreadable clips as damaged, and warns once about each. Too many raise InputError."""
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
        """Stops training with an InputError if too many clips are unreadable.

        The limit is the fraction `reading.max_corrupt` of the clips read so far, but a few clips are always tolerated.
        """
        num_clips = self.data.stream.num_clips
        num_read = min(self.state.record.recipe.num_samples(self.state.step), num_clips)
        max_corrupt = self.data.reading.max_corrupt
        if num_damaged > max(min(NUM_TOLERATED, num_clips // 2), max_corrupt * num_read):
            # So many failures probably have a common cause, so let a resumed run try these clips again.
            self.state.record.damaged.clear()
            self.check_folders()
            raise InputError(
                f"{num_damaged} of {num_read} clips could not be read, more than reading.max_corrupt={max_corrupt} "
                f"allows. Restore their shards, or raise that option. The last error was: {last_reason}"
            )

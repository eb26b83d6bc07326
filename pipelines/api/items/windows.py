"""Chooses the window of a clip that an item shows in an epoch."""

import random
from collections.abc import Collection
from typing import Literal

from ....shared.clip import KEY_STRIDE
from ....shared.labels.exclusions import Frames
from ....shared.shards import kept
from ....shared.shards.row_types import SelectionRow

WindowChoice = Literal["first", "random"]


def find_first_window(row: SelectionRow, frames: int) -> Frames:
    """Returns the first frames of a clip's longest usable frame range."""
    longest = kept.longest_kept_range(row)
    first = longest.first if longest else 0
    return Frames(first, first + frames - 1)


def list_windows(row: SelectionRow, frames: int, trusted: Collection[str], *, has_keys: bool) -> list[Frames]:
    """Lists windows that together show all frames of a clip's usable ranges, if these are long enough.

    They start at every fourth frame, and one more ends with each range. The frames in which one of the labels `trusted`
    is excluded are avoided if possible. With `has_keys`, every window starts at a latent frame, as `key_` labels do.
    """
    starts = set[int]()
    for usable in kept.usable_ranges(row, (tuple(trusted), ()), frames, partial_clips=False):
        last_start = usable.last - frames + 1
        if has_keys:
            starts.update(range(usable.first, last_start + 1, KEY_STRIDE))
        else:
            starts.update(range(usable.first, last_start, min(KEY_STRIDE, frames)), [last_start])
    return [Frames(start, start + frames - 1) for start in sorted(starts)]


def pick_window(windows: list[Frames], seed: int, clip_id: str, epoch: int) -> Frames:
    """Returns a clip's window for an epoch. Consecutive epochs go through all windows, in an order of each clip."""
    order = list(windows)
    random.Random(f"{seed} {clip_id}").shuffle(order)
    return order[epoch % len(order)]

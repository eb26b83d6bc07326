"""Notices from a run's metrics that its devices mostly wait for data. `train` and `status` both use this rule."""

import statistics
from collections.abc import Sequence
from itertools import pairwise

from ....shared import files
from ...config import TrainRecipe
from .log import Record

MAX_WAITING_SHARE = 0.5
MIN_SECONDS = 30.0
MIN_LINES = 3
"""The fewest lines of metrics for a verdict. They must cover `MIN_SECONDS`, so one slow request decides nothing."""


def describe(metrics: Sequence[Record], recipe: TrainRecipe) -> str:
    """Returns a warning if the latest training steps spent most of their time waiting for data, and otherwise ""."""
    share = _recent_waiting_share(metrics, recipe)
    if share is None or share <= MAX_WAITING_SHARE:
        return ""
    return f"In the {metrics[-1]['phase']} phase, training waits for data {share:.0%} of the time."


def advise(recipe: TrainRecipe, dataset_folders: Sequence[str], how_to_add_workers: str) -> str:
    """Returns advice on how to speed up data loading, for a run whose GPUs mostly wait for data."""
    remedies = [how_to_add_workers] if how_to_add_workers else []
    if not recipe.latent_cache:
        remedies.append("With `--set latent_cache=latents`, each video is decoded only once.")
    if any(map(files.is_remote, dataset_folders)):
        remedies.append("If the cores are idle, the bucket is slow: set `reading.cache` to a folder on a local disk.")
    else:
        remedies.append("If the cores are idle, the disk is slow: move the dataset to a faster one.")
    return " ".join(remedies)


def _recent_waiting_share(metrics: Sequence[Record], recipe: TrainRecipe) -> float | None:
    """Returns the median share of the time that the latest logged steps spent waiting for data.

    Returns None if the current phase has logged too little to judge.
    """
    shares = []
    seconds = 0.0
    for line, previous_line in pairwise(reversed(metrics)):
        if previous_line["phase"] != line["phase"]:
            return None  # the first line of a phase includes the start of the workers
        num_samples = recipe.num_samples(int(line["step"])) - recipe.num_samples(int(previous_line["step"]))
        seconds += num_samples / float(line["samples_per_second"])
        shares.append(float(line.get("data_wait", 0.0)))
        if len(shares) >= MIN_LINES and seconds >= MIN_SECONDS:
            return statistics.median(shares)
    return None

"""Gives the trainer the search by content that belongs to `curate`, which the trainer does not import."""

from ...curate.corpus.footage import datasets
from ...train.run import withheld
from ...train.run.checkpoint import seen


def register() -> None:
    withheld.FIND_WITHHELD.fill(datasets.find_withheld_in_mixture)
    seen.FIND_COPIES.fill(datasets.find_copies)

"""Chooses the clips that the report lists: a random sample, and those where a look pays most."""

from typing import NamedTuple


class Group(NamedTuple):
    """One way in which clips are chosen for the list."""

    title: str
    about: str


GROUPS = {
    "random": Group("Random sample", "A fair sample of the labeled clips. Only this group describes the dataset."),
    "best": Group("Best scores", "The kept clips with the highest quality score. No check doubts their labels."),
    "near": Group("Near a threshold", "Clips that barely passed or barely failed a check."),
    "flagged": Group("Flagged", "A random sample of the clips that have a suspicious score, but fail no check."),
}

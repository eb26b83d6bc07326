"""Annotations that declare whether an option may change when a run is resumed."""

from enum import Enum


class Change(Enum):
    """Says whether a training option may get a new value when a run is resumed. `train.run.request` enforces that."""

    FREE = "It says how the run is carried out, and may change at any time."
    LATER = "It applies to the steps that remain, and the run's record says so."
    DATA = "It is like LATER, but only with `allow_other_selection`."
    FIXED = "It gives every step its meaning, so another value needs a new run."


FREE, LATER, DATA, FIXED = Change

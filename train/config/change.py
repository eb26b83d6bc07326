"""The marks by which an option declares whether it may change in an existing run."""

from enum import Enum


class Change(Enum):
    """What a new value of an option means for an existing run. `train.run.request` applies these rules."""

    FREE = "It says how the run is carried out, and may change at any time."
    LATER = "It applies to the steps that remain, and the run's record says so."
    DATA = "It is like LATER, but only with `allow_other_selection`."
    FIXED = "It gives every step its meaning, so another value needs a new run."


FREE, LATER, DATA, FIXED = Change

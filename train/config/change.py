"""The marks by which an option declares whether it may change in a run that has begun."""

from enum import Enum


class Change(Enum):
    """What another value of an option means for a run that has begun. `train.run.request` decides by it."""

    FREE = "It says how the run is carried out, and may change at any time."
    LATER = "It applies to the steps that remain, and the run's record says so."
    DATA = "It is like LATER, but only with `allow_other_selection`."
    FIXED = "It gives every step its meaning, so another value needs a new run."


FREE, LATER, DATA, FIXED = Change

"""Footage that the user withholds from training, by dropping a clip or by giving its video a held-out split.

The decision is about the footage, so it bars every clip of another video that shows some of it. Reasons are bits of a mask.
"""

import numpy as np
from jaxtyping import UInt8

from ..verdicts.rules import JudgedTable
from .sorted_rows import Hashes
from .splits import NOT_GIVEN, TEST, VALIDATION

DROPPED = 1
IN_TEST = 2
IN_VALIDATION = 4
HELD_OUT = IN_TEST | IN_VALIDATION
UNLICENSED = 8
"""The clip's licence is not allowed. Its duplicates have their own licences, so they are only reported."""


def reasons(judged: JudgedTable, given: Hashes) -> UInt8[np.ndarray, " N"]:
    """Why the footage of each clip is withheld. `given` is the split that each was given."""
    is_dropped = judged.is_rejected_by("drop_list") | (judged.marks == "drop")
    mask = DROPPED * is_dropped + UNLICENSED * judged.is_rejected_by("licences")
    mask += IN_TEST * (given == TEST) + IN_VALIDATION * (given == VALIDATION)
    return (mask * judged.annotated()).astype(np.uint8)


def barred_by(judged: JudgedTable, given: Hashes) -> UInt8[np.ndarray, " N"]:
    """The reasons for which each clip must not show another's footage. A video without a given split joins its
    duplicate instead."""
    mask = DROPPED * (judged.marks != "keep")
    mask += IN_TEST * (given > TEST) * (given != NOT_GIVEN)
    mask += IN_VALIDATION * (given > VALIDATION) * (given != NOT_GIVEN)
    return (mask * judged.is_chosen).astype(np.uint8)

"""Tracks the footage that the user withholds from training, by dropping a clip or by holding its video out.

The decision is about the footage, so it can also reject clips of other videos that show some of it. The reasons for
withholding a clip are the bits of a mask.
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


def reasons(judged: JudgedTable, given_splits: Hashes) -> UInt8[np.ndarray, " N"]:
    """Returns a bit mask of why each clip must stay out of training: it is dropped, unlicensed or held out."""
    is_dropped = judged.is_rejected_by("drop_list") | (judged.marks == "drop")
    mask = DROPPED * is_dropped + UNLICENSED * judged.is_rejected_by("licences")
    mask += IN_TEST * (given_splits == TEST) + IN_VALIDATION * (given_splits == VALIDATION)
    return (mask * judged.annotated()).astype(np.uint8)


def find_forbidden_footage(judged: JudgedTable, given_splits: Hashes) -> UInt8[np.ndarray, " N"]:
    """Determines which clips each clip must not duplicate, so that held-out or rejected footage does not leak.

    Returns a bit mask per clip, with bits for test clips, validation clips, and clips that the user dropped. For
    example, a clip that the user put in `train` must not show test footage. A video without a predefined split may,
    because it then joins the split of its duplicate.
    """
    mask = DROPPED * (judged.marks != "keep")
    mask += IN_TEST * (given_splits > TEST) * (given_splits != NOT_GIVEN)
    mask += IN_VALIDATION * (given_splits > VALIDATION) * (given_splits != NOT_GIVEN)
    return (mask * judged.is_chosen).astype(np.uint8)

"""Reads the current scores of a clip. Its tar has only those that it was labeled with."""

from dataclasses import replace

import numpy as np

from ..clip import AnnotatedClip
from .index import SCORE
from .row_types import ColumnValues


def with_index_scores(clip: AnnotatedClip, row: ColumnValues) -> AnnotatedClip:
    """Returns the clip with the scores of its index row, which include later additions and corrections."""
    columns = {name: value for name, value in row.items() if name.startswith(SCORE) and value is not None}
    indexed = {name.removeprefix(SCORE): value for name, value in columns.items()}

    # The index has only single precision, so a score that is unchanged keeps its stored value.
    unchanged = {name: score for name, score in clip.scores.items() if np.float32(score) == indexed.get(name)}
    return replace(clip, scores=unchanged | {name: indexed[name] for name in indexed if name not in unchanged})

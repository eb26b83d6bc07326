"""Decides which weight a 4-D model has earned for the vectors that the video could not test.

A wrong unit or axis belongs to a model, and not to one clip. So the evidence is how the model did in all clips of the
dataset folder in which its vectors were tested. Clips share a model if their dataset and their depth annotator agree.
"""

from collections import defaultdict
from functools import cached_property
from statistics import median_low

import numpy as np
import pyarrow as pa
from jaxtyping import Float32

from ...shared import shards
from ...shared.labels.weights import FULL_CONFIDENCE, MAX_UNTESTED_WEIGHT, UNIT_SIGMA
from ...shared.shards.exclusion_columns import UNTESTED_WEIGHT
from ...shared.shards.index import SCORE
from ..check import is_beyond, thresholds_of
from ..checks.scene_flow import ModelMotion
from ..config import CurateRecipe
from . import rules

WEIGHT_STEP = 0.25
"""The weight is rounded down to a multiple of this, so that a few new clips rarely change that of all others."""
Model = tuple[str | None, str | None]


class ModelRecord:
    """How well each 4-D model of a dataset folder did where it was tested."""

    def __init__(self, dataset_folder: str, recipe: CurateRecipe) -> None:
        self._dataset_folder = dataset_folder
        self._recipe = recipe

    def add_to(self, index: pa.Table) -> pa.Table:
        """Adds the weight of each clip's untested vectors to its index row, and the score `sf_model_unearned`.

        A clip whose own tested vectors are worse than the model's usual ones gets the weight of those.
        """
        tested_share = rules.column(index, "sf_model_tested")
        has_vectors = ~np.isnan(tested_share)
        weights = np.zeros(len(index), np.float32)
        if has_vectors.any():  # other folders need no second pass over their indexes
            earned = np.array([self._weight_by_model.get(model, 0) for model in _list_models(index)], np.float32)
            weights = np.fmin(earned, self._rate_clips(index))

        index = index.append_column(UNTESTED_WEIGHT.name, pa.array(weights, mask=~has_vectors))
        unearned_share = (1 - tested_share) * (weights == 0)
        return index.append_column(SCORE + "sf_model_unearned", pa.array(unearned_share, mask=~has_vectors))

    @cached_property
    def _weight_by_model(self) -> dict[Model, float]:
        """The weight that each model has earned in the median of its tested clips."""
        columns = {"source", "dataset", "annotators", *(SCORE + score for score in ModelMotion.model_fields)}
        weights = defaultdict[Model, list[float]](list)
        for index in shards.iter_index(self._dataset_folder, columns):
            for model, weight in zip(_list_models(index), self._rate_clips(index).tolist()):
                if not np.isnan(weight):
                    weights[model].append(weight)
        return {model: median_low(of_clips) for model, of_clips in weights.items()}

    def _rate_clips(self, index: pa.Table) -> Float32[np.ndarray, " N"]:
        """Returns the weight that each clip's tested vectors earn: 0 if they are excluded, NaN if it has too few."""
        confidence = 1 / (1 + rules.column(index, "sf_model_error") / UNIT_SIGMA)
        weights = np.minimum(np.floor(confidence / FULL_CONFIDENCE / WEIGHT_STEP) * WEIGHT_STEP, MAX_UNTESTED_WEIGHT)
        for checks, rows in rules.group_rows_by_thresholds(index, self._recipe):
            for score, thresholds in thresholds_of(dict(checks)["model_motion"]).items():
                for effect, side, value in thresholds.active():
                    if effect in ("fail", "exclude"):
                        weights[rows[is_beyond(rules.column(index, score)[rows], side, value)]] = 0
        return weights


def _list_models(index: pa.Table) -> list[Model]:
    return list(zip(index["dataset"].to_pylist(), rules.annotator(index, "depth").to_pylist()))

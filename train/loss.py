"""The contract of a loss that a recipe can name."""

from typing import Annotated, ClassVar

from pydantic import Field

from shared.config import Config

Weight = Annotated[float, Field(ge=0)]

SCENE = frozenset({"depth.z", "motion.sky", "points", "cameras"})
"""Parts of a clip that give depth, points and cameras, and the unit of length."""
MOTION = frozenset({"motion.dynamic", "motion.key_scene_flow", "motion.key_scene_flow_valid"})


class Term(Config):
    """A loss that has nothing to tune but its weight.

    One that is added is called with (`train.data.sample.Predicted`, `train.data.sample.Batch`) and gives one number a sample.
    """

    weight: Weight = 1.0
    """Factor of this loss in the sum."""

    parts: ClassVar[frozenset[str]] = SCENE | MOTION
    """Parts of a clip, by their names in a shard, that are read for this loss."""

"""The contract of a loss that a recipe can name."""

from typing import Annotated, ClassVar

from pydantic import Field

from ..shared.config import Config

Weight = Annotated[float, Field(ge=0)]

SCENE = frozenset({"depth.z", "depth.confidence", "motion.sky", "motion.unknown", "points", "cameras"})
"""The parts of a clip that give depth, points and cameras, their weights, and the unit of length."""
MOTION = frozenset({"motion.dynamic", "motion.key_scene_flow", "motion.key_scene_flow_valid"})
GEOMETRY = ("depth", "flow")
"""The labels of the geometry latent, by their names in the selection's column `trusted`."""


class Term(Config):
    """A loss that has nothing to tune but its weight.

    A loss of your own is called with a `Predicted` and a `Batch` (see `train.data.sample`), and returns one number for each sample.
    """

    weight: Weight = 1.0
    """The weight of this loss in the total."""

    parts: ClassVar[frozenset[str]] = SCENE | MOTION
    """The parts of a clip, by their names in a shard, that are read for this loss."""
    labels: ClassVar[tuple[str, ...]] = ()
    """The labels without which a sample does not have this loss, among `depth`, `flow`, `cameras` and `dynamic`."""

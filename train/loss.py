"""The base class of losses, and how a loss, a condition or an augmentation declares the labels that it reads.

A "part" is a member of a shard, such as `flow.forward`, or a group of members, such as `flow`.
"""

from typing import Annotated, Any, ClassVar

from pydantic import Field

from ..shared.config import Config
from ..shared.errors import InputError

Weight = Annotated[float, Field(ge=0)]

SCENE = frozenset({"depth.z", "depth.confidence", "motion.sky", "motion.unknown", "points", "cameras"})
"""The parts of a clip that give depth, points and cameras, their weights, and the unit of length."""
MOTION = frozenset({"motion.dynamic", "motion.key_scene_flow", "motion.key_scene_flow_valid"})
"""The parts of a clip that give the motion mask and the scene flow of the latent frames."""
LATENT = SCENE | {"rgb", "flow.forward", "motion.dynamic", "motion.scene_flow_valid"}
"""The parts of a clip from which the latents and their weights are computed."""
GEOMETRY = ("depth", "flow")
"""The labels that the geometry latent encodes."""

_PARTS_OF_LABEL = {
    "depth": SCENE,
    "cameras": SCENE,  # depth gives the unit of their translations
    "flow": frozenset({"flow", "key_flow", "motion.dynamic"}),
    "dynamic": SCENE | MOTION,
}


class LabelReader(Config):
    """The base class of losses, conditions and augmentations, with which each declares the labels that it needs.

    The data loader uses these declarations to decide which members of a shard to read.
    """

    labels: ClassVar[tuple[str, ...]] = ()
    """The labels that it needs, among `depth`, `flow`, `cameras` and `dynamic`. It is not applied to a sample that
    lacks one."""
    parts: ClassVar[frozenset[str]] = frozenset()
    """Further parts of a clip to read, such as `motion.instances`."""
    needs_all_frames: ClassVar[bool] = True
    """Set it to False to read faster. A sample with cached latents then has only its first image, and the labels of its
    latent frames."""

    def declared(self, name: str) -> Any:
        """Returns the class attribute `labels` or `parts`, or () if a plug-in uses that name for an option."""
        return () if name in type(self).model_fields else getattr(self, name)

    def needed_parts(self) -> frozenset[str]:
        """Names the stored arrays of a clip, such as `depth.z`, that this loss, condition or augmentation needs.

        The data loader reads them even if the clip's latents are cached. Raises InputError for an unknown label.
        """
        labels = self.declared("labels")
        if not _PARTS_OF_LABEL.keys() >= set(labels):
            raise InputError(
                f"The plug-in {type(self).__name__} has labels = {labels!r}, but `labels` must be a tuple of names "
                f"among {', '.join(_PARTS_OF_LABEL)}. To read another member of a shard, list it in `parts`."
            )

        parts = frozenset[str](self.declared("parts")).union(*(_PARTS_OF_LABEL[label] for label in labels))
        return parts | LATENT if self.needs_all_frames else parts


class Term(LabelReader):
    """A loss on the decoder's output.

    A loss of your own is called with a `Predicted` and a `Batch` (see `train.data.sample`), and returns one number for
    each sample.
    """

    weight: Weight = 1.0
    """The factor by which this loss is multiplied before the losses are summed."""

    parts: ClassVar[frozenset[str]] = SCENE | MOTION

    def needed_parts(self) -> frozenset[str]:
        is_plugin = callable(self)
        return super().needed_parts() if is_plugin else self.parts  # a built-in loss lists exactly what it reads

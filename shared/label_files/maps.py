"""The depth maps and instance masks of a label file, which are read only for the frames of one clip."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
from jaxtyping import Float32, Int32, Int64

from ..clip import Instances
from ..geometry.poses import MAX_LENGTH
from ..origin import Origin

SKY = "sky"
"""The class name that marks an instance as sky."""
MAY_MOVE = "dynamic"
"""The class name under which `worldreel export` writes the dynamic or unknown pixels that belong to no instance."""
UNNAMED = "object"
"""The class name under which `worldreel export` writes an instance whose class is not known."""


class FrameMaps(ABC):
    """Reads the depth maps (float32, 0 if unknown) or the instance masks (int32) of a label file, frame by frame."""

    uri: str
    """The file that holds the maps."""
    numbers: Int64[np.ndarray, " N"]
    """The numbers of the frames that have a map."""
    size: tuple[int, int]
    """The height and width of every map."""

    @abstractmethod
    def read(self, numbers: Sequence[int]) -> Iterator[np.ndarray]:
        """Yields the maps of these frames, one at a time."""

    @abstractmethod
    def verify(self) -> None:
        """Raises InputError for damage that `read` would not notice when it reads only some frames."""


def clear_unknown_depth(depth: np.ndarray, near: float = 0.0, far: float = np.inf) -> Float32[np.ndarray, "H W"]:
    """Returns the depth with 0 wherever it does not lie strictly between `near` and `far`.

    Absurdly small and large values become 0 too, and so does the one by which `numpy.nan_to_num` replaces infinity.
    """
    near = max(near, 1 / MAX_LENGTH)
    far = min(far, MAX_LENGTH)
    if depth.dtype.kind == "f":
        far = min(far, float(np.finfo(depth.dtype).max))
    with np.errstate(over="ignore", invalid="ignore"):
        depth = depth.astype(np.float32)
        return np.where((depth > near) & (depth < far), depth, np.float32(0))


def to_instances(masks: Int32[np.ndarray, "T H W"], phrases: Mapping[int, str], source: str) -> Instances:
    """Converts another tool's ID masks to object instances and a sky mask.

    `phrases` maps the tool's IDs to class names. The objects are renumbered as 1, 2, and so on.
    """
    pixel_counts = np.bincount(masks.ravel())
    visible_ids = np.flatnonzero(pixel_counts).tolist()
    object_ids = [file_id for file_id in visible_ids if file_id != 0 and phrases.get(file_id) != SKY]

    new_ids = np.zeros(len(pixel_counts), np.int32)
    new_ids[object_ids] = np.arange(1, len(object_ids) + 1)
    ids = new_ids[masks]
    classes = [phrases.get(file_id, "") for file_id in object_ids]
    return Instances(ids=ids, classes=classes, sky=(masks > 0) & (ids == 0), source=source, origin=Origin.IMPORTED)

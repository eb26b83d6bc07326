"""The table that describes every array of a clip.

Shape checks, cutting, joining, mirroring, changes of the world frame and the members of a shard all follow from it.
The fields themselves, and what their values mean, are in `clip.py`.
"""

from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from functools import cached_property
from typing import Literal


class Kind(Enum):
    """What an array's values are, which decides how they change if the image or the world is transformed."""

    COLOR = auto()
    MASK = auto()
    """Booleans."""
    NUMBER = auto()
    """Values that no transform changes, such as IDs and confidences."""
    LENGTH = auto()
    """Distances in the clip's unit."""
    FLOW = auto()
    """Displacements in the image, in pixels."""
    CAMERA_POINT = auto()
    """Positions in the coordinates of their frame's camera."""
    WORLD_POINT = auto()
    """Positions in world coordinates. They are 0 where their label's `valid` is False."""
    WORLD_VECTOR = auto()
    """Displacements in world coordinates, in the clip's unit."""
    POSE = auto()
    """Camera-to-world matrices."""
    INTRINSICS = auto()
    """fx, fy, cx and cy."""


type Codec = Literal[
    "cameras", "depth", "flow", "image", "instances", "mask", "points", "rgb", "scene_flow", "tracks", "uncertainty"
]
"""The functions `encode_…` of `shards/codecs.py`."""


@dataclass(frozen=True)
class ArraySpec:
    """Describes one array of a clip."""

    name: str
    """The path of its attribute in an `AnnotatedClip`, such as `flow.forward`."""
    axes: str
    """Its shape. The time axis comes first: T for frames, P for pairs of consecutive frames, or Q for steps of four
    frames. H and W are the height and width of the frames, and any other letter may have any size."""
    kind: Kind
    codec: Codec | None = None
    """How a shard stores it; None if it has no member there."""
    _: KW_ONLY
    fine: bool = False
    """Whether ground truth is quantized more finely than an estimate."""
    added_to: str | None = None
    """If the array was added to a label that earlier releases already stored: the array that it is always read with."""
    checked: bool = True
    """Whether a clip refuses another shape. If not, a plug-in may give, for example, one mask for all frames."""

    @cached_property
    def label(self) -> str:
        """The clip's field that holds the array's label, such as `flow`; empty for an array of the clip itself."""
        return self.name.rpartition(".")[0]

    @cached_property
    def field(self) -> str:
        """The name of the array within its label, such as `forward`."""
        return self.name.rpartition(".")[2]

    @cached_property
    def time_axis(self) -> str | None:
        """`T`, `P` or `Q`, or None if the array belongs to the clip as a whole."""
        return self.axes[0] if self.axes[0] in "TPQ" else None

    @cached_property
    def is_map(self) -> bool:
        """Whether the array has an entry for each pixel of the frames."""
        return "H W" in self.axes


_ROWS = (
    # A shard stores its members in this order. Those that training reads come first, up to the key scene flow.
    ArraySpec("cameras.world_from_cam", "T 4 4", Kind.POSE, "cameras"),
    ArraySpec("cameras.intrinsics", "T 4", Kind.INTRINSICS, "cameras"),
    ArraySpec("rgb", "T H W 3", Kind.COLOR, "rgb"),
    ArraySpec("overlay", "T H W", Kind.MASK, "mask"),
    ArraySpec("flow.forward", "P H W 2", Kind.FLOW, "flow", fine=True),
    ArraySpec("depth.z", "T H W", Kind.LENGTH, "depth", fine=True),
    ArraySpec("motion.dynamic", "T H W", Kind.MASK, "mask"),
    ArraySpec("motion.unknown", "T H W", Kind.MASK, "mask", added_to="motion.dynamic"),
    ArraySpec("motion.attached", "T H W", Kind.MASK, "mask", added_to="motion.dynamic"),
    ArraySpec("motion.key_scene_flow", "Q H W 3", Kind.WORLD_VECTOR, "scene_flow"),
    ArraySpec("motion.key_scene_flow_valid", "Q H W", Kind.MASK, "mask"),
    ArraySpec(
        "motion.key_scene_flow_confidence", "Q H W", Kind.NUMBER, "uncertainty", added_to="motion.key_scene_flow_valid"
    ),
    ArraySpec("flow.backward", "P H W 2", Kind.FLOW, "flow", fine=True),
    ArraySpec("motion.scene_flow", "P H W 3", Kind.WORLD_VECTOR, "scene_flow"),
    ArraySpec("motion.scene_flow_valid", "P H W", Kind.MASK, "mask"),
    ArraySpec("motion.scene_flow_confidence", "P H W", Kind.NUMBER, "uncertainty", added_to="motion.scene_flow_valid"),
    ArraySpec("motion.sky", "T H W", Kind.MASK, "mask"),
    ArraySpec("motion.instances", "T H W", Kind.NUMBER, "instances"),
    ArraySpec("key_flow.forward", "Q H W 2", Kind.FLOW, "flow"),
    ArraySpec("key_flow.backward", "Q H W 2", Kind.FLOW, "flow"),
    ArraySpec("depth.confidence", "T H W", Kind.NUMBER, "uncertainty"),
    ArraySpec("flow.uncertainty", "P H W", Kind.NUMBER, "uncertainty"),
    ArraySpec("key_flow.uncertainty", "Q H W", Kind.NUMBER, "uncertainty"),
    ArraySpec("points.p_cam", "T H W 3", Kind.CAMERA_POINT, "points"),
    ArraySpec("points.valid", "T H W", Kind.MASK, "mask"),
    ArraySpec("tracks.p_world", "T N 3", Kind.WORLD_POINT, "tracks"),
    ArraySpec("tracks.visible", "T N", Kind.MASK, "mask"),
    ArraySpec("tracks.valid", "T N", Kind.MASK, "mask"),
    ArraySpec("input_image", "y x 3", Kind.COLOR, "image"),
    # These are stored without a member of their own.
    ArraySpec("depth.valid", "T H W", Kind.MASK),  # where the stored depth is above 0
    ArraySpec("frames", "T", Kind.NUMBER),  # in the JSON file
    ArraySpec("known_intrinsics", "4", Kind.INTRINSICS),  # in the JSON file
    ArraySpec("embedding", "E", Kind.NUMBER),  # in the index
    # These exist only while a clip is being labeled.
    ArraySpec("raw_depth.z", "T H W", Kind.LENGTH),
    ArraySpec("raw_depth.valid", "T H W", Kind.MASK),
    ArraySpec("raw_depth.confidence", "T H W", Kind.NUMBER, checked=False),
    ArraySpec("raw_depth.sky", "T H W", Kind.MASK, checked=False),
    ArraySpec("raw_depth.sigma", "T H W", Kind.NUMBER, checked=False),
    ArraySpec("instances.ids", "T H W", Kind.NUMBER),
    ArraySpec("instances.sky", "T H W", Kind.MASK, checked=False),
    ArraySpec("instances.unknown", "T H W", Kind.MASK, checked=False),
)

ARRAYS = {spec.name: spec for spec in _ROWS}
"""The description of each array, by its name."""

"""The labels that the training readers offer, and what each of them needs."""

from collections.abc import Collection
from typing import NamedTuple

from ....shared.errors import InputError


class Label(NamedTuple):
    members: tuple[str, ...]
    """The members of a shard from which it is built."""
    judged_as: tuple[str, ...]
    """The labels of curation whose exclusion makes it unreliable."""
    required: tuple[str, ...] = ()
    """The labels without which a clip is left out. Where a clip lacks another label, its item marks that as unknown."""


_GEOMETRY = ("cameras", "depth")
LABELS = {
    "rgb": Label(("rgb",), ()),
    "cameras": Label(("cameras",), ("cameras",), required=("cameras",)),
    "depth": Label(("depth",), ("depth",), required=("depth",)),
    "flow": Label(("flow.forward",), ("flow",), required=("flow",)),
    "dynamic": Label(("motion.dynamic",), ("dynamic",)),
    "scene_flow": Label(("motion.scene_flow", "motion.scene_flow_valid"), ("scene_flow",)),
    "key_scene_flow": Label(("motion.key_scene_flow", "motion.key_scene_flow_valid"), ("scene_flow",)),
    "key_flow": Label(("key_flow.forward", "overlay"), ("flow",)),
    "backward_flow": Label(("flow.backward",), ("flow",), required=("flow",)),
    "key_backward_flow": Label(("key_flow.backward", "overlay"), ("flow",)),
    "instances": Label(("motion.instances", "overlay"), ("dynamic",)),
    "attached": Label(("motion.attached",), ("dynamic",)),
    "sky": Label(("motion.sky", "overlay"), ("depth",)),
    "overlay": Label(("overlay",), ()),
    "points": Label(("points", *_GEOMETRY), _GEOMETRY, required=_GEOMETRY),
    "tracks": Label(("tracks", "cameras"), ("cameras",), required=("cameras",)),
}
DEFAULT_LABELS = ("rgb", "cameras", "depth", "flow", "dynamic", "scene_flow")
LENGTHS = ("cameras", "depth", "points", "tracks", "scene_flow", "key_scene_flow")
"""The labels that have a unit of length."""


def parse_label_names(labels: Collection[str] | None) -> frozenset[str]:
    """Validates the names of the labels to read. None means the default, and `motion` is `dynamic` and `scene_flow`."""
    chosen = frozenset(DEFAULT_LABELS if labels is None else labels)
    if "motion" in chosen:
        chosen = (chosen - {"motion"}) | {"dynamic", "scene_flow"}
    if not chosen or not chosen.issubset(LABELS):
        raise InputError(f"labels is {labels!r}, expected a list with some of {', '.join(LABELS)}")
    return chosen

"""The stage that finds what travels with the camera. Cameras, their flags and the dynamic masks all read its answer."""

from annotate.annotator import Annotate
from annotate.stage import Stage


def _load() -> Annotate:
    from annotate.cameras.attached import find_attached  # not at the top: it imports torch, which a plan does not need

    return find_attached


ATTACHED = Stage(
    name="attached",
    kind="streaming",
    load=_load,
    provides=("attached",),
    requires=("flow",),
    uses=("raw_depth", "instances", "dynamic"),
    is_fallback=True,
)

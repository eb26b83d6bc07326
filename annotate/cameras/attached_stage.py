"""The stage that finds regions attached to the camera.

Cameras, their flags and the motion masks all read its result.
"""

from ..stage import Stage, lazy_loader

ATTACHED = Stage(
    name="attached",
    kind="streaming",
    load=lazy_loader("worldreel.annotate.cameras.attached:find_attached"),
    provides=("attached",),
    requires=("flow",),
    uses=("raw_depth", "instances", "dynamic"),
    is_fallback=True,
    version=4,
)

"""The stages around the cameras that have no options."""

from ..stage import Stage, lazy_loader

ATTACHED = Stage(
    name="attached",
    kind="streaming",
    load=lazy_loader("worldreel.annotate.cameras.inputs.attached:find_attached"),
    provides=("attached",),
    requires=("flow",),
    uses=("raw_depth", "instances", "dynamic"),
    is_fallback=True,
    version=10,
)
"""Finds the regions that are attached to the camera. Cameras, their flags and the motion masks all read its result."""

GIVEN_CAMERAS = Stage(
    name="given_cameras",
    kind="flow_ba",
    load=lazy_loader("worldreel.annotate.cameras.given.adopt:adopt_cameras"),
    provides=("cameras",),
    requires=("flow", "attached", "raw_cameras"),
    uses=("raw_depth", "instances", "dynamic"),
    version=5,
)
"""Follows a model that takes the place of `FlowBA`, which otherwise tests and refines given cameras itself."""

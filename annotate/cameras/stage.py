"""The stage that finds what travels with the camera. Cameras, their flags and the dynamic masks all read its answer."""

from annotate.stage import Stage, late

ATTACHED = Stage(
    name="attached",
    kind="streaming",
    load=late("annotate.cameras.attached:find_attached"),
    provides=("attached",),
    requires=("flow",),
    uses=("raw_depth", "instances", "dynamic"),
    is_fallback=True,
)

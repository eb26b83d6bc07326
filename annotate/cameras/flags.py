"""The stage that says whether cameras of any source are degenerate, or do not fit the flow."""

from ..stage import Stage, lazy_loader

WITHOUT_PARALLAX = frozenset({"static_camera", "rotation_only"})
UNRELIABLE = frozenset({"poor_fit", "flow_unreliable", "depth_ambiguous"})
"""Flags of unreliable cameras. With one of these or of `WITHOUT_PARALLAX`, triangulation gives no depth."""
FLAT = frozenset({"planar", "drawn"})
"""Flags of footage without real depth, for which a network invents both relief and metric scale."""
_SCORES = [
    "flow_px",
    "keyframes",
    "agreeing",
    "agreeing_border",
    "parted",
    "sigma_px",
    "spread_px",
    "confident",
    "cycle_px",
    "ground",
]


FLAGS = Stage(
    name="camera_flags",
    kind="flow",
    load=lazy_loader("worldreel.annotate.cameras.diagnosis:find_flags"),
    provides=("camera_flags",),
    requires=("flow", "cameras", "attached"),
    uses=("raw_depth", "instances", "dynamic"),
    scores=tuple(f"cameras_{name}" for name in _SCORES),
    is_fallback=True,
    version=13,
)

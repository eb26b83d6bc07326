"""The stage that brings depth and cameras into one unit. Later stages read that unit and never change it."""

from annotate.annotator import Annotate
from annotate.stage import Stage


def _load() -> Annotate:
    from annotate.depth.align import align  # not at the top: it imports torch, which a plan does not need

    return align


ALIGNMENT = Stage(
    name="alignment",
    kind="geometric",
    load=_load,
    provides=("depth",),
    requires=("flow", "raw_depth", "cameras", "camera_flags", "dynamic"),
    scores=(
        "depth_focal_px",
        "depth_scale",
        "depth_scale_residual",
        "depth_held_out",
        "depth_size_ratio",
        "network_agreement",
    ),
    is_fallback=True,
    version=6,
)

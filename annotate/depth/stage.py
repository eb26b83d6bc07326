"""The stage that brings depth and cameras into one unit. Later stages read that unit and never change it."""

from ..stage import Stage, lazy_loader

ALIGNMENT = Stage(
    name="alignment",
    kind="geometric",
    load=lazy_loader("worldreel.annotate.depth.align:align"),
    provides=("depth",),
    requires=("flow", "raw_depth", "cameras", "camera_flags", "dynamic"),
    uses=("uncertain_sky",),
    scores=(
        "depth_focal_px",
        "depth_gap_frames",
        "depth_scale",
        "depth_scale_residual",
        "depth_held_out",
        "depth_size_ratio",
        "is_scale_guessed",
        "network_agreement",
    ),
    is_fallback=True,
    version=19,
)

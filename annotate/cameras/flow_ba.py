"""Estimates cameras by dense bundle adjustment on optical flow.

The clip has one focal length unless it zooms. The scale of the translations is arbitrary.
"""

from dataclasses import replace
from functools import partial
from typing import Annotated, ClassVar, Literal

import numpy as np
from pydantic import Field

from ...shared.clip import Cameras
from ...shared.labels.exclusions import LOST_BETWEEN
from ..annotator import Annotate, Annotator, FlowModel
from ..labels import Inputs, Labels
from ..networks.weights import device_of


class FlowBA(Annotator):
    """Estimates cameras by dense bundle adjustment on optical flow. It needs no weights, and starts from a depth
    network's output if the recipe has one. If that network also predicts cameras, it refines those."""

    provides: ClassVar = ("cameras",)
    requires: ClassVar = ("flow", "attached")
    uses: ClassVar = ("raw_cameras", "raw_depth", "instances", "dynamic")
    scores: ClassVar = LOST_BETWEEN
    is_fallback: ClassVar[bool] = True
    version: ClassVar[int] = 18
    skip_smoke_test: ClassVar[bool] = True

    kind: Literal["flow_ba"] = "flow_ba"
    long_side_px: Annotated[int, Field(ge=160, le=640)] = 384
    """Cameras are estimated on frames that are downscaled to at most this many pixels on their long side."""
    horizontal_fov_deg: Annotated[float, Field(gt=5, lt=150)] | None = None
    """Horizontal field of view of all source videos in degrees, if you know it. With null, it is estimated for each
    clip. Intrinsics in a list of videos take precedence."""

    def load(self) -> Annotate:
        return partial(_estimate_cameras, self)


def _estimate_cameras(config: FlowBA, clip: Inputs, flow: FlowModel) -> Labels:
    """Estimates the clip's camera poses up to scale, and its intrinsics unless they are known.

    Regions that clearly travel with the camera, such as a car's hood, are left out of the bundle adjustment.
    """
    from ...shared import camera
    from .given.adopt import adopt_cameras
    from .inputs import attached
    from .inputs.focal import Focal, calibrate, warn_if_tag_is_refuted
    from .inputs.views import Views
    from .solver.estimate import estimate

    device = device_of(config.gpus)
    clip = calibrate(clip, config.horizontal_fov_deg)
    known_intrinsics = clip.known_intrinsics
    if clip.raw_cameras is not None:
        return adopt_cameras(clip, flow, config.long_side_px, device)

    views = Views.of(clip, flow, config.long_side_px, device)
    size = views.pairs.size
    assert clip.attached is not None
    if clip.attached.is_certain:
        views = attached.without_attached(views, clip.attached)
    if known_intrinsics is not None:
        views = replace(views, known_intrinsics=camera.resized(known_intrinsics, clip.shape[1:], size))

    # The solver works on downscaled frames.
    prior = Focal.choose_prior(clip, scale=size[1] / clip.shape[2])
    estimated = estimate(views, prior)

    if known_intrinsics is None:
        centered = np.array([(px, px, size[1] / 2, size[0] / 2) for px in estimated.focal.px * estimated.zoom])
        intrinsics = camera.resized(centered, size, clip.shape[1:])
    else:
        intrinsics = np.tile(known_intrinsics, (len(clip.rgb), 1))
    cameras = Cameras(
        world_from_cam=estimated.world_from_cam,
        intrinsics=intrinsics,
        metric=False,
        source=f"flow_ba({flow.source})",
        degenerate=",".join(estimated.flags) or None,
        focal_source=estimated.focal.source,
        focal_rel_ci=estimated.focal.rel_sigma,
    )
    warn_if_tag_is_refuted(clip, cameras.focal_source, intrinsics[:, 0])
    scores = {name: float(clip.frames[t]) for name, t in zip(LOST_BETWEEN, estimated.lost_between or ())}
    return Labels(cameras=cameras, scores=scores)

"""Estimates cameras by dense bundle adjustment on optical flow.

The clip has one focal length unless it zooms. The scale of the translations is arbitrary.
"""

import math
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Literal

import numpy as np
from pydantic import Field

from ...shared.clip import AnnotatedClip, Cameras
from ..annotator import Annotate, Annotator, FlowModel
from ..labels import Inputs, Labels
from ..networks.weights import device_of


class FlowBA(Annotator):
    """Estimates cameras by dense bundle adjustment on optical flow. It needs no weights, and starts from a depth
    network's output if the recipe has one. If that network also predicts cameras, it refines those."""

    provides: ClassVar = ("cameras",)
    requires: ClassVar = ("flow", "attached")
    uses: ClassVar = ("raw_cameras", "raw_depth", "instances", "dynamic")
    scores: ClassVar = ()
    is_fallback: ClassVar[bool] = True
    version: ClassVar[int] = 11
    skip_smoke_test: ClassVar[bool] = True

    kind: Literal["flow_ba"] = "flow_ba"
    long_side_px: Annotated[int, Field(ge=160, le=640)] = 384
    """Cameras are estimated on frames that are downscaled to at most this many pixels on their long side."""
    horizontal_fov_deg: Annotated[float, Field(gt=5, lt=150)] | None = None
    """Horizontal field of view of all source videos in degrees, if you know it. With null, it is estimated for each
    clip. Intrinsics in a list of videos take precedence."""

    def load(self) -> Annotate:
        return _LoadedFlowBA(self)

    def known_intrinsics(self, clip: AnnotatedClip) -> np.ndarray | None:
        """Returns the intrinsics that came with the clip, else those of the configured field of view, else None."""
        fov = self.horizontal_fov_deg
        if clip.known_intrinsics is not None or fov is None:
            return clip.known_intrinsics
        _, height, width = clip.shape
        if (source := clip.source_map) is not None:  # the angle is that of the source frame, which the clip may crop
            return source.clip_intrinsics(source.intrinsics_of_fov(fov), (height, width))
        focal_px = width / 2 / math.tan(math.radians(fov) / 2)
        return np.array([focal_px, focal_px, width / 2, height / 2])


@dataclass(frozen=True)
class _LoadedFlowBA:
    """Estimates a clip's cameras by dense bundle adjustment, with the options of `FlowBA`."""

    config: FlowBA

    def __call__(self, clip: Inputs, flow: FlowModel) -> Labels:
        """Estimates the clip's camera poses up to scale, and its intrinsics unless they are known.

        Regions that clearly travel with the camera, such as a car's hood, are left out of the bundle adjustment.
        """
        from ...shared import camera
        from . import attached
        from .estimate import estimate
        from .focal import Focal
        from .given import adopt_cameras
        from .views import Views

        device = device_of(self.config.gpus)
        known_intrinsics = self.config.known_intrinsics(clip)
        if clip.raw_cameras is not None:
            calibrated_clip = replace(clip, known_intrinsics=known_intrinsics)
            return adopt_cameras(calibrated_clip, flow, self.config.long_side_px, device)

        views = Views.of(clip, flow, self.config.long_side_px, device)
        raw = clip.raw_depth
        size = views.pairs.size
        assert clip.attached is not None
        has_attached = clip.attached.is_certain
        if has_attached:
            views = attached.without_attached(views, clip.attached)
        if known_intrinsics is not None:
            views = replace(views, known_intrinsics=camera.resized(known_intrinsics, clip.shape[1:], size))

        # The solver works on downscaled frames.
        scale = size[1] / clip.shape[2]
        given_px = None if known_intrinsics is None else scale * float(known_intrinsics[0])
        network_px = scale * raw.focal_px if raw is not None and raw.focal_px else None
        estimated = estimate(
            views, Focal.choose_prior(given_px, network_px, views.long_side), has_attached=has_attached
        )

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
        return Labels(cameras=cameras)

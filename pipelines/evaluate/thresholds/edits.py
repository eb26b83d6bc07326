"""Edits of a clip's labels. Calibration corrupts ground truth with them, and the audit repairs wrong labels."""

from dataclasses import replace
from functools import partial

import numpy as np
from jaxtyping import Float64

from ....annotate.datasets.importing import conventions
from ....annotate.datasets.importing.conventions import Correction, Geometry
from ....shared.clip import AnnotatedClip, Flow
from ....shared.geometry import poses
from ....shared.shards.kept import start_at_origin


def geometry_of(clip: AnnotatedClip) -> Geometry:
    assert clip.depth is not None
    assert clip.cameras is not None
    return Geometry(z=clip.depth.z, world_from_cam=clip.cameras.world_from_cam, intrinsics=clip.cameras.intrinsics)


def apply_correction(clip: AnnotatedClip, correct: Correction) -> AnnotatedClip:
    """Returns a copy of the clip whose depth and cameras have been transformed by the function `correct`."""
    assert clip.depth is not None
    assert clip.cameras is not None
    geometry = correct(geometry_of(clip))

    # Rebuilding the poses makes their last rows exact, which `Cameras` requires.
    world_from_cam = poses.pose(geometry.world_from_cam[:, :3, :3], geometry.world_from_cam[:, :3, 3])
    cameras = replace(clip.cameras, world_from_cam=world_from_cam, intrinsics=geometry.intrinsics)
    return clip.with_(depth=replace(clip.depth, z=geometry.z), cameras=cameras)


def scale_depth(clip: AnnotatedClip, factor: float | np.ndarray) -> AnnotatedClip:
    return apply_correction(clip, partial(conventions.scale_depth, factor=factor))


def scale_focal(clip: AnnotatedClip, factor: float | np.ndarray) -> AnnotatedClip:
    return apply_correction(clip, partial(conventions.scale_focal, factor=factor))


def with_poses(clip: AnnotatedClip, world_from_cam: Float64[np.ndarray, "T 4 4"]) -> AnnotatedClip:
    return apply_correction(clip, partial(replace, world_from_cam=world_from_cam))


def shift_labels(clip: AnnotatedClip, by: int) -> AnnotatedClip:
    """Gives each frame the labels of the one before it (`by` 1) or after it (-1). One frame at an end is lost."""
    earlier = clip.cut(0, clip.shape[0] - 2)
    later = clip.cut(1, clip.shape[0] - 1)
    shown, labels = (later, earlier) if by > 0 else (earlier, later)
    image_fields = {name: getattr(shown, name) for name in ("rgb", "frames", "overlay", "source_map")}
    return start_at_origin(labels).with_(**image_fields, scores=clip.scores)


def scale_flow(clip: AnnotatedClip, factor: float, start: int = 0) -> AnnotatedClip:
    """Returns a copy of the clip whose optical flow is multiplied by `factor` from frame `start` on."""

    def scaled(flow: Flow) -> Flow:
        factors = np.where(np.arange(len(flow.forward)) * flow.stride < start, 1, factor).astype(np.float32)
        factors = factors[:, None, None, None]
        return replace(flow, forward=flow.forward * factors, backward=flow.backward * factors)

    return clip.with_(flow=clip.flow and scaled(clip.flow), key_flow=clip.key_flow and scaled(clip.key_flow))

"""Adds the labels that another tool has estimated to a clip, so that the stages judge them like our own estimates."""

from dataclasses import replace

import numpy as np
from jaxtyping import Float32, Float64

from ....shared import scale
from ....shared.clip import REFINED, AnnotatedClip, Cameras, Depth
from ....shared.geometry import poses
from ....shared.origin import IMPORTED, Origin
from ... import provenance


def attach(
    clip: AnnotatedClip,
    cameras: Cameras,
    *,
    file_id: str,
    z: Float32[np.ndarray, "T H W"] | None = None,
    scale_source: scale.ScaleSource = "arbitrary",
    depth_origin: Origin = Origin.IMPORTED,
    refine: bool = False,
    refine_cameras: bool = False,
) -> AnnotatedClip:
    """Returns the clip with imported cameras, and with the depth that came with them.

    Args:
        clip: The frames.
        cameras: One camera per frame, in the label file's world frame. The poses are made relative to the first.
        file_id: Tells the label files of one video apart. It must stay the same if a file is moved.
        z: The depth in the unit of the poses, with 0 where it is unknown.
        scale_source: Where the unit of the poses comes from. It replaces `cameras.metric`.
        depth_origin: `ESTIMATED` if the file says that no sensor gave its depth.
        refine: Whether triangulation may correct the depth. Otherwise it only decides the depth's confidence.
        refine_cameras: Whether bundle adjustment may correct the cameras.
    """
    if refine_cameras:
        clip = clip.with_(scores={REFINED: 1.0})
    first_pose = cameras.world_from_cam[0]

    metric = scale_source != "arbitrary"
    cameras = replace(cameras, world_from_cam=poses.relative_to_first(cameras.world_from_cam), metric=metric)
    clip = mark_imported(clip.with_(cameras=cameras, scores=scale.scores_for(scale_source)), first_pose, file_id)
    if z is not None:
        depth = Depth(z=z, valid=z > 0, metric=metric, source=cameras.source, from_network=refine, origin=depth_origin)
        clip = clip.with_(depth=depth)
    return clip.with_scale_source(scale_source)


def mark_imported(clip: AnnotatedClip, first_pose: Float64[np.ndarray, "4 4"], file_id: str) -> AnnotatedClip:
    """Marks a clip's cameras as another tool's estimates. `first_pose` is its pose in their file."""
    assert clip.cameras is not None
    return clip.with_(
        cameras=replace(clip.cameras, origin=Origin.IMPORTED),
        scores={IMPORTED: 1.0},
        provenance=provenance.record_import(first_pose, file_id),
    )

"""The labels of a rendered clip.

They come from the geometry that its video was rendered with, so they agree with the video.
"""

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor

from ....shared import camera
from ....shared.clip import KEY_STRIDE, AnnotatedClip, Cameras, Clip, Depth, Flow, Motion
from ...generate import outputs
from ...models import pose
from .geometry_head import Geometry
from .network import Rendered


def annotate(clip: Clip, geometry: Geometry, rendered: Rendered) -> AnnotatedClip:
    """Labels a rendered clip with the depth, cameras, flow and motion that its video was rendered from.

    `geometry` and `rendered` must be a batch of one that covers every frame. Lengths are not metric, and objects that
    enter the view after the first frame have no scene flow.
    """
    world_from_cam, intrinsics = pose.decode(geometry.camera[0].double().cpu(), *clip.shape[1:])
    z = rendered.log_z[0].exp().clamp_min(outputs.MIN_DEPTH).cpu()
    dynamic = (rendered.dynamic_logit[0] > 0).cpu()
    points = camera.pointmap(z, world_from_cam.float(), intrinsics.float())
    has_scene_flow = ~dynamic | rendered.has_source[0].cpu()

    def compute_flows(frames: list[int]) -> tuple[Float[Tensor, "P H W 3"], np.ndarray]:
        """Scene flow and optical flow from each of these frames to the next of them."""
        scene_flow = torch.zeros_like(points[frames])
        for frame_flow, t, following in zip(scene_flow, frames, frames[1:]):
            moves = dynamic[t] & has_scene_flow[t]
            trajectory = geometry.displacement(rendered.source_uv[:, t, moves.to(rendered.source_uv.device)])[0].cpu()
            frame_flow[moves] = trajectory[following] - trajectory[t]
        cameras = world_from_cam[frames].float(), intrinsics[frames].float()
        return scene_flow[:-1], outputs.flow_to_next(points[frames] + scene_flow, *cameras).numpy()

    def at_stride(stride: int) -> tuple[np.ndarray, np.ndarray, Flow]:
        """Scene flow, where it is valid, and optical flow."""
        frames = list(range(0, len(z), stride))
        scene_flow, forward = compute_flows(frames)
        _, backward = compute_flows(frames[::-1])
        flow = Flow(forward=forward, backward=backward[::-1].copy(), stride=stride, source=outputs.SOURCE)
        return scene_flow.numpy(), has_scene_flow[frames[:-1]].numpy(), flow

    scene_flow, valid, flow = at_stride(1)
    key_scene_flow, key_valid, key_flow = at_stride(KEY_STRIDE)
    return AnnotatedClip.of(
        clip,
        depth=Depth(z=z.numpy(), valid=np.ones(z.shape, bool), metric=False, source=outputs.SOURCE),
        cameras=Cameras(
            world_from_cam=world_from_cam.numpy(),
            intrinsics=intrinsics.numpy(),
            metric=False,
            source=outputs.SOURCE,
            focal_source="network",
        ),
        flow=flow,
        key_flow=key_flow,
        motion=Motion(
            dynamic=dynamic.numpy(),
            scene_flow=scene_flow,
            scene_flow_valid=valid,
            key_scene_flow=key_scene_flow,
            key_scene_flow_valid=key_valid,
            source=outputs.SOURCE,
        ),
    )

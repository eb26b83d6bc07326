"""The labels of a painted clip. They come from the world that its video was rendered through, so they agree with it."""

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor

from shared import camera
from shared.clip import KEY_STRIDE, AnnotatedClip, Cameras, Clip, Depth, Flow, Motion
from train.models import outputs, pose
from train.models.painter import Painted
from train.models.survey import Survey


def annotate(clip: Clip, survey: Survey, painted: Painted) -> AnnotatedClip:
    """The clip with all labels, from a batch of one in which every frame is painted. Nothing is metric.

    What moves into the picture from outside has no scene flow.
    """
    world_from_cam, intrinsics = pose.decode(survey.camera[0].double().cpu(), *clip.shape[1:])
    z, dynamic = painted.log_z[0].exp().clamp_min(outputs.MIN_DEPTH).cpu(), (painted.moves_logit[0] > 0).cpu()
    points = camera.pointmap(z, world_from_cam.float(), intrinsics.float())
    known = ~dynamic | painted.carried[0].cpu()

    def steps(frames: list[int]) -> tuple[Float[Tensor, "P H W 3"], np.ndarray]:
        """Scene flow and flow from each of these frames to the next of them."""
        gone = torch.zeros_like(points[frames])
        for moved, t, then in zip(gone, frames, frames[1:]):
            moves = dynamic[t] & known[t]
            way = survey.gone(painted.origin[:, t, moves.to(painted.origin.device)])[0].cpu()
            moved[moves] = way[then] - way[t]
        flow = outputs.flow_to_next(points[frames] + gone, world_from_cam[frames].float(), intrinsics[frames].float())
        return gone[:-1], flow.numpy()

    def apart(stride: int) -> tuple[np.ndarray, np.ndarray, Flow]:
        """Scene flow, where it is valid, and flow."""
        frames = list(range(0, len(z), stride))
        (gone, forward), (_, backward) = steps(frames), steps(frames[::-1])
        flow = Flow(forward=forward, backward=backward[::-1].copy(), stride=stride, source=outputs.SOURCE)
        return gone.numpy(), known[frames[:-1]].numpy(), flow

    (scene_flow, valid, flow), (key_scene_flow, key_valid, key_flow) = apart(1), apart(KEY_STRIDE)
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

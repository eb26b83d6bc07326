"""Converts between the size that the transformer generates and that of the renderer, which is `model.detail` times as large.

Twice the frames, height and width would cost the transformer nearly seven times the tokens. The renderer takes the details from the
first frame instead.
"""

from dataclasses import replace

from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from train.data.sample import Predicted
from train.models import outputs


def coarser(video: Float[Tensor, "B T H W C"], detail: int) -> Float[Tensor, "B U y x C"]:
    """The first frame and the last are kept."""
    if detail == 1:
        return video
    return F.avg_pool3d(video[:, ::detail].movedim(-1, 1), (1, detail, detail)).movedim(1, -1)


def finer(video: Float[Tensor, "B T H W C"], detail: int) -> Float[Tensor, "B U y x C"]:
    """Interpolated linearly."""
    if detail == 1:
        return video
    larger = F.interpolate(video.flatten(0, 1).movedim(-1, 1), scale_factor=float(detail), mode="bilinear")
    return outputs.between(larger.movedim(1, -1).unflatten(0, video.shape[:2]), detail)


def finer_world(predicted: Predicted, detail: int) -> Predicted:
    """The DPT's output at the latent frames of the finer video."""
    return replace(
        predicted,
        depth=finer(predicted.depth[..., None], detail)[..., 0],
        points=finer(predicted.points, detail),
        camera=outputs.between(predicted.camera, detail),
        dynamic_logit=finer(predicted.dynamic_logit[..., None], detail)[..., 0],
        scene_flow=finer(predicted.scene_flow, detail) / detail,
    )

"""Converts between the size that the transformer generates and that of the clip, which can be twice as large.

Twice the frames, height and width would cost the transformer nearly seven times the tokens. Details come from the first frame
instead.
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
    """Interpolated linearly, in space and in time."""
    if detail == 1:
        return video
    return outputs.between(larger(video, detail), detail)


def larger(video: Float[Tensor, "B T H W C"], detail: int) -> Float[Tensor, "B T y x C"]:
    """Interpolated linearly in space."""
    if detail == 1:
        return video
    frames = F.interpolate(video.flatten(0, 1).movedim(-1, 1), scale_factor=float(detail), mode="bilinear")
    return frames.movedim(1, -1).unflatten(0, video.shape[:2])


def larger_world(predicted: Predicted, detail: int) -> Predicted:
    """The DPT's output at the height and width of the finer video."""
    return replace(
        predicted,
        depth=larger(predicted.depth[..., None], detail)[..., 0],
        points=larger(predicted.points, detail),
        dynamic_logit=larger(predicted.dynamic_logit[..., None], detail)[..., 0],
        scene_flow=larger(predicted.scene_flow, detail),
    )


def finer_world(predicted: Predicted, detail: int) -> Predicted:
    """The DPT's output at the latent frames of the finer video."""
    maps = {name: outputs.between(value, detail) for name, value in vars(larger_world(predicted, detail)).items()}
    return Predicted(**maps | {"scene_flow": maps["scene_flow"] / detail})

"""Converts between the size that the transformer generates and that of the clip, which can be twice as large.

Twice the frames, height and width would cost the transformer nearly seven times the tokens. Details come from the first
frame instead.
"""

from dataclasses import replace

from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from ..data.sample import Predicted
from ..generate import outputs
from ..models.world_model import Models


def decode(models: Models, x0: Float[Tensor, "B F Z h w"]) -> tuple[Float[Tensor, "B T H W 3"], Predicted]:
    """Decodes clean latents into the VAE's video and the DPT's geometry, both upscaled by `model.detail`."""
    video, predicted = models.decode(x0)
    return upscale_video(video, models.config.detail), upscale_geometry(predicted, models.config.detail)


def downscale_video(video: Float[Tensor, "B T H W C"], detail: int) -> Float[Tensor, "B U y x C"]:
    """Subsamples a video in time and averages it in space. The first frame and the last are kept."""
    if detail == 1:
        return video
    return F.avg_pool3d(video[:, ::detail].movedim(-1, 1), (1, detail, detail)).movedim(1, -1)


def upscale_video(video: Float[Tensor, "B T H W C"], detail: int) -> Float[Tensor, "B U y x C"]:
    """Interpolates a video linearly, in space and in time."""
    if detail == 1:
        return video
    return outputs.between(enlarge(video, detail), detail)


def enlarge(video: Float[Tensor, "B T H W C"], detail: int) -> Float[Tensor, "B T y x C"]:
    """Interpolates a video linearly in space."""
    if detail == 1:
        return video
    frames = F.interpolate(video.flatten(0, 1).movedim(-1, 1), scale_factor=float(detail), mode="bilinear")
    return frames.movedim(1, -1).unflatten(0, video.shape[:2])


def enlarge_geometry(predicted: Predicted, detail: int) -> Predicted:
    """Upsamples the geometry decoder's depth, points, masks and scene flow bilinearly by the factor `detail`."""
    return replace(
        predicted,
        depth=enlarge(predicted.depth[..., None], detail)[..., 0],
        points=enlarge(predicted.points, detail),
        dynamic_logit=enlarge(predicted.dynamic_logit[..., None], detail)[..., 0],
        sky_logit=enlarge(predicted.sky_logit[..., None], detail)[..., 0],
        scene_flow=enlarge(predicted.scene_flow, detail),
        key_flow=None,  # only a loss reads it, at the decoder's own size
    )


def upscale_geometry(predicted: Predicted, detail: int) -> Predicted:
    """Upsamples the geometry decoder's output in space and time, and scales scene flow to the shorter time step."""
    maps = {
        name: outputs.between(value, detail) for name, value in enlarge_geometry(predicted, detail).tensors().items()
    }
    return Predicted(**maps | {"scene_flow": maps["scene_flow"] / detail})

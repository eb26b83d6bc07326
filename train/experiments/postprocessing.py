"""Decodes a generated clip for a model that upscales, warps or renders it, or with `--match-objects`."""

from functools import partial

import torch
from jaxtyping import Float
from torch import Tensor

from ...shared.clip import AnnotatedClip
from ..generate import outputs, sampling
from ..generate.sampling import PendingClip, Sampler
from ..models.world_model import Models
from . import detail, inbetween, matching, warping
from .renderer import labels


def decode(
    models: Models, z0: Float[Tensor, "1 F Z h w"], first: Float[Tensor, "H W 3"], prompt: str, sampler: Sampler
) -> PendingClip:
    """Decodes the denoised latents `z0` into a video with depth, cameras and motion, and post-processes it.

    Depending on the model and the sampler, the clip is upscaled, and sharpened with details of the input image `first`,
    either by a learned renderer or by warping. What needs no device is left to the returned function.
    """
    config = models.config
    decoded, predicted = detail.decode(models, z0)
    if models.renderer is not None:
        scene_geometry, rendered = models.renderer(first[None], z0, decoded, predicted)
        rgb = torch.cat((first[None], rendered.video[0, 1:])) if sampler.render else decoded[0]
        labeled = labels.annotate(sampling.unlabeled(models, rgb, prompt, sampler), scene_geometry, rendered)
        return partial(outputs.with_sky, labeled, predicted.sky_logit[0].cpu())

    clip = sampling.unlabeled(models, detail.upscale_video(decoded, config.upscale)[0], prompt, sampler)
    enlarged = detail.enlarge_geometry(predicted, config.upscale).cpu()
    sky_logit = detail.upscale_geometry(predicted, config.upscale).sky_logit[0].cpu()
    input_image = sampling.pixels(first)
    geometry = models.geometry_video(z0)
    if geometry is not None:
        geometry = detail.upscale_video(geometry[None], config.upscale)[0].cpu()

    def derive_labels() -> AnnotatedClip:
        latent_labels = outputs.at_latent_frames(enlarged, gate=bool(sampler.gate_scene_flow))
        if sampler.match_objects:
            latent_labels = matching.move_resting_objects(latent_labels)

        min_flow = config.latent.min_flow_diagonals / config.upscale
        if config.upscale == 1:
            labeled = outputs.annotate(clip, latent_labels, geometry, min_flow)
        else:
            assert geometry is not None
            follow_flow = config.object_paths == "flow"
            labeled = inbetween.annotate(clip, latent_labels, geometry, min_flow, follow_flow=follow_flow)

        if config.warp and sampler.render:
            labeled = warping.sharpen(labeled, input_image)
        return outputs.with_sky(labeled, sky_logit)

    return derive_labels

"""Registers the experimental features with the trainer, through `train.extensions`."""

from functools import partial
from pathlib import Path

import torch
from jaxtyping import Float
from safetensors.torch import load_file
from torch import Tensor

from ...shared.clip import KEY_STRIDE, AnnotatedClip
from ...shared.errors import InputError
from .. import bases
from ..config import ModelConfig
from ..generate import outputs, sampling
from ..generate.sampling import PendingClip, Sampler
from ..models.world_model import Models
from ..saved import loading, upgrade
from ..step import stages
from . import detail, inbetween, matching, warping
from .bases.rooms import Rooms, Rooms2
from .bases.small import SHAPES, SmallCogVideoX
from .renderer import labels, stage
from .renderer.network import Renderer


def register() -> None:
    """Makes the experimental features available to the trainer, which never imports them itself.

    These are small base models, the network that sharpens generated videos (the renderer) with its losses, and the
    function that decodes and post-processes a generated clip.
    """
    rooms = Rooms2(), Rooms()
    bases.VARIANTS.fill(rooms)
    bases.UNTRAINED.fill({**{base.name: base for base in rooms}, **dict.fromkeys(SHAPES, SmallCogVideoX())})
    loading.RENDERER.fill(build_renderer)
    stages.RENDERER_LOSSES.fill(stage.losses)
    sampling.POSTPROCESSING.fill(decode)


def build_renderer(config: ModelConfig, channels: int, cell: int, weights: Path) -> Renderer:
    """Builds the network that sharpens generated videos, and loads the file `weights` if it exists.

    `channels` is the number of latent channels, and `cell` the VAE's spatial downsampling factor.
    """
    with torch.device("cpu"):  # it is small: every rank can read it
        renderer = Renderer(channels, config.detail * cell, config.detail * KEY_STRIDE)

    if weights.exists():
        state = {upgrade.rename_renderer_weight(name): value for name, value in load_file(weights).items()}
        expected_shapes = {name: value.shape for name, value in renderer.state_dict().items()}
        if {name: value.shape for name, value in state.items()} != expected_shapes:
            raise InputError(
                f"{weights}: is not a renderer for model.detail={config.detail}; use the value in the base's "
                "model.yaml, or remove the renderer's folder from the base to train a new renderer"
            )
        renderer.load_state_dict(state)
    return renderer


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

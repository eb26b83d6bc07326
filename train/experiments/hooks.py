"""All that the rest of the trainer uses of the experiments, through `train.extensions`."""

from pathlib import Path

import torch
from jaxtyping import Float
from safetensors.torch import load_file
from torch import Tensor

from ...shared.clip import KEY_STRIDE, AnnotatedClip
from ...shared.errors import InputError
from .. import bases
from ..config import ModelConfig
from ..generate import sampling
from ..generate.sampling import Sampler
from ..models import outputs, upgrade, world_model
from ..models.world_model import Models
from ..step import stages
from . import detail, inbetween, matching, warping
from .bases.rooms import Rooms, Rooms2
from .bases.small import SHAPES, SmallCogVideoX
from .renderer import labels, stage
from .renderer.network import Renderer


def register() -> None:
    """Fills the slots of the trainer with the experiments."""
    rooms = Rooms2(), Rooms()
    bases.VARIANTS.fill(rooms)
    bases.UNTRAINED.fill({**{base.name: base for base in rooms}, **dict.fromkeys(SHAPES, SmallCogVideoX())})
    world_model.RENDERER.fill(build_renderer)
    stages.RENDERER_LOSSES.fill(stage.losses)
    sampling.POSTPROCESSING.fill(decode)


def build_renderer(config: ModelConfig, channels: int, cell: int, weights: Path) -> Renderer:
    """Builds the model's renderer, with the weights of this file if it exists."""
    with torch.device("cpu"):  # it is small: every rank can read it
        renderer = Renderer(channels, config.detail * cell, config.detail * KEY_STRIDE)
    if weights.exists():
        state = {upgrade.rename_renderer_weight(name): value for name, value in load_file(weights).items()}
        expected = {name: value.shape for name, value in renderer.state_dict().items()}
        if {name: value.shape for name, value in state.items()} != expected:
            raise InputError(
                f"{weights}: is not a renderer for model.detail={config.detail}; use the value in the base's model.yaml, "
                "or remove the renderer's folder from the base to train a new renderer"
            )
        renderer.load_state_dict(state)
    return renderer


def decode(
    models: Models, z0: Float[Tensor, "1 F Z h w"], first: Float[Tensor, "H W 3"], prompt: str, sampler: Sampler
) -> AnnotatedClip:
    """The clip of clean latents with all post-processing that model and sampler ask for. `first` is the given image."""
    config = models.config
    decoded, predicted = detail.decode(models, z0)
    if models.renderer is not None:
        world, rendered = models.renderer(first[None], z0, decoded, predicted)
        rgb = torch.cat((first[None], rendered.video[0, 1:])) if sampler.render else decoded[0]
        clip = labels.annotate(sampling.unlabeled(models, rgb, prompt, sampler), world, rendered)
        return outputs.with_sky(clip, predicted.sky_logit[0])
    clip = sampling.unlabeled(models, detail.upscale_video(decoded, config.upscale)[0], prompt, sampler)
    keys = outputs.at_latent_frames(detail.enlarge_world(predicted, config.upscale), gate=bool(sampler.gate_scene_flow))
    if sampler.match_objects:
        keys = matching.move_resting_objects(keys)
    geometry = models.geometry_video(z0)
    min_flow = config.latent.min_flow_diagonals / config.upscale
    if config.upscale == 1:
        clip = outputs.annotate(clip, keys, geometry, min_flow)
    else:
        assert geometry is not None
        geometry = detail.upscale_video(geometry[None], config.upscale)[0]
        clip = inbetween.annotate(clip, keys, geometry, min_flow, follow_flow=config.object_paths == "flow")
    if config.warp and sampler.render:
        clip = warping.sharpen(clip, sampling.pixels(first))
    return outputs.with_sky(clip, detail.upscale_world(predicted, config.upscale).sky_logit[0])

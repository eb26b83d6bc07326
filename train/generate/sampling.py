"""Generates a clip from an image and a prompt, with depth, points, cameras, flow, scene flow and a motion mask."""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any

import numpy as np
import torch
from jaxtyping import Float, UInt8
from torch import Tensor
from torch.nn import functional as F

from ...shared import limits
from ...shared.clip import KEY_STRIDE, AnnotatedClip, Clip, num_keys
from ...shared.config import digest
from ...shared.errors import InputError
from ..bases import diffusion
from ..config import ModelConfig, Size
from ..data import sample
from ..data.noise import Noise
from ..extensions import Slot
from ..models import conditioning, dit
from ..models.world_model import Models
from . import outputs

Requested = Mapping[str, np.ndarray]
"""The values that the user gave to conditions, by their names: one for each frame of the clip, see `Condition.read`."""
NOTHING: Requested = MappingProxyType({})


@dataclass(frozen=True, kw_only=True)
class Sampler:
    """The options for generating a clip. None stands for the model's default, which `resolve` fills in."""

    method: str | None = None
    """The solver: `ddim` (deterministic), `dpm` (stochastic SDE-DPM-Solver++) or `scheduler` (the base model's own).

    When a clip continues from fixed latent frames, `ddim` replaces `scheduler`.
    """
    steps: int | None = None
    """The number of denoising steps."""
    guidance: float | None = None
    """The scale of classifier-free guidance for both latents. 1 is off, and takes half the time."""
    negative_prompt: str | None = None
    """The prompt that guidance leads away from."""
    seed: int = 0
    gate_scene_flow: bool | None = None
    """Set scene flow to 0 where the motion mask is static."""
    match_objects: bool = False
    """Move dynamic objects without predicted motion to the nearest object of the next latent frame."""
    render: bool = True
    """Sharpen the video, if the model has `warp` or a renderer. False: the VAE's video, with the same labels."""
    fps: float | None = None
    """The frame rate that the prompt asks for and the clip is written at."""

    def resolve(self, models: Models) -> "Sampler":
        """Fills the unset sampling options with the model's defaults. Raises InputError for values out of range."""
        config = models.config
        base = models.base
        defaults = {
            "method": base.sampling_method(models.dit),
            "steps": config.sampling_steps,
            "guidance": config.guidance or base.guidance,
            "negative_prompt": "" if config.text.kind == "cached" else base.negative_prompt(),
            "gate_scene_flow": config.gate_scene_flow,
            "fps": models.fps,
        }

        if self.method not in (None, "ddim", "dpm", defaults["method"]):
            raise InputError(f"the sampler is {self.method!r}, expected ddim or dpm")
        for name in ("steps", "guidance", "fps"):
            value = getattr(self, name)
            if value is not None and value < 1:
                raise InputError(f"{name} is {value}, expected 1 or more")
        for name in ("steps", "guidance", "fps", "seed"):
            limits.check_number(name, name, getattr(self, name) or 0)
        return replace(self, **{name: value for name, value in defaults.items() if getattr(self, name) is None})


PendingClip = Callable[[], AnnotatedClip]
"""A clip whose networks have run. Calling it derives the labels of all frames, on the CPU and in any thread."""
POSTPROCESSING = Slot[Callable[[Models, Tensor, Tensor, str, Sampler], PendingClip]]("the post-processing of clips")
"""The extension that decodes and post-processes a clip, given the models, latents, first frame, prompt and sampler."""


@torch.no_grad()
def generate(
    models: Models,
    image: UInt8[np.ndarray, "H W 3"],
    prompt: str,
    *,
    frames: int,
    height: int,
    width: int,
    conditions: Requested = NOTHING,
    **options: Any,
) -> AnnotatedClip:
    """Generates a video with depth, cameras and motion from an image and a prompt.

    The same arguments give the same clip. Lengths are relative to the scene's scale, and not metric.

    Args:
        image: The first frame. It is resized and center-cropped.
        conditions: Further inputs by name, such as a camera path, with one value for each frame.
        options: The fields of `Sampler`, such as `steps`, `guidance` and `seed`.

    Raises:
        InputError: If the model cannot generate this size, or if a sampling option is invalid.
    """
    models.check_size(frames, height, width)
    sampler = Sampler(**options)
    clip = start(models, image, prompt, Size(frames=frames, height=height, width=width), sampler, conditions)()
    return replace(clip, id=clip_id_of(image, prompt, (frames, height, width), vars(sampler), conditions=conditions))


@torch.no_grad()
def start(
    models: Models, image: UInt8[np.ndarray, "H W 3"], prompt: str, size: Size, sampler: Sampler, conditions: Requested
) -> PendingClip:
    """Runs the networks for one clip: the transformer denoises its latents, and the VAE and the DPT decode them."""
    first = sample.image(image, size.height, size.width).to(models.device)
    z0 = denoise(models, first, prompt, size.frames, sampler, conditions=conditions)
    return start_decoding(models, z0, first, prompt, sampler)


def denoise(
    models: Models,
    first: Float[Tensor, "H W 3"],
    prompt: str,
    frames: int,
    sampler: Sampler,
    fixed: Float[Tensor, "1 M Z h w"] | None = None,
    conditions: Requested = NOTHING,
) -> Float[Tensor, "1 F Z h w"]:
    """Runs the diffusion sampling loop for an image and a prompt, and returns the denoised latents.

    Args:
        first: The first frame, in -1..1 and at the size of the finished clip.
        frames: The number of frames of the finished clip.
        fixed: Clean latents that the first latent frames must keep, for example to continue an earlier clip.
        conditions: Further inputs by name, such as a camera path, with one value for each frame.
    """
    sampler = sampler.resolve(models)
    assert sampler.steps is not None and sampler.guidance is not None  # noqa: PT018

    # Draw the initial noise at the transformer's resolution, which may be below that of the finished clip.
    noise = Noise(seed=sampler.seed, positions=(0,))
    first = F.avg_pool2d(first.movedim(-1, 0), models.config.output_factor).movedim(0, -1)
    num_latent = num_keys(1 + (frames - 1) // models.config.output_factor)
    latent_size = (side // models.base.cell for side in first.shape[:2])
    xt = pure_noise = noise.normal("start", (num_latent, models.dit.config.out_channels, *latent_size), first)

    prompts = texts(models, prompt, sampler)
    guidance = sampler.guidance
    stride = KEY_STRIDE * models.config.output_factor
    values = {name: torch.tensor(value[None, ::stride]).to(first) for name, value in conditions.items()}
    inputs = conditioning.Inputs(first=first[None], prompts=prompts, values=values)
    condition, text = conditioning.assemble(models, inputs, num_latent, noise, blur=False)
    models.activate(models.dit)

    def guide(predictions: Tensor) -> Tensor:
        return diffusion.apply_guidance(predictions[:1], predictions[-1:], guidance)

    if sampler.method == "scheduler" and fixed is None:  # with fixed frames, ddim takes its place
        return models.base.sample(models.dit, pure_noise, condition, text, sampler.steps, guide)

    times = diffusion.trailing(sampler.steps, len(models.alpha_bar)).tolist()
    previous_step = None
    for t, t_next in zip(times, [*times[1:], None]):
        a = models.alpha_bar[t : t + 1].to(first.device)
        a_next = torch.ones_like(a) if t_next is None else models.alpha_bar[t_next : t_next + 1].to(first.device)
        xt = _keep_fixed(xt, fixed, pure_noise, a)
        xt_per_prompt = xt.expand(len(prompts), -1, -1, -1, -1)
        v = dit.predict(models.dit, xt_per_prompt, condition, text, torch.full((len(prompts),), t, device=first.device))
        v = guide(v)
        if sampler.method != "dpm":
            xt = diffusion.ddim(xt, v, a, a_next)
        else:
            x0 = diffusion.x0_of(xt, v, a)
            step_noise = noise.normal(f"step {t}", tuple(xt.shape[1:]), xt)
            xt = diffusion.dpm(xt, x0, a, a_next, step_noise, previous_step)
            previous_step = (x0, a)
    return _keep_fixed(xt, fixed, pure_noise, torch.ones_like(models.alpha_bar[:1]).to(first.device))


def start_decoding(
    models: Models, z0: Float[Tensor, "1 F Z h w"], first: Float[Tensor, "H W 3"], prompt: str, sampler: Sampler
) -> PendingClip:
    """Decodes denoised latents on the model's device. The returned function labels the clip, and holds no GPU memory.

    The VAE gives the frames and the flow, and the DPT the other labels. If the model has a renderer, that makes the
    labels instead. The clip also stores the input image `first`, the sampling options, and any post-processing.
    """
    sampler = sampler.resolve(models)
    config = models.config
    if config.postprocessing or sampler.match_objects:
        derive_labels = POSTPROCESSING.get()(models, z0, first, prompt, sampler)
    else:
        derive_labels = _run_decoders(models, z0, prompt, sampler)

    postprocessing = [option for option in config.postprocessing if sampler.render or option != "warp=true"]
    if models.renderer is None:  # a renderer makes the labels itself
        postprocessing += [f"{name}=true" for name in ("gate_scene_flow", "match_objects") if getattr(sampler, name)]
    settings = {"prompt": prompt, **vars(sampler), "postprocessing": postprocessing}
    input_image = pixels(first)
    return lambda: derive_labels().with_(input_image=input_image, provenance={"generate": settings})


def _run_decoders(models: Models, z0: Float[Tensor, "1 F Z h w"], prompt: str, sampler: Sampler) -> PendingClip:
    """Runs the VAE and the DPT of a model without post-processing, and copies their results to the CPU."""
    video, predicted = models.decode(z0)
    clip = unlabeled(models, video[0], prompt, sampler)
    predicted = predicted.cpu()
    geometry = models.geometry_video(z0)
    geometry = None if geometry is None else geometry.cpu()

    def derive_labels() -> AnnotatedClip:
        latent_frame_labels = outputs.at_latent_frames(predicted, gate=bool(sampler.gate_scene_flow))
        labeled = outputs.annotate(clip, latent_frame_labels, geometry, models.config.latent.min_flow_diagonals)
        return outputs.with_sky(labeled, predicted.sky_logit[0])

    return derive_labels


def unlabeled(models: Models, rgb: Float[Tensor, "T H W 3"], prompt: str, sampler: Sampler) -> Clip:
    """Wraps a generated video in -1..1 in a clip without labels."""
    fps = sampler.fps or models.fps
    frames = np.arange(len(rgb))
    return Clip(id="generated", rgb=pixels(rgb), fps=fps, source="generated", frames=frames, caption=prompt)


def pixels(rgb: Float[Tensor, "*shape"]) -> UInt8[np.ndarray, "*shape"]:
    """Converts colors in -1..1 to 8 bits."""
    return ((rgb.clamp(-1, 1) + 1) * 127.5).round().byte().cpu().numpy()


def texts(models: Models, prompt: str, sampler: Sampler) -> list[str]:
    """Returns the texts to encode: the prompt, with any unusual frame rate, and with guidance the negative prompt."""
    prompt = with_frame_rate(prompt, sampler.fps or models.fps, models.config)
    return [prompt] if sampler.guidance == 1 else [prompt, sampler.negative_prompt or ""]


def with_frame_rate(prompt: str, fps: float, config: ModelConfig) -> str:
    """Returns the text that asks for a finished clip of `fps`. The transformer's video may have fewer frames."""
    return sample.prompt(prompt, fps / config.upscale)


def _keep_fixed(
    xt: Float[Tensor, "1 F Z h w"],
    fixed: Float[Tensor, "1 M Z h w"] | None,
    pure_noise: Float[Tensor, "1 F Z h w"],
    a: Float[Tensor, " 1"],
) -> Float[Tensor, "1 F Z h w"]:
    """Overwrites the first frames of the noisy latent `xt` with the known latents `fixed`, as in inpainting.

    They are first mixed with `pure_noise`, to the noise level whose alpha_bar is `a`.
    """
    if fixed is None:
        return xt
    num = fixed.shape[1]
    return torch.cat((diffusion.add_noise(fixed, pure_noise[:, :num], a), xt[:, num:]), dim=1)


def clip_id_of(image: np.ndarray, *others: Any, conditions: Requested = NOTHING) -> str:
    """Hashes the input image and the other inputs of generation into an ID for the clip."""
    requested = [(name, _hash(values)) for name, values in sorted(conditions.items())]
    return digest([_hash(image), image.shape, others, *requested], 12)


def _hash(array: np.ndarray) -> str:
    return hashlib.sha256(array.tobytes()).hexdigest()

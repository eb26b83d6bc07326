"""From an image and a prompt to a clip with all labels of the paper: depth, points, cameras, flow, scene flow and a motion mask."""

import hashlib
from dataclasses import dataclass, field, replace
from typing import Literal

import numpy as np
import torch
from jaxtyping import Float, UInt8
from torch import Tensor
from torch.nn import functional as F

from shared.clip import AnnotatedClip, Clip, num_keys
from train import extensions
from train.config import ModelConfig
from train.data import sample
from train.data.noise import Noise
from train.models import diffusion, dit, outputs
from train.models.parts import Models


@dataclass(frozen=True, kw_only=True)
class Sampler:
    """How latents are denoised, from pure noise over `steps` trailing times."""

    method: Literal["ddim", "dpm"] = "ddim"
    """ddim is deterministic. dpm is SDE-DPM-Solver++ (2M), as the base was published with; it draws noise at every step."""
    steps: int | None = None
    """The number of denoising steps; None: the model's own."""
    guidance: float | None = None
    """The scale of classifier-free guidance for both latents. 1 is off, and takes half the time; None: the model's own."""
    seed: int = 0
    gate_scene_flow: bool = True
    """Set scene flow to 0 where the motion mask is static (equation 5)."""
    match_objects: bool = False
    """Move dynamic objects without predicted motion to the nearest object of the next latent frame."""
    render: bool = True
    """Sharpen the video, if the model has `warp` or a renderer. False: the VAE's video, with the same labels."""
    fps: float | None = field(default=None, repr=False)
    """The frame rate that the prompt asks for and the clip is written at; None: the model's own."""

    def steps_of(self, model: ModelConfig) -> int:
        return model.sampling_steps if self.steps is None else self.steps

    def guidance_of(self, model: ModelConfig) -> float:
        return model.guidance if self.guidance is None else self.guidance


@torch.no_grad()
def generate(
    models: Models,
    image: UInt8[np.ndarray, "H W 3"],
    prompt: str,
    *,
    frames: int,
    height: int,
    width: int,
    steps: int = 50,
    guidance: float = 6.0,
    seed: int = 0,
    render: bool = True,
    match_objects: bool = False,
    fps: float | None = None,
) -> AnnotatedClip:
    """A clip that begins with `image` (resized and center-cropped). The same arguments give the same clip.

    Lengths are in units of the scene, not metric. `Sampler` explains the options from `steps` on.

    Raises InputError if the size is not one of the model's.
    """
    models.check_size(frames, height, width)
    sampler = Sampler(steps=steps, guidance=guidance, seed=seed, render=render, match_objects=match_objects, fps=fps)
    first = sample.image(image, height, width).to(models.device)
    z0 = denoise(models, first, prompt, frames, sampler)
    clip_id = clip_id_of(image, prompt, (frames, height, width), sampler)
    return replace(decode(models, z0, first, prompt, sampler), id=clip_id)


def decode(
    models: Models, z0: Float[Tensor, "1 F Z h w"], first: Float[Tensor, "H W 3"], prompt: str, sampler: Sampler
) -> AnnotatedClip:
    """The clip of clean latents: pixels and flow from the VAE, the other labels from the temporal DPT."""
    if models.config.postprocessing or sampler.match_objects:
        return extensions.load().decode(models, z0, first, prompt, sampler)
    video, predicted = models.decode(z0)
    keys = outputs.at_latent_frames(predicted, gate=sampler.gate_scene_flow)
    clip = unlabeled(models, video[0], prompt, sampler)
    return outputs.annotate(clip, keys, models.geometry_video(z0), models.config.latent.min_flow_diagonals)


def unlabeled(models: Models, rgb: Float[Tensor, "T H W 3"], prompt: str, sampler: Sampler) -> Clip:
    """A generated video in -1..1 as a clip."""
    fps, frames = sampler.fps or models.fps, np.arange(len(rgb))
    return Clip(id="generated", rgb=pixels(rgb), fps=fps, source="generated", frames=frames, caption=prompt)


def pixels(rgb: Float[Tensor, "*shape"]) -> UInt8[np.ndarray, "*shape"]:
    """Colors in -1..1 as bytes."""
    return ((rgb.clamp(-1, 1) + 1) * 127.5).round().byte().cpu().numpy()


def denoise(
    models: Models,
    first: Float[Tensor, "H W 3"],
    prompt: str,
    frames: int,
    sampler: Sampler,
    fixed: Float[Tensor, "1 M Z h w"] | None = None,
) -> Float[Tensor, "1 F Z h w"]:
    """Clean latents of a clip that begins with the image `first`. `fixed` are clean latents that its first frames must keep."""
    noise = Noise(seed=sampler.seed, positions=(0,))
    first = F.avg_pool2d(first.movedim(-1, 0), models.config.output_factor).movedim(0, -1)
    num_latent = num_keys(1 + (frames - 1) // models.config.output_factor)
    cells = (side // models.base.cell for side in first.shape[:2])
    xt = start = noise.normal("start", (num_latent, models.dit.config.out_channels, *cells), first)
    condition = models.base.image_condition(models.vae, first[None], num_latent, noise, blur=False)
    prompt = sample.prompt(prompt, (sampler.fps or models.fps) / models.config.upscale)
    guidance = sampler.guidance_of(models.config)
    prompts = [prompt] if guidance == 1 else [prompt, ""]
    text = models.context(prompts, first.expand(len(prompts), -1, -1, -1))
    condition = condition.expand(len(prompts), -1, -1, -1, -1)
    times = diffusion.trailing(sampler.steps_of(models.config), len(models.alpha_bar)).tolist()
    before = None
    for t, t_next in zip(times, [*times[1:], None]):
        a = models.alpha_bar[t : t + 1].to(first.device)
        a_next = torch.ones_like(a) if t_next is None else models.alpha_bar[t_next : t_next + 1].to(first.device)
        xt = _keep_fixed(xt, fixed, start, a)
        both = xt.expand(len(prompts), -1, -1, -1, -1)
        v = dit.predict(models.dit, both, condition, text, torch.full((len(prompts),), t, device=first.device))
        v = diffusion.apply_guidance(v[:1], v[-1:], guidance)
        if sampler.method == "ddim":
            xt = diffusion.ddim(xt, v, a, a_next)
        else:
            x0, fresh = diffusion.x0_of(xt, v, a), noise.normal(f"step {t}", tuple(xt.shape[1:]), xt)
            xt, before = diffusion.dpm(xt, x0, a, a_next, fresh, before), (x0, a)
    return _keep_fixed(xt, fixed, start, torch.ones_like(models.alpha_bar[:1]).to(first.device))


def _keep_fixed(
    xt: Float[Tensor, "1 F Z h w"],
    fixed: Float[Tensor, "1 M Z h w"] | None,
    start: Float[Tensor, "1 F Z h w"],
    a: Float[Tensor, " 1"],
) -> Float[Tensor, "1 F Z h w"]:
    """Replaces the first latent frames by the fixed ones, noised like the others."""
    if fixed is None:
        return xt
    num = fixed.shape[1]
    return torch.cat((diffusion.add_noise(fixed, start[:, :num], a), xt[:, num:]), dim=1)


def clip_id_of(image: np.ndarray, prompt: str, size: tuple[int, ...], sampler: Sampler) -> str:
    """A hash of all that decides the clip."""
    digest = hashlib.blake2b(np.ascontiguousarray(image).data, digest_size=12)
    digest.update(f"{image.shape}/{prompt}/{size}/{sampler}{sampler.fps or ''}".encode())
    return digest.hexdigest()

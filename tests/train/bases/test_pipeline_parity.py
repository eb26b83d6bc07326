"""Compares our sampler with diffusers' image-to-video pipeline, on an RGB-only model with the same noise."""

import numpy as np
import torch
from diffusers.pipelines.cogvideo.pipeline_cogvideox_image2video import CogVideoXImageToVideoPipeline
from diffusers.schedulers.scheduling_ddim_cogvideox import CogVideoXDDIMScheduler
from PIL import Image

from tests.support import scene
from worldreel.train.config import ModelConfig
from worldreel.train.data import sample
from worldreel.train.data.noise import Noise
from worldreel.train.encoding import text_encoders
from worldreel.train.generate.sampling import Sampler, denoise
from worldreel.train.saved import loading, saving


def test_sampler_gives_the_same_latents_as_the_cogvideox_pipeline_of_diffusers(tmp_path):
    built = loading.build(ModelConfig(geometry_latent=False, seed=7))
    built.vae.encoder.conv_out.conv.bias.data[16:] = -60.0  # a posterior without spread: both draw the mean
    saving.save(built, tmp_path)
    assert isinstance(built.text, text_encoders.T5)
    pipeline = CogVideoXImageToVideoPipeline(
        tokenizer=built.text.tokenizer,
        text_encoder=built.text.encoder,
        vae=built.vae,
        transformer=built.dit,
        scheduler=CogVideoXDDIMScheduler.from_pretrained(tmp_path, subfolder="scheduler"),
    )
    pipeline.set_progress_bar_config(disable=True)
    rgb = scene.tiny("orbit").rgb[0]
    start = Noise(seed=5, positions=(0,)).normal("start", (3, 16, 6, 8), torch.zeros(()))

    theirs = pipeline(
        image=Image.fromarray(rgb),
        prompt="a room",
        height=48,
        width=64,
        num_frames=9,
        num_inference_steps=5,
        guidance_scale=3.0,
        latents=start,
        max_sequence_length=16,
        output_type="latent",
    ).frames
    first = sample.image(rgb, 48, 64)
    ours = denoise(built, first, "a room", 9, Sampler(steps=5, guidance=3.0, seed=5))

    assert np.abs((ours - theirs).detach().numpy()).max() < 1e-3

    # The comparison is sensitive enough to notice another prompt.
    other = denoise(built, first, "a house", 9, Sampler(steps=5, guidance=3.0, seed=5))
    assert (other - ours).abs().max() > 1e-2

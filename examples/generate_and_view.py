"""Generates a clip for each prompt, with its page in 3-D: python examples/generate_and_view.py IMAGE OUT PROMPT..."""

import sys

import numpy as np
from PIL import Image

import worldreel  # noqa: F401 (it makes the packages below importable)
from pipelines.export.viewer import show
from pipelines.train.generate import generator, save_clip

image, out, *prompts = sys.argv[1:]
first_frame = np.array(Image.open(image).convert("RGB"))
generate = generator(None)  # None is the small model that ships; pass the folder of a training run for your own

for number, prompt in enumerate(prompts):
    clip = generate(first_frame, prompt)
    save_clip(clip, out)  # as a shard, for `worldreel export` and `worldreel.read_clips`
    page = show(clip, f"{out}/{number}")
    print(f"{prompt}: {clip.motion.dynamic.mean():.0%} of the pixels move; open {page}")

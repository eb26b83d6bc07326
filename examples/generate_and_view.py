"""Generates a clip for each prompt, with its page in 3-D: python examples/generate_and_view.py IMAGE OUT PROMPT..."""

import sys

import worldreel

image, out, *prompts = sys.argv[1:]
# this uses the small model that ships; pass run="FOLDER" for your own
clips = worldreel.generate([(image, prompt) for prompt in prompts], out, pages=True)

for number, clip in enumerate(clips):
    print(f"{clip.caption}: {clip.motion.dynamic.mean():.0%} of the pixels move; open {out}/{number}/index.html")

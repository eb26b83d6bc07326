"""Generates a clip for each prompt, with a 3-D view: python examples/generate_and_view.py IMAGE OUT PROMPT..."""

import sys

import worldreel

image, out, *prompts = sys.argv[1:]
# This uses the small included model. Pass run="FOLDER" to use your own.
clips = worldreel.generate([(image, prompt) for prompt in prompts], out, pages=True)

for number, clip in enumerate(clips):
    print(f"{clip.caption}: {clip.motion.dynamic.mean():.0%} of the pixels move; open {out}/{number}/index.html")

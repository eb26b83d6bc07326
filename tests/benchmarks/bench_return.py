"""A camera that turns away and comes back: how much does the last frame of a generated clip look like the first?

    python tests/benchmarks/bench_return.py [--count 24]

The model that ships generates rooms that it never saw, in two windows. Pixels on dynamic objects are left out.
"""

# pyright: reportOptionalMemberAccess=false
# generated clips have all labels

import argparse
import re
from itertools import islice

import numpy as np

from worldreel.annotate.datasets.synthetic import rooms
from worldreel.pipelines.train import generate
from worldreel.pipelines.train.rooms import HELD_OUT
from worldreel.train.experiments import windows
from worldreel.train.generate.sampling import Sampler
from worldreel.train.models import parts

FRAMES, HEIGHT, WIDTH = 17, 128, 192


def _caption(number: int) -> str:
    return rooms.build(number, frames=FRAMES, height=HEIGHT, width=WIDTH)[2]


def main(count: int) -> None:
    models = parts.load(generate.SHIPPED / "model")
    found: dict[bool, list[float]] = {True: [], False: []}
    turning = (number for number in HELD_OUT if {"pans", "orbits"} & set(_caption(number).split()))
    for number in islice(turning, count):
        clip = rooms.clip(number, frames=FRAMES, height=HEIGHT, width=WIDTH)
        back = re.sub("left|right|closer|away", lambda word: rooms.OPPOSITE[word[0]], clip.caption)
        prompts = [clip.caption, back]
        for render, values in found.items():
            sampler = Sampler(steps=1, guidance=1.0, render=render)
            made, _ = windows.generate_long(
                models,
                clip.rgb[0],
                prompts,
                num_windows=2,
                overlap=1,
                frames=FRAMES,
                height=HEIGHT,
                width=WIDTH,
                sampler=sampler,
            )
            still = ~(made.motion.dynamic[0] | made.motion.dynamic[-1])
            error = (made.rgb[-1].astype(float) - made.rgb[0])[still] / 255
            values.append(-10 * np.log10(np.mean(error**2)))
    for render, values in found.items():
        spread = np.std(values) / len(values) ** 0.5
        print(
            f"{'rendered' if render else 'not rendered'}: {np.mean(values):.1f} dB ± {spread:.1f}, {len(values)} rooms"
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=24)
    main(**vars(parser.parse_args()))

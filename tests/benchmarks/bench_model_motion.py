"""Measures how much of a 4-D model's motion reaches the loss, for stand-ins with known errors on synthetic clips."""

import argparse
import tempfile
from pathlib import Path

import numpy as np

from tests.support import jointed, model_vectors
from tests.support.model_vectors import Errors

STAND_INS = {
    "exact": Errors(),
    "exact, only over four frames": Errors(arrays=("key_scene_flow",)),
    "noise of 20 %": Errors(noise=0.2),
    "noise of 20 %, with outliers": Errors(noise=0.2, has_outliers=True),
    "noise of 20 %, mostly in depth": Errors(noise=0.2, is_along_ray=True),
    "noise of 40 %": Errors(noise=0.4),
    "halved": Errors(factor=0.5),
    "reversed": Errors(factor=-1),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=100, help="of the first of the five clips of each row")
    parser.add_argument("--frames", type=int, default=17)
    options = parser.parse_args()

    def render(**choices: str) -> list:
        size = {"frames": options.frames, "height": 160, "width": 240}
        return [jointed.scene(options.seed + n, **size, **choices).clip for n in range(5)]

    people = render()
    followed = render(action="passes_post", camera="following")
    rows = [(name, people, errors) for name, errors in STAND_INS.items()]
    rows += [
        ("with the camera's motion", render(camera="traveling"), Errors(includes_camera=True)),
        ("exact, followed by the camera", followed, Errors()),
        ("exact, followed and plain", [model_vectors.paint_plain(clip) for clip in followed], Errors()),
    ]

    print(f"{'vectors':32} trained  mean weight  room: dynamic, unknown")
    for name, clips, errors in rows:
        figures = []
        for seed, truth in enumerate(clips, options.seed):
            with tempfile.TemporaryDirectory() as folder:
                outcome = model_vectors.run(Path(folder), truth, model_vectors.predict(truth, errors, seed))
            room_shares = outcome.dynamic_room_share, outcome.unknown_room_share
            figures.append((outcome.trained_share, outcome.weights.mean(), *room_shares))
        trained, weight, dynamic, unknown = np.mean(figures, axis=0)
        print(f"{name:32} {trained:7.1%} {weight:12.2f} {dynamic:14.2%} {unknown:8.2%}", flush=True)


if __name__ == "__main__":
    main()

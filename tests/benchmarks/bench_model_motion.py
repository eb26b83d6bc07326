"""Measures how much of a 4-D model's motion reaches the loss, for stand-ins with known errors on synthetic clips."""

import argparse
import re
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
    "steady noise of 20 %": Errors(noise=0.2, is_steady=True),
    "2 cm on each object, steady": Errors(noise=0.01, object_offset_m=0.02, is_steady=True),
    "10 cm on each object, steady": Errors(noise=0.01, object_offset_m=0.1, is_steady=True),
    "10 cm on each object, changing": Errors(noise=0.01, object_offset_m=0.1),
    "2 cm on all pixels, steady": Errors(offset_m=0.02, is_steady=True),
    "10 cm on all pixels, steady": Errors(offset_m=0.1, is_steady=True),
    "blurred by 2.5 pixels": Errors(blur_px=2.5),
    "missed objects": Errors(factor=0, offset_m=0.01),
    "halved": Errors(factor=0.5),
    "reversed": Errors(factor=-1),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=100, help="of the first of the five clips of each row")
    parser.add_argument("--frames", type=int, default=17)
    parser.add_argument("--only", default="", help="a regular expression for the names of the rows to measure")
    options = parser.parse_args()

    rows = [(name, {}, False, errors) for name, errors in STAND_INS.items()]
    followed = {"action": "passes_post", "camera": "following"}
    rows += [
        ("with the camera's motion", {"camera": "traveling"}, False, Errors(includes_camera=True)),
        ("exact, followed by the camera", followed, False, Errors()),
        ("exact, followed and plain", followed, True, Errors()),
        ("missed objects, plain", {}, True, Errors(factor=0, offset_m=0.01)),
    ]

    print(f"{'vectors':32} trained  mean weight  room: dynamic, unknown  clips kept whole")
    for name, choices, is_plain, errors in rows:
        if not re.search(options.only, name):
            continue
        cases = []
        for seed in range(options.seed, options.seed + 5):
            scene = jointed.scene(seed, frames=options.frames, height=160, width=240, **choices)
            truth = model_vectors.paint_plain(scene.clip) if is_plain else scene.clip
            cases.append((truth, model_vectors.predict(truth, errors, seed, model_vectors.number_objects(scene))))
        with tempfile.TemporaryDirectory() as folder:
            outcomes = model_vectors.run_all(Path(folder), cases)

        figures = [
            (one.trained_share, one.weights.mean(), one.dynamic_room_share, one.unknown_room_share, one.is_whole)
            for one in outcomes
        ]
        trained, weight, dynamic, unknown, whole = np.mean(figures, axis=0)
        print(f"{name:32} {trained:7.1%} {weight:12.2f} {dynamic:14.2%} {unknown:8.2%} {whole:17.0%}", flush=True)


if __name__ == "__main__":
    main()

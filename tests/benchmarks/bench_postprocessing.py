"""What each step of post-processing adds to the shipped model's figures: python -m tests.benchmarks.bench_postprocessing [ROOMS]"""

import sys
from dataclasses import replace

import numpy as np

from worldreel.annotate.datasets.synthetic import rooms
from worldreel.pipelines.evaluate.model.rooms import score
from worldreel.pipelines.train.generate import SHIPPED
from worldreel.pipelines.train.rooms import HELD_OUT
from worldreel.train.generate.sampling import generate
from worldreel.train.models import parts

SMALL = {"frames": 9, "height": 64, "width": 96}
LARGE = {"frames": 17, "height": 128, "width": 192}
FIGURES = ("first_half", "second_half", "scene_flow_of_all", "mask_iou", "depth_log_rmse", "camera_deg")


def main(count: int = 50) -> None:
    shipped = parts.load(SHIPPED / "model")
    plain = replace(shipped, config=shipped.config.changed(warp=False, upscale=1, object_paths="straight"))
    variants = {
        "none: the VAE and the DPT": (plain, SMALL, {"gate_scene_flow": False}),
        "upscale and gate (--no-render)": (shipped, LARGE, {"render": False}),
        "upscale, gate and warp (the default)": (shipped, LARGE, {}),
        "all, and --match-objects": (shipped, LARGE, {"match_objects": True}),
    }
    print("| post-processing |", " | ".join(FIGURES), "|")
    for name, (models, size, options) in variants.items():
        true = (rooms.clip(number, **size) for number in HELD_OUT[:count])
        scores = [score(generate(models, room.rgb[0], room.caption, **size, **options), room, None) for room in true]
        means = (np.nanmean([getattr(one, figure) for one in scores]) for figure in FIGURES)
        print(f"| {name} |", " | ".join(f"{mean:.3g}" for mean in means), "|", flush=True)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

"""How well a decoder reads the motion of annotated clips from the latent of their labels.

    python -m tests.benchmarks.bench_decoder OUT [--run RUN] [--filmed FOLDER --sequences PATTERN ...]

It prints each clip's errors against its labels, where 1 is a fixed camera or no motion, and their medians. With
`--filmed`, it also prints the errors of `evaluate sweep` against the ground truth of those sequences. Without `--run`,
it measures the shipped model.
"""

import argparse
from pathlib import Path

from worldreel.pipelines.evaluate.experiments.filmed import RealWindows
from worldreel.pipelines.evaluate.model import decoder
from worldreel.pipelines.generate.generator import locate
from worldreel.shared import shards
from worldreel.shared.config import load
from worldreel.shared.geometry import metrics
from worldreel.train.config import TrainRecipe
from worldreel.train.run.monitoring import motion

SCENE_MEASURES = ("depth log-RMSE scaled", "mask IoU")


def show(title: str, errors: dict[str, float]) -> None:
    print(f"{title}:", ", ".join(f"{name} {error:.3f}" for name, error in errors.items()), flush=True)


def main() -> None:
    """Prints the errors of the geometry and motion that a model decodes from the latents of each clip's labels."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("out")
    parser.add_argument("--run")
    parser.add_argument("--filmed")
    parser.add_argument("--sequences", nargs="*", default=[])
    args = parser.parse_args()

    root, model = locate(args.run)
    recipe = load(TrainRecipe, root / "recipe.yaml")
    size = recipe.sizes[0]

    motion_errors = []
    scene_errors = []
    with decoder.load_decoder(model, recipe) as predict:
        for clip in shards.read_clips(shards.folder_of(args.out)):
            windows = motion.cut_windows(clip, size)
            predicted = [predict(window) for window in windows]
            motion_errors.append(motion.measure_motion(predicted, windows))
            means = metrics.average(list(map(decoder.measure_prediction, predicted, windows)))
            scene_errors.append({name: means[name] for name in SCENE_MEASURES if name in means})
            show(Path(clip.source).stem, motion_errors[-1].relative() | scene_errors[-1])
        show(f"medians of {len(motion_errors)} clips", motion.median_errors(motion_errors))
        show("means", metrics.average(scene_errors))

        if args.filmed:
            filmed = RealWindows(args.out, args.filmed, args.sequences, size)
            show(f"ground truth of {len(filmed.by_clip)} clips", filmed.measure(predict))
            show("a trivial prediction", filmed.measure(decoder.predict_constant))


if __name__ == "__main__":
    main()

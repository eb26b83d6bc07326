"""How much memory `worldreel evaluate model` takes for many large clips.

    python tests/benchmarks/bench_evaluate.py [--clips 3] [--more 500]

First clips of 49 frames of 480x720, whose peak is what one such clip takes; then many small ones, which show what a clip leaves
behind when it is done: its numbers and its part of two covariances, whatever its size. Networks have random weights.
"""

import argparse
import itertools
import resource
import tempfile
from pathlib import Path

import cv2
import numpy as np
import torch

from tests.support import scene
from tests.support.networks import scripted
from worldreel.pipelines import recipes
from worldreel.pipelines.evaluate.model import amt, run
from worldreel.pipelines.evaluate.model.judge import Judge, Networks
from worldreel.shared.shards import codecs


class Colors(torch.nn.Module):
    """A network that gives as many features of a frame, or of a video, as Inception does."""

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.adaptive_avg_pool1d(pixels.flatten(1).float(), 2048)


def movie(folder: Path, count: int, frames: int, height: int, width: int) -> None:
    """Writes `count` copies of one video."""
    folder.mkdir()
    small = scene.clip("lateral", frames=frames, height=64, width=96, focal=93.0).rgb  # drawing a large one takes more
    data = codecs.encode_rgb(np.stack([cv2.resize(frame, (width, height)) for frame in small]), 8.0, crf=20)
    for number in range(count):
        (folder / f"{folder.name}-{number}.mp4").write_bytes(data)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--clips", type=int, default=3, help="the number of large clips, at least 2")
    parser.add_argument("--more", type=int, default=500, help="the number of small clips, at least 2")
    asked = parser.parse_args()
    torch.set_num_threads(1)
    cv2.setNumThreads(1)
    judge = Judge.measure
    counted = itertools.count(1)

    def judge_and_report(*clips, **seeing):
        found = judge(*clips, **seeing)
        number = next(counted)
        if number <= asked.clips or number % 50 == 0:
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20
            now = int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize() / 2**30
            print(f"{number} clips: peak {peak:.2f} GiB, now {now:.3f}", flush=True)
        return found

    Judge.measure = judge_and_report
    with tempfile.TemporaryDirectory() as place:
        here = Path(place)
        movie(here / "large", asked.clips, 49, 480, 720)
        movie(here / "small", asked.more, 9, 128, 192)
        torch.save(amt.AMT().state_dict(), here / "amt.pth")
        colors = scripted.save(Colors(), here / "colors.pt")
        options = Networks(interpolator=str(here / "amt.pth"), fid=colors, fvd=colors)
        folders = [str(here / "large"), str(here / "small")]
        run.evaluate_model(folders, recipes.annotate_recipe("embedded", []), options=options, real=str(here / "large"))


if __name__ == "__main__":
    main()

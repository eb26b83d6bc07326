"""CPU time of `curate` on many different clips, without the report, beside that of another commit.

    python -m tests.benchmarks.bench_curate_time --clips 10000 --commit main

The clips are synthetic pans below a bright sky. Only their sketches are stored, so the time of comparing frames is not
included. The number of clips whose frames `curate` wanted to read is printed instead.
"""

import argparse
import base64
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import cv2
import numpy as np

from tests.support import commits
from tests.support.curation import row
from worldreel.shared import shards
from worldreel.shared.shards.sketch import HEIGHT, WIDTH

FRAMES = 49
CLIPS_PER_VIDEO = 4
CLIPS_PER_SHARD = 200
_CELL_PX = 4
_MEASURE = """
import sys, time
import scipy.fft, scipy.sparse.csgraph, scipy.spatial
from worldreel.curate import select
from worldreel.curate.config import CurateRecipe

start = time.process_time()
summary = select.curate(sys.argv[1], CurateRecipe(), dry_run=True)
print(f"{time.process_time() - start:.2f} CPU seconds; kept clips: {dict(summary.split)}")
"""


def make_sketch(random: np.random.Generator) -> str:
    """Returns the sketch of a pan at a random speed over a random landscape."""
    size = (4 * WIDTH * _CELL_PX, HEIGHT * _CELL_PX)
    layers = (random.normal(0, 45 / rows**0.5, (rows, 5 * rows)).astype(np.float32) for rows in (2, 4, 8))
    landscape = sum(cv2.resize(layer, size, interpolation=cv2.INTER_CUBIC) for layer in layers)
    landscape += np.linspace(160, 90, size[1], dtype=np.float32)[:, None]

    offsets = np.linspace(0, random.uniform() ** 2 * 3 * WIDTH * _CELL_PX, FRAMES).astype(int)
    frames = np.stack([landscape[:, offset : offset + WIDTH * _CELL_PX] for offset in offsets])
    cells = frames.reshape(FRAMES, HEIGHT, _CELL_PX, WIDTH, _CELL_PX).mean(axis=(2, 4))
    return base64.b64encode(cells.clip(0, 255).astype(np.uint8).tobytes()).decode()


def write_dataset(folder: Path, num_clips: int) -> None:
    random = np.random.default_rng(0)
    for start in range(0, num_clips, CLIPS_PER_SHARD):
        items = []
        for number in range(start, min(start + CLIPS_PER_SHARD, num_clips)):
            video, position = divmod(number, CLIPS_PER_VIDEO)
            columns = row(
                f"clip{number}",
                source=f"/videos/{video}.mp4",
                source_sha256=str(video),
                first_frame=position * FRAMES,
                last_frame=(position + 1) * FRAMES - 1,
                phash=int(random.integers(2**63)),
                sketch=make_sketch(random),
            )
            items.append((columns["clip_id"], {"json": b"{}", "rgb.mp4": b"not stored"}, columns))
        shards.write_shard(str(folder / "shards"), f"shard-{start:08d}", items)


def main() -> None:
    """Curates one dataset with both versions in turn, and prints the time of each run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clips", type=int, default=10_000)
    parser.add_argument("--commit", default="HEAD")
    parser.add_argument("--repeats", type=int, default=2)
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        write_dataset(folder / "out", args.clips)
        commits.install(commits.read_source(None), folder / "checkout")
        versions = {args.commit: commits.extract(args.commit, folder / "commit"), "checkout": folder / "checkout"}
        for name, path in [*versions.items()] * args.repeats:
            print(f"{name}:", flush=True)
            command = [sys.executable, "-c", _MEASURE, str(folder / "out")]
            subprocess.run(command, env=os.environ | {"PYTHONPATH": str(path)}, cwd=folder, check=True)


if __name__ == "__main__":
    main()

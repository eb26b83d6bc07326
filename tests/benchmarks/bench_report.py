"""CPU time and size of the report of `curate`, without its 3-D views.

    python -m tests.benchmarks.bench_report

The strips are timed on a synthetic room of 49x480x720, whose frames and labels are as noisy as estimates. The large
datasets have tiny clips, so that the time of the strips does not hide what grows with the dataset.
"""

import argparse
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np

from tests.support import scene
from worldreel.curate import measure, select
from worldreel.curate.config import CurateRecipe, Report
from worldreel.pipelines.curate import run
from worldreel.shared import camera, output, shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.output import kinds
from worldreel.shared.process import limits
from worldreel.shared.shards import members

RECIPE = CurateRecipe(report=Report(previews=0), duplicates=None)
CLIPS_PER_SHARD = 100
HEIGHT, WIDTH = 480, 720


def make_large_clip() -> AnnotatedClip:
    """Enlarges a small room, and adds noise. It has only the labels that a strip reads."""
    small = scene.clip("many_moving", height=HEIGHT // 6, width=WIDTH // 6, focal=110.0)
    random = np.random.default_rng(0)

    def enlarge(images: np.ndarray) -> np.ndarray:
        return images.repeat(6, axis=1).repeat(6, axis=2)

    def noise(images: np.ndarray, sigma: float) -> np.ndarray:
        coarse = random.normal(1, sigma, (len(images), HEIGHT // 3, WIDTH // 3)).astype(np.float32)
        return np.stack([cv2.resize(image, (WIDTH, HEIGHT)) for image in coarse])

    depth, motion = small.depth, small.motion
    z = enlarge(depth.z) * noise(depth.z, 0.02)
    confidence = np.round(16 * noise(z, 0.1).clip(0, 1)) / 16
    masks = {name: enlarge(getattr(motion, name)) for name in ("dynamic", "scene_flow_valid", "instances")}
    scene_flow = enlarge(motion.scene_flow) * noise(motion.scene_flow, 0.05)[..., None]
    return AnnotatedClip(
        id=small.id,
        source=small.source,
        fps=small.fps,
        frames=small.frames,
        rgb=(enlarge(small.rgb) * noise(small.rgb, 0.05)[..., None]).clip(0, 255).astype(np.uint8),
        depth=replace(depth, z=z, valid=z > 0, confidence=confidence),
        motion=type(motion)(**masks, scene_flow=scene_flow, sky=z == 0, source=motion.source),
        cameras=replace(
            small.cameras, intrinsics=camera.resized(small.cameras.intrinsics, small.shape[1:], (HEIGHT, WIDTH))
        ),
    )


def write_copies(folder: Path, clip: AnnotatedClip, number: int) -> str:
    """Writes a dataset of copies of a clip, which differ in their IDs and in their error of the rigid flow."""
    encoded, row = shards.encode(clip, shards.Store()), shards.index_row(clip)
    errors = np.random.default_rng(0).lognormal(-0.5, 1, number)
    for start in range(0, number, CLIPS_PER_SHARD):
        items = []
        for index in range(start, min(start + CLIPS_PER_SHARD, number)):
            clip_id = f"clip-{index:06d}"
            columns = {"clip_id": clip_id, "source": f"{index // 4}.mp4", "score.rigid_flow_px": errors[index]}
            items.append(
                (clip_id, encoded | {"json": members.update_metadata(encoded["json"], id=clip_id)}, row | columns)
            )
        with output.write(folder, kinds.ANNOTATION) as target:
            name = f"a-{start:06d}"
            target.commit({name: shards.add_shard(target, name, items, fingerprint=name)})
    return str(folder)


def time_reports(folder: str) -> tuple[float, float, float]:
    """Returns the CPU time of the first report and of the second one, and the cores that the first one kept busy."""
    summary = select.curate(folder, RECIPE)
    times = []
    for _ in range(2):
        cpu, wall = time.process_time(), time.monotonic()
        run.report(folder, summary, RECIPE)
        times.append((time.process_time() - cpu, time.monotonic() - wall))
    return times[0][0], times[1][0], times[0][0] / times[0][1]


def count_bytes(folder: str, pattern: str) -> int:
    return sum(path.stat().st_size for path in Path(folder, "report").glob(pattern))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--large-clips", type=int, default=12, help="The number of clips of 49x480x720.")
    parser.add_argument("--clips", type=int, nargs=2, default=(1_000, 10_000), help="The sizes of the two datasets.")
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary)
        tiny = scene.tiny(frames=5)
        tiny = tiny.with_(scores=measure.scores(tiny), flow=None, key_flow=None, tracks=None)
        time_reports(write_copies(root / "imports", tiny, 2))

        number = arguments.large_clips
        large = write_copies(root / "large", make_large_clip(), number)
        first, second, cores = time_reports(large)
        print(f"Strips of 49x{HEIGHT}x{WIDTH}: {first / number:.2f} CPU s a clip, {second / number:.3f} s if unchanged")
        print(f"Busy cores: {cores:.1f} of {limits.num_cores()}")

        folders = [write_copies(root / str(number), tiny, number) for number in arguments.clips]
        few, many = map(time_reports, folders)
        for name, index in (("First", 0), ("Repeated", 1)):
            print(
                f"{name} report: {few[index]:.2f} CPU s for {arguments.clips[0]:,} clips, "
                f"{many[index]:.2f} s for {arguments.clips[1]:,}, which is {many[index] / few[index]:.2f} times as much"
            )

        size = count_bytes(folders[1], "*.*") + RECIPE.report.clips * count_bytes(large, "clips/*") / number
        print(f"Size of the larger report with {RECIPE.report.clips} strips of the large clip: {size / 1e6:.1f} MB")


if __name__ == "__main__":
    main()

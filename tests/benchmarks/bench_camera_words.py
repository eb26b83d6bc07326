"""How often camera words from estimated poses agree with those from the ground truth.

    python tests/benchmarks/bench_camera_words.py OUT SETS    # an annotated folder of videos NAME.mp4, with SETS/NAME/truth.npz
    python tests/benchmarks/bench_camera_words.py             # renders the test scenes and labels them with `embedded`

`truth.npz` has `frames`, `world_from_cam`, `K` and perhaps `depth_frames` and `depth`. Without depth, the run's own is scaled to
the true trajectory. A clip agrees if the largest motion of each side is among the words of the other.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from worldreel.pipelines.evaluate.ground_truth import npz
from worldreel.pipelines.evaluate.ground_truth.truth import PerFrame, stack
from worldreel.shared import shards
from worldreel.shared.clip import Cameras
from worldreel.shared.labels.motion_words import camera_motion, camera_words

Words = list[str]


def nearest(label: PerFrame, frames: np.ndarray) -> list[int]:
    """For each frame, the nearest one that has the label."""
    return [min(label, key=lambda number: abs(number - frame)) for frame in frames.tolist()]


def filmed(out: str, sets: str) -> Iterator[tuple[str, Words, Words]]:
    for clip in shards.read_clips(out, ["cameras", "depth", "motion.dynamic"]):
        folder = Path(sets, Path(clip.source).stem)
        if not (folder / "truth.npz").exists() or not (truth := npz.read_plain(folder)).world_from_cam:
            continue
        poses = stack(truth.world_from_cam, nearest(truth.world_from_cam, clip.frames)).astype(np.float64)
        u, _, vt = np.linalg.svd(poses[:, :3, :3])
        poses[:, :3, :3] = u @ vt
        if truth.depth:
            z = stack(truth.depth, set(nearest(truth.depth, clip.frames)))
            depth = np.median(z[z > 0])
        else:
            true, own = (np.linalg.norm(p[:, :3, 3].std(0)) for p in (poses, clip.cameras.world_from_cam))
            depth = np.median(clip.depth.z[clip.depth.valid]) * true / max(own, 1e-9)
        intrinsics = stack(truth.intrinsics, clip.frames.tolist())
        cameras = Cameras(world_from_cam=poses, intrinsics=intrinsics, metric=True, source="truth")
        yield folder.name, camera_motion(clip) or [], camera_words(cameras, float(depth), clip.fps)


def rendered() -> Iterator[tuple[str, Words, Words]]:
    from tests.support import labeling, scene

    runner = labeling.runner(until="alignment")
    for kind in scene.KINDS:
        truth = scene.clip(kind, frames=25, height=120, width=160, focal=150.0)
        yield kind, camera_motion(runner(labeling.bare(truth))) or [], camera_motion(truth)


def motions(words: Words) -> Words:
    return words[:1] if words[:1] == ["static"] else words[:-2]


def main(arguments: list[str]) -> None:
    tests = []
    for name, found, true in filmed(*arguments) if arguments else rendered():
        agrees = bool(found) and found[0] in true and true[0] in found
        tests.append(
            (agrees, set(motions(found)) == set(motions(true)), found[-2:-1] == true[-2:-1], found[-1:] == true[-1:])
        )
        print(
            f"{'agrees' if agrees else 'DIFFERS':8}{name}\n    found {' '.join(found)}\n    true  {' '.join(true)}",
            flush=True,
        )
    for what, count in zip(
        ("agree", "have the same motions", "the same speed", "the same steadiness"), np.sum(tests, 0)
    ):
        print(f"{count} of {len(tests)} clips {what}")


if __name__ == "__main__":
    main(sys.argv[1:])

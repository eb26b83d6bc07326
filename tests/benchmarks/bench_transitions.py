"""Misses and false cuts of the detection of dissolves, fades and wipes.

DATA holds videos of one shot each, laid out as for `bench_filmed`. Each is searched as it is. Then random pairs are
joined by transitions of each kind and length, and compressed with H.264. A transition counts as left out if all its
frames are, except for its first and last tenth. The check of `curate` is tried on the same frames, at the rate of a
clip.
"""

import argparse
import itertools
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import cv2
import numpy as np

from tests.support import edits, videos
from worldreel.annotate.ingest.options import Cut
from worldreel.annotate.ingest.shots import TransitionDetector
from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.ground_truth import layouts
from worldreel.shared import video
from worldreel.shared.video import transitions

SIZE = (256, 144)
FPS = 25
LENGTHS = (6, 12, 25, 45)
CLEAN_FRAMES = 24
"""The frames before and after a transition."""
H264 = {"crf": "25", "preset": "veryfast"}

Frames = Sequence[np.ndarray]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--only", default="", help="patterns of the videos to take, separated by blanks")
    parser.add_argument("--pairs", type=int, default=4, help="how many transitions of each kind and length")
    asked = parser.parse_args(arguments)
    cv2.setNumThreads(1)
    sequences = layouts.find(asked.data, asked.only.split())
    shots = search_unbroken({name: one.video for name, one in sequences.items() if one.video})
    if len(shots) < 2:
        parser.error(f"{asked.data}: has {len(shots)} videos of 3 s and 20 frames/s or more, expected at least two")
    rng = np.random.default_rng(0)
    rows = []
    for kind, length in itertools.product(edits.KINDS, LENGTHS):
        pairs = (rng.choice(len(shots), 2, replace=False) for _ in range(asked.pairs))
        rows.append([kind, length, *np.sum([search_joined(shots[a], shots[b], kind, length) for a, b in pairs], 0)])
    rows.append(["all", "", *np.sum([row[2:] for row in rows], 0)])
    print(tables.text(["kind", "frames", "made", "found", "left out", "clean frames lost", "curate rejects"], rows))


def search_unbroken(paths: dict[str, Path]) -> list[Frames]:
    """Prints the false transitions, and returns the beginnings of the videos that can be joined."""
    needed = CLEAN_FRAMES + max(LENGTHS)
    shots = []
    seconds = num_frames = num_cut = num_rejected = 0
    for name, path in paths.items():
        probed = video.probe(str(path))
        frames = [cv2.resize(rgb, SIZE, interpolation=cv2.INTER_AREA) for _, rgb in video.frames(probed)]
        start = time.process_time()
        found = detect(frames, probed.fps)
        seconds += time.process_time() - start
        num_frames += len(frames)
        num_cut += bool(found)
        num_rejected += is_rejected(frames, probed.fps)
        if found:
            print(f"{name}: {len(found)} frames between {min(found)} and {max(found)} are left out")
        if probed.fps >= 20 and len(frames) >= needed:
            shots.append(frames[:needed])
    print(f"Of {len(paths)} unbroken videos, {num_cut} are cut, and curate rejects a clip of {num_rejected}.")
    print(f"Each of their {num_frames} frames took {1000 * seconds / max(num_frames, 1):.2f} ms of CPU time.")
    return shots


def search_joined(first: Frames, second: Frames, kind: str, length: int) -> list[int]:
    """The counts of the table for one transition."""
    end = CLEAN_FRAMES + length
    joined = edits.join(first[:end], second[:end], kind, length)
    with tempfile.TemporaryDirectory() as folder:
        uri = videos.write(Path(folder, "joined.mp4"), joined, fps=FPS, options=H264)
        frames = [rgb for _, rgb in video.frames(video.probe(uri))]
    found = detect(frames, FPS)
    true = set(range(CLEAN_FRAMES, end))
    visible = set(range(CLEAN_FRAMES + length // 10, end - length // 10))
    return [1, bool(found & true), visible <= found, len(found - true), is_rejected(frames, FPS)]


def detect(frames: Frames, fps: float) -> set[int]:
    detector = TransitionDetector(fps)
    for rgb in frames:
        detector.add(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY))
    detector.finish()
    return set(np.flatnonzero(detector.inside).tolist())


def is_rejected(frames: Frames, fps: float) -> bool:
    cut = Cut()
    stride = max(int(fps / cut.fps), 1)
    small = [transitions.shrink(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY)) for rgb in frames[::stride]]
    clips = (small[first : first + cut.frames] for first in range(0, len(small), cut.frames))
    return any(transitions.find(clip, fps / stride).any() for clip in clips)


if __name__ == "__main__":
    main()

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
    """Prints the transition detector's false alarms on unedited videos, and its hits on generated transitions."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--only", default="", help="patterns of the videos to take, separated by blanks")
    parser.add_argument("--pairs", type=int, default=4, help="how many transitions of each kind and length")
    args = parser.parse_args(arguments)
    cv2.setNumThreads(1)

    sequences = layouts.find(args.data, args.only.split())
    shots = search_unbroken({name: sequence.video for name, sequence in sequences.items() if sequence.video})
    if len(shots) < 2:
        parser.error(f"{args.data}: has {len(shots)} videos of 3 s and 20 frames/s or more, expected at least two")

    rng = np.random.default_rng(0)
    rows = []
    for kind, length in itertools.product(edits.KINDS, LENGTHS):
        pairs = (rng.choice(len(shots), 2, replace=False) for _ in range(args.pairs))
        rows.append([kind, length, *np.sum([search_joined(shots[a], shots[b], kind, length) for a, b in pairs], 0)])
    rows.append(["all", "", *np.sum([row[2:] for row in rows], 0)])
    print(tables.text(["kind", "frames", "made", "found", "left out", "clean frames lost", "curate rejects"], rows))


def search_unbroken(paths: dict[str, Path]) -> list[Frames]:
    """Runs the transition detector on videos without transitions, and prints its false alarms and its speed.

    Returns the first frames of each video whose length and frame rate suffice for generating transitions.
    """
    min_frames = CLEAN_FRAMES + max(LENGTHS)
    shots = []
    seconds = num_frames = num_cut = num_rejected = 0
    for name, path in paths.items():
        probed = video.probe(str(path))
        frames = [cv2.resize(rgb, SIZE, interpolation=cv2.INTER_AREA) for _, rgb in video.frames(probed)]
        start = time.process_time()
        detected = detect(frames, probed.fps)
        seconds += time.process_time() - start
        num_frames += len(frames)
        num_cut += bool(detected)
        num_rejected += is_rejected(frames, probed.fps)
        if detected:
            print(f"{name}: {len(detected)} frames between {min(detected)} and {max(detected)} are left out")
        if probed.fps >= 20 and len(frames) >= min_frames:
            shots.append(frames[:min_frames])

    print(f"Of {len(paths)} unbroken videos, {num_cut} are cut, and curate rejects a clip of {num_rejected}.")
    print(f"Each of their {num_frames} frames took {1000 * seconds / max(num_frames, 1):.2f} ms of CPU time.")
    return shots


def search_joined(first: Frames, second: Frames, kind: str, length: int) -> list[int]:
    """Joins two shots with a transition of `length` frames, runs the detector, and returns counts for the table.

    The counts are 1 (for the total), whether it was detected, whether all its visibly blended frames were, the number
    of clean frames lost, and whether `curate` would reject a clip.
    """
    end = CLEAN_FRAMES + length
    joined = edits.join(first[:end], second[:end], kind, length)
    with tempfile.TemporaryDirectory() as folder:
        uri = videos.write(Path(folder, "joined.mp4"), joined, fps=FPS, options=H264)
        frames = [rgb for _, rgb in video.frames(video.probe(uri))]
    detected = detect(frames, FPS)
    blended = set(range(CLEAN_FRAMES, end))
    visible = set(range(CLEAN_FRAMES + length // 10, end - length // 10))
    return [1, bool(detected & blended), visible <= detected, len(detected - blended), is_rejected(frames, FPS)]


def detect(frames: Frames, fps: float) -> set[int]:
    """Returns the numbers of the frames that the detector assigns to a transition."""
    detector = TransitionDetector(fps)
    for rgb in frames:
        detector.add(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY))
    detector.finish()
    return set(np.flatnonzero(detector.inside).tolist())


def is_rejected(frames: Frames, fps: float) -> bool:
    """Returns whether the transition check of `curate` fires on any clip cut from these frames."""
    cut = Cut()
    stride = max(int(fps / cut.fps), 1)
    small = [transitions.shrink(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY)) for rgb in frames[::stride]]
    clips = (small[first : first + cut.frames] for first in range(0, len(small), cut.frames))
    return any(transitions.find(clip, fps / stride).any() for clip in clips)


if __name__ == "__main__":
    main()

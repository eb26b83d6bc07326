"""What the search for copies finds and costs, on real footage and on takes with drawn walkers.

    python -m tests.benchmarks.bench_copies VIDEOS FIXED_CAMERA_VIDEO --commit main

`VIDEOS` is a folder of unrelated recordings. `--half` chooses every second one of them, from the first or the
second on. The takes show a walker before the median frame of `FIXED_CAMERA_VIDEO`. Clips are stored without labels.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import cv2
import numpy as np

from tests.support import commits
from tests.support.curation import ALL, curate_recipe, row, selected
from tests.support.takes import EDITS, draw_take, reencoded, resized
from worldreel.annotate.ingest.screen import phash
from worldreel.curate import select
from worldreel.curate.corpus.duplicates import stored
from worldreel.curate.corpus.footage.datasets import find_copies, find_withheld
from worldreel.shared import shards, video
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.shards import sketch
from worldreel.shared.shards.fingerprints import read_fingerprints

FRAMES = 17
FPS = 8
SIZE = (112, 192)
_PARTS = ("edits", "unrelated", "takes", "large", "intro")
_SMALL_WALKERS = (((8, 21), 0.7), ((3, 7), 0.1))
"""Their sizes, and the highest place of their paths."""
_LARGE_WALKERS = (((14, 34), 0.3), ((22, 44), 0.3))


def read_frames(path: Path) -> tuple[np.ndarray, int]:
    """Returns a video's frames, and the step between those of a clip. Short videos are sampled faster."""
    probed = video.probe(str(path))
    frames = np.stack([resized(rgb[None], *SIZE)[0] for _, rgb in video.frames(probed)])
    return frames, int(np.clip(round(probed.fps / FPS), 1, max(len(frames) // (3 * FRAMES), 1)))


def make_edits(videos: list[Path], random: np.random.Generator) -> Iterator[tuple[str, np.ndarray]]:
    """Cuts recordings into pieces. The first and third are withheld and have copies; the others are other moments."""
    for path in videos:
        frames, step = read_frames(path)
        for number, first in enumerate(range(0, len(frames) - FRAMES * step + 1, FRAMES * step)):
            piece = frames[first : first + FRAMES * step : step]
            name = f"{path.stem}+{number}"
            if number not in (0, 2):
                yield f"moment+{name}", piece
                continue
            yield f"original+{name}", piece
            for kind, edit in EDITS.items():
                yield f"{kind}+{name}", reencoded(edit(piece, random))


def make_takes(
    background: np.ndarray,
    count: int,
    random: np.random.Generator,
    edits=("plain", "mirrored", "cropped"),
    walkers=_SMALL_WALKERS,
) -> Iterator[tuple[str, np.ndarray]]:
    """The two kinds of walkers take turns. Every tenth take is withheld."""
    for number in range(count):
        take = draw_take(background, random, FRAMES, *walkers[number // 10 % 2])
        yield f"{'moment' if number % 10 else 'original'}+take+{number}", take
        if number % 10 == 0:
            for kind in edits:
                yield f"{kind}+take+{number}", reencoded(EDITS[kind](take, random))


def write(out: Path, clips: dict[str, np.ndarray], video_of=lambda name: name, split_of=lambda name: None) -> str:
    items = []
    for name, rgb in clips.items():
        clip = AnnotatedClip(id=name, rgb=rgb, fps=FPS, source=video_of(name), frames=np.arange(len(rgb)))
        first = len(items) * FRAMES
        columns = row(name, source=clip.source, num_frames=len(rgb), first_frame=first, last_frame=first + FRAMES - 1)
        columns |= {"phash": phash(cv2.cvtColor(rgb[len(rgb) // 2], cv2.COLOR_RGB2GRAY)), "split": split_of(name)}
        items.append((name, shards.encode(clip, shards.Store()), columns | sketch.columns(clip)))
    shards.write_shard(str(out / "shards"), "clips", items)
    return str(out)


def report(title: str, names: list[str], found: dict[str, str]) -> None:
    """Prints the share of each kind of clip that is barred by its own recording, and how many another one bars."""
    total = Counter(name.split("+")[0] for name in names)
    is_own = {name: name.split("+")[1] == original.split("+")[1] for name, original in found.items()}
    barred = Counter(name.split("+")[0] for name in found if is_own[name])
    shares = ", ".join(f"{kind} {barred[kind]} of {count}" for kind, count in total.items())
    print(f"  {title}: {shares}; by another recording {len(found) - barred.total()}", flush=True)
    if os.environ.get("VERBOSE"):
        print("   ", {name: found[name] for name in found if name.startswith("moment") or not is_own[name]})
        print("   ", [name for name in names if name not in found and not name.startswith("moment")])


def measure_withheld(out: Path, clips: dict[str, np.ndarray]) -> None:
    originals = {name: rgb for name, rgb in clips.items() if name.startswith("original")}
    others = {name: rgb for name, rgb in clips.items() if name not in originals}
    held_out = write(out / "originals", originals, split_of=lambda name: "test")
    folder = write(out / "others", others)
    reasons = find_withheld(folder, list(others), held_out)
    report("held out", list(others), {name: reason.split()[3].rstrip(",") for name, reason in reasons.items()})
    report("removed earlier", list(others), find_copies(folder, list(others), read_fingerprints(held_out, originals)))


def measure_unrelated(out: Path, videos: list[Path]) -> None:
    """Removes 400 pieces of the first recordings, and searches all pieces of the others for copies."""
    removed, others = {}, {}
    for path in videos:
        frames, _ = read_frames(path)
        pieces = frames[: len(frames) // FRAMES * FRAMES].reshape(-1, FRAMES, *frames.shape[1:])
        side = removed if len(removed) < 400 else others
        side |= {f"moment+{path.stem}+{number}": piece for number, piece in enumerate(pieces)}
    fingerprints = read_fingerprints(write(out / "removed", removed), removed)
    report(f"{len(removed)} removed", list(others), find_copies(write(out / "others", others), others, fingerprints))


def count_comparisons(title: str, out: str, *options: str) -> None:
    """Curates a folder in this process, where the comparisons can be counted."""
    calls = Counter()

    def counted(function):
        return lambda *arguments, **options: calls.update([function]) or function(*arguments, **options)

    functions = stored.find_overlap, stored.is_edited_copy
    stored.find_overlap, stored.is_edited_copy = map(counted, functions)
    start = time.process_time()
    select.curate(out, curate_recipe(ALL, list(options)))
    stored.find_overlap, stored.is_edited_copy = functions
    kept = Counter(clip["keep"] for clip in selected(out).values())
    seconds = time.process_time() - start
    print(f"  {title}: {calls.total()} comparisons, {kept[True]} of {kept.total()} clips kept, {seconds:.0f} CPU s")


def measure(args: argparse.Namespace, out: Path) -> None:
    random = np.random.default_rng(args.half)
    background = np.median(read_frames(args.fixed_camera)[0], axis=0).astype(np.uint8)
    if "edits" in args.parts:
        print("pieces of real recordings")
        measure_withheld(out / "edits", dict(make_edits(sorted(args.videos.iterdir())[args.half :: 2], random)))
    if "unrelated" in args.parts:
        print("unrelated recordings")
        measure_unrelated(out / "unrelated", sorted(args.videos.iterdir()))
    if "takes" in args.parts:
        print("takes of one fixed camera")
        measure_withheld(out / "takes", dict(make_takes(background, 300, random)))
        takes = dict(make_takes(background, 640, random, edits=()))
        count_comparisons("curate", write(out / "many", takes), "splits.validation=0.01", "splits.test=0.01")
    if "large" in args.parts:
        print("takes with large walkers")
        measure_withheld(out / "large", dict(make_takes(background, 300, random, walkers=_LARGE_WALKERS)))
    if "intro" in args.parts:
        print("videos with one intro")
        intro = resized(read_frames(args.fixed_camera)[0][:FRAMES], 32, 48)
        clips = {f"intro+{number}": intro for number in range(1000)}
        own = (random.integers(0, 255, (1, 4, 6, 3), np.uint8).repeat(FRAMES, axis=0) for _ in range(1000))
        clips |= {f"own+{number}": resized(rgb, 32, 48) for number, rgb in enumerate(own)}
        folder = write(out / "intro", clips, video_of=lambda name: name.split("+")[1])
        count_comparisons("curate", folder, "splits.validation=0.01", "splits.test=0.01")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("videos", type=Path)
    parser.add_argument("fixed_camera", type=Path)
    parser.add_argument("--half", type=int, choices=(0, 1), default=1)
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=_PARTS)
    parser.add_argument("--commit", help="measure this commit instead of the checkout")
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as temporary:
        if not args.commit:
            measure(args, Path(temporary))
            return
        paths = commits.extract(args.commit, Path(temporary)), Path(__file__).parents[2]
        command = [sys.executable, "-P", __file__, *sys.argv[1:], "--commit="]
        subprocess.run(command, env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))}, check=True)


if __name__ == "__main__":
    main()

"""Compares looking for changes in a large source with listing it: `python -m tests.benchmarks.bench_changes [VIDEOS]`.

The videos are empty files, because none is read.
"""

import argparse
import tempfile
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path

from worldreel.pipelines import sources
from worldreel.pipelines.engine.manifest import Manifest, Run
from worldreel.pipelines.maintain import changes
from worldreel.pipelines.sources.lists import with_stamps


def cpu_seconds(action: Callable[[], object]) -> float:
    began = time.process_time()
    action()
    return time.process_time() - began


def measure(source: str, out: str) -> None:
    run = Run.of(source, {}, {}, {})
    deque(Manifest(out, run, lambda: sources.entries(source), videos_per_shard=16).shards(), 0)
    names = cpu_seconds(lambda: deque(sources.Listing(source), 0))
    listing = cpu_seconds(lambda: deque(with_stamps(sources.Listing(source)), 0))
    looking = cpu_seconds(lambda: changes.follow(sources.Listing(source), out))
    print(
        f"CPU seconds: {names:.1f} to list names, {listing:.1f} with sizes and times, {looking:.1f} to look for changes"
    )
    print(f"Looking for changes takes {looking / listing:.1f} times as long as a listing with sizes and times.")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("videos", type=int, nargs="?", default=100_000)
    with tempfile.TemporaryDirectory() as root:
        for number in range(parser.parse_args().videos):
            path = Path(root, "videos", f"{number // 1000:03d}", f"{number:06d}.mp4")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
        measure(f"{root}/videos", f"{root}/out")

"""The CPU time that `annotate` takes beside its clip, in a first and in a repeated command. It needs the recipe's weights.

python tests/benchmarks/bench_start.py VIDEO [--against OTHER/bin/worldreel] [OPTIONS OF ANNOTATE]

The time includes imports, loading and the trial, and also cutting and packing the one short clip.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from worldreel.pipelines.engine import journal
from worldreel.shared import shards
from worldreel.shared.config import digest

_ONE_SHORT_CLIP = ("--set=cut.frames=5", "--set=cut.min_frames=5", "--set=cut.max_clips_per_shot=1")


def measure(name: str, program: str, video: str, options: list[str]) -> float:
    with tempfile.TemporaryDirectory() as out:
        before = os.times()
        subprocess.run([program, "annotate", video, out, "--inline", *_ONE_SHORT_CLIP, *options], check=True)
        after = os.times()
        total = after.children_user + after.children_system - before.children_user - before.children_system
        of_clips = sum(sum(event.get("cpu", {}).values()) for event in journal.read(out, "done"))
        labels = digest([clip.scores for clip in shards.read_clips(out, ())], 4)
    print(
        f"{name}: {total - of_clips:.1f} CPU s beside {of_clips:.1f} for the clip, whose scores hash to {labels}",
        flush=True,
    )
    return total - of_clips


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("video")
    parser.add_argument("--against", help="the program of another version")
    asked, options = parser.parse_known_args()
    program = str(Path(sys.executable).with_name("worldreel"))
    measure("first", program, asked.video, options)
    repeated = measure("repeated", program, asked.video, options)
    if asked.against:
        print(f"ratio: {repeated / measure('other version', asked.against, asked.video, options):.2f}")


if __name__ == "__main__":
    main()

"""Measures the CPU time of each labeling stage without its networks, which decides how many cores keep a GPU busy.

    python -m tests.benchmarks.bench_cpu [DATA] [--only PATTERNS] [--recipe NAME] [--set OPTIONS]
    python -m tests.benchmarks.bench_cpu --runs BEFORE AFTER

The first form annotates one clip of each shot at 49x480x720; without DATA, of synthetic scenes. The second compares
runs that exist, such as those of two checkouts. The figures come from the journal: `cpu` less `network_cpu`, which
includes flow.
"""

import argparse
import json
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.benchmarks import bench_filmed
from tests.support import scene
from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.ground_truth import layouts
from worldreel.pipelines.evaluate.ground_truth.filmed import RealSequence
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth
from worldreel.shared import files
from worldreel.shared.shards import codecs

SCENES = ("orbit", "handheld")
NETWORKS = "(networks)"


def main() -> None:
    """Prints the CPU seconds per clip of each labeling stage, with a column for each dataset folder."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "data", type=Path, nargs="?", help="a folder of videos or of a dataset; see docs/contributing/benchmark.md"
    )
    parser.add_argument("--only", default="", help="patterns of the sequences to take, separated by blanks")
    parser.add_argument("--recipe", default="auto", help="as for `worldreel annotate`")
    parser.add_argument("--set", action="append", default=[], help="options of the recipe, separated by blanks")
    parser.add_argument("--runs", type=Path, nargs="+", help="compare these annotated folders, and annotate nothing")
    parser.add_argument("--out", type=Path, default=bench_filmed.BUILD / "cpu", help="the folder to work in")
    args = parser.parse_args()

    if not (runs := args.runs):
        sequences = layouts.find(args.data, args.only.split()) if args.data else rendered(SCENES, args.out)
        runs = [one_clip_each(sequences, args.out, args.recipe, "cut.height=480 cut.width=720", *args.set)]

    columns = [seconds_by_stage(run) for run in runs]
    stages = dict.fromkeys(stage for column in columns for stage in column if stage != NETWORKS)
    totals = [column.total() - column[NETWORKS] for column in columns]
    rows = {stage: [column[stage] for column in columns] for stage in stages}
    rows |= {"all stages": totals, NETWORKS: [column[NETWORKS] for column in columns]}
    if len(runs) > 1:
        rows["ratio to the first"] = [total / totals[0] for total in totals]
    cells = [[name, *(f"{value:.2f}" for value in values)] for name, values in rows.items()]
    print(tables.text(["CPU seconds a clip", *map(str, runs)], cells))


def annotated_clips(run: Path) -> list[dict[str, Any]]:
    """Reads the timings of the annotated clips from a dataset's event log. Raises ValueError if there are none."""
    events = map(json.loads, (run / "journal.jsonl").read_text().splitlines())
    if clips := [event for event in events if event["event"] == "done" and "network_cpu" in event]:
        return clips
    raise ValueError(f"{run}: its journal has no clip with network_cpu, expected a run of a release that records it")


def seconds_by_stage(run: Path) -> Counter[str]:
    """Returns the mean CPU seconds per clip of each labeling stage. The time of all networks is a separate entry."""
    clips = annotated_clips(run)
    seconds = Counter[str]()
    for clip in clips:
        seconds.update({stage: (cpu - clip["network_cpu"][stage]) / len(clips) for stage, cpu in clip["cpu"].items()})
        seconds.update({NETWORKS: sum(clip["network_cpu"].values()) / len(clips)})
    return seconds


def one_clip_each(sequences: dict[str, RealSequence], out: Path, recipe: str, *options: str) -> Path:
    """Runs `worldreel annotate` on one clip of each shot, with one worker. Returns the dataset folder."""
    options = ("cut.max_clips_per_shot=1", "fleet.workers=1", *options)
    args = argparse.Namespace(images=300, set=options, recipe=recipe, inline=False)
    return bench_filmed.annotate(sequences, out / "annotated", args)


def rendered(kinds: Sequence[str], out: Path) -> dict[str, RealSequence]:
    """Renders a synthetic video of each kind of scene into `out`. Returns them with their true poses, by name."""
    sequences = {}
    for kind in kinds:
        clip = scene.clip(kind, width=368)
        name = f"rendered_{kind}"
        files.write_whole(out / f"{name}.mp4", codecs.encode_rgb(clip.rgb, clip.fps))
        poses = dict(enumerate(clip.cameras.world_from_cam))
        truth = GroundTruth(frames=range(len(poses)), size=clip.shape[1:], world_from_cam=poses)
        sequences[name] = RealSequence(name=name, video=out / f"{name}.mp4", ground_truth=lambda truth=truth: truth)
    return sequences


if __name__ == "__main__":
    try:
        main()
    except (ValueError, OSError) as error:
        sys.exit(str(error))

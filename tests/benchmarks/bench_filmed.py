"""Annotates and curates real footage, and reports the label errors as a table, a JSON file and contact sheets.

docs/contributing/benchmark.md lists the layouts that DATA may have, and defines the figures.
"""

import argparse
import os
import re
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from functools import singledispatch
from pathlib import Path

import numpy as np

from tests.benchmarks import filmed_report, filmed_schedules, filmed_versions
from worldreel.annotate.datasets import reading
from worldreel.annotate.networks import cache
from worldreel.pipelines.dataset.progress import Progress
from worldreel.pipelines.evaluate.ground_truth import layouts
from worldreel.pipelines.evaluate.ground_truth.filmed import RealSequence
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared import files
from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs
from worldreel.shared.shards.selection import has_selection

BUILD = Path(__file__).resolve().parents[2] / "build"


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parses the command line of the benchmark on real footage."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder of videos, of videos with ground truth, or of a dataset")
    parser.add_argument("--recipe", default="auto", help="as for `worldreel annotate`")
    parser.add_argument("--set", action="append", default=[], help="options of the recipe, separated by blanks")
    parser.add_argument("--inline", action="store_true", help="as for `worldreel annotate`")
    parser.add_argument("--only", default="", help="patterns of the sequences to take, separated by blanks")
    parser.add_argument("--held-out", default="", help="patterns of sequences whose recordings are left out")
    parser.add_argument("--recordings", default="", help="patterns, each of which matches the parts of one recording")
    parser.add_argument("--before", type=Path, help="the folder of another version's results, to compare with")
    parser.add_argument("--static", default="", help="patterns of further sequences in which nothing moves")
    parser.add_argument(
        "--schedules", type=int, default=2, help="for how many sequences the networks also see all frames"
    )
    parser.add_argument("--images", type=int, default=300, help="how many images of a sequence become its video")
    parser.add_argument("--run", type=Path, help="score this annotated folder, and annotate nothing")
    parser.add_argument("--out", type=Path, help="the folder of the results; default: build/filmed/DATA-RECIPE")
    asked = parser.parse_args(arguments)
    if asked.run and (asked.set or asked.recipe != "auto"):
        parser.error("--run scores a run as it is, so --recipe and --set cannot be given with it")
    return asked


def main(arguments: Sequence[str] | None = None) -> None:
    """Annotates and curates real videos, and reports the errors of their labels against ground truth."""
    asked = parse(arguments)
    names = list(layouts.find(asked.data))
    static = layouts.match_names(names, asked.static.split())
    recordings = filmed_versions.name_recordings(names, asked.recordings.split())
    held_out = {recordings[name] for name in layouts.match_names(names, asked.held_out.split())}
    wanted = layouts.find(asked.data, asked.only.split())
    sequences = {name: sequence for name, sequence in wanted.items() if recordings[name] not in held_out}
    if not sequences:
        raise InputError(f"--held-out {asked.held_out}: leaves no sequence, expected about a third to be held out")
    if held_out:
        print(f"Held out: {len(wanted) - len(sequences)} of {len(wanted)} sequences")

    before = filmed_versions.read_results(asked.before) if asked.before else None  # this call may replace the file
    variant = asked.run.resolve().name if asked.run else Path(asked.recipe).stem
    out = asked.out or BUILD / "filmed" / f"{asked.data.resolve().name}-{variant}"
    run = asked.run or annotate(sequences, out / "annotated", asked)
    # `curate` also fails if it keeps no clip, and that is a result.
    if not has_selection(run) and worldreel("curate", run) and not has_selection(run):
        sys.exit(1)

    print(filmed_report.write(run, sequences, out, static))
    if before is not None:
        after = filmed_versions.read_results(out)
        print("\n" + filmed_versions.tabulate(before, after, {name: recordings[name] for name in sequences}))
    if asked.schedules and not asked.run:
        compare_schedules(run, sequences, static, out / "all-frames", asked)
    print(f"The figures and the contact sheets are in {out}")


@singledispatch
def write_video(sequence: RealSequence, folder: Path, max_images: int) -> Path:
    """Makes a video in `folder` that is named after the sequence: a link to its video, or its first images as H.264."""
    if sequence.video is not None:
        link = folder / f"{sequence.name}{sequence.video.suffix}"
        link.symlink_to(sequence.video.resolve())
        return link
    frames = [reading.read_rgb(str(path)) for path in sequence.images[:max_images]]
    for path, frame in zip(sequence.images, frames):
        if frame.shape != frames[0].shape:
            raise InputError(f"{path}: has the shape {frame.shape}, expected {frames[0].shape} as the first image")
    path = folder / f"{sequence.name}.mp4"
    files.write_whole(path, codecs.encode_rgb(np.stack(frames), sequence.fps))
    return path


def annotate(sequences: Mapping[str, RealSequence], folder: Path, asked: argparse.Namespace) -> Path:
    """Empties `folder`, runs `worldreel annotate` on the sequences in it, and returns the new dataset folder.

    It starts from scratch, because resuming would keep the labels of older code. Only network outputs are reused.
    `asked` holds the benchmark's command-line options.
    """
    os.environ.setdefault(cache.VARIABLE, str(BUILD / "network-cache"))
    files.remove_folder(folder)
    (folder / "videos").mkdir(parents=True)
    for sequence in sequences.values():
        if len(sequence.images) > asked.images:
            print(f"{sequence.name}: taking the first {asked.images} of {len(sequence.images)} images", flush=True)
        write_video(sequence, folder / "videos", asked.images)

    options = [f"--set={option}" for option in split_options(asked.set)]
    options += ["--recipe", asked.recipe]
    if asked.inline:
        options.append("--inline")
    if not has_labeled_all_it_can(folder / "run", worldreel("annotate", folder / "videos", folder / "run", *options)):
        sys.exit(1)
    return folder / "run"


def has_labeled_all_it_can(run: Path, status: int) -> bool:
    """Tells whether `annotate` ran to its end. It then exits with 1 if videos failed, which is a result to report."""
    progress = Progress.find(str(run))
    return status == 0 or (status == 1 and progress.complete and progress.annotated > 0 and bool(progress.failed))


def split_options(texts: Sequence[str]) -> list[str]:
    """Splits texts such as "cut.frames=9 depth={kind: moge2}" into single options."""
    return [option for text in texts for option in re.split(r"\s+(?=[\w.]+=)", text.strip())]


def compare_schedules(
    run: Path, sequences: Mapping[str, RealSequence], static: Collection[str], folder: Path, asked: argparse.Namespace
) -> None:
    """Prints how the label errors change when the networks see every frame, as they do on a GPU.

    A few sequences are annotated again, preferably those with a ground-truth point track. It does nothing if the depth
    network of the dataset `run` has already seen every frame.
    """
    recipe = annotate_recipe(str(run / "recipe.yaml"), [])
    if getattr(recipe.depth, "every", 1) == 1 or recipe.depth.gpus:
        return

    names = sorted(sequences, key=lambda name: not _has_track(sequences[name]))[: asked.schedules]
    chosen = {name: sequences[name] for name in names}
    all_frames_options = argparse.Namespace(
        **vars(asked) | {"recipe": str(run / "recipe.yaml"), "set": filmed_schedules.ALL_FRAMES}
    )
    runs = {"some frames": run, "all frames": annotate(chosen, folder, all_frames_options)}
    print(filmed_schedules.tabulate(runs, chosen, static, recipe))


def _has_track(sequence: RealSequence) -> bool:
    return sequence.ground_truth is not None and bool(sequence.ground_truth().track)


def worldreel(*arguments: object) -> int:
    """Runs a worldreel command in a subprocess, and returns its exit status. The command prints its own errors."""
    return subprocess.run(
        [sys.executable, "-m", "worldreel.pipelines.cli", *map(str, arguments)], check=False
    ).returncode


if __name__ == "__main__":
    try:
        main()
    except (InputError, OSError) as error:
        sys.exit(str(error))

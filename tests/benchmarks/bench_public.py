"""Labels the public benchmarks in a folder from their frames alone, and prints our figures beside the published ones.

Repeat the command to resume it. docs/contributing/benchmark.md lists the datasets.
"""

import argparse
import hashlib
import json
import os
import re
import sys
import tempfile
import time
import traceback
from collections.abc import Iterable, Mapping, Sequence
from concurrent import futures
from pathlib import Path
from typing import Any

import torch

from tests.benchmarks import bench_filmed, public_report
from tests.benchmarks.public_report import Benchmark
from worldreel.annotate.datasets import reading
from worldreel.annotate.networks import cache, weights
from worldreel.pipelines import recipes
from worldreel.pipelines.dataset.progress import Progress
from worldreel.pipelines.evaluate.ground_truth import layouts
from worldreel.pipelines.evaluate.ground_truth.filmed import RealSequence
from worldreel.pipelines.evaluate.labels import by_protocol, protocols
from worldreel.shared import files
from worldreel.shared.errors import InputError
from worldreel.shared.files.lock import Lock
from worldreel.shared.process import limits, system
from worldreel.shared.process.terminal import number
from worldreel.shared.version import version

ROOT = Path(__file__).resolve().parents[2]


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with datasets, as they were downloaded and unpacked")
    parser.add_argument("--recipe", required=True, help="as for `worldreel annotate`, but not `auto`")
    parser.add_argument("--set", default="", help="options of the recipe, separated by blanks")
    parser.add_argument("--inline", action="store_true", help="as for `worldreel annotate`")
    parser.add_argument("--out", type=Path, help="the folder of the results; default: build/public/DATA-RECIPE")
    asked = parser.parse_args(arguments)

    asked.set = [option for option in re.split(r"\s+(?=[\w.]+=)", asked.set.strip()) if option]
    asked.data = asked.data.expanduser().resolve()
    default_out = bench_filmed.BUILD / "public" / f"{asked.data.name}-{Path(asked.recipe).stem}"
    asked.out = (asked.out or default_out).expanduser().resolve()
    if not asked.data.is_dir():
        parser.error(f"{asked.data}: is not a folder, expected one with datasets")
    if asked.out.is_relative_to(asked.data):
        parser.error(f"{asked.out}: lies inside {asked.data}, where it would be taken for a dataset. Set another OUT.")
    return asked


def main(arguments: Sequence[str] | None = None) -> int:
    """Measures every benchmark that is found, and prints the tables. Returns 1 if any failed, or none was found."""
    asked = parse(arguments)
    recipe = recipes.annotate_recipe(asked.recipe, [*recipes.cpu_fallback_overrides(asked.recipe), *asked.set])
    if getattr(recipe.cameras, "horizontal_fov_deg", None):
        raise InputError("cameras.horizontal_fov_deg: remove it, because the published methods get no calibration")
    sequences, problems = find_sequences(asked.data)

    sections = []
    absent = []
    results = {}
    with Lock(asked.out):
        for key, benchmark in public_report.read_benchmarks().items():
            found = [sequences[name] for name in benchmark.sequences if name in sequences]
            if not found:
                absent.append(f"Not found: {key}, which is recognized by {benchmark.recognized_by}")
                continue

            print(f"== {key}", flush=True)
            try:
                results[key] = measure(key, benchmark, found, recipe, asked)
                sections.append(f"{benchmark.title}\n\n{public_report.format_result(benchmark, results[key])}")
            except Exception as error:  # even a bug must not lose the other benchmarks
                problems.append(f"{key}: {error if isinstance(error, InputError) else traceback.format_exc()}")

        omissions = [*absent, *(f"Failed: {problem}" for problem in problems)]
        report = "\n\n".join([*sections, "\n".join(omissions)]) + "\n"
        files.write_whole(asked.out / "results.txt", report.encode())
        files.write_whole(asked.out / "results.json", json.dumps(results, indent=1).encode())
    print(f"\n{report}\nThis report and the figures of each sequence are in {asked.out}")
    return 1 if problems or not results else 0


def find_sequences(folder: Path) -> tuple[dict[str, RealSequence], list[str]]:
    """Returns the benchmark sequences below a folder by name, and why any datasets among them cannot be read."""
    try:
        return {name: sequence for name, sequence in layouts.find_all(folder).items() if not sequence.video}, []
    except InputError as error:
        problems = [str(error)]

    sequences = {}
    for subfolder in sorted(folder.glob("[!.]*/")):
        found, more_problems = find_sequences(subfolder)
        sequences |= found
        problems += [problem for problem in more_problems if problem not in problems]
    return sequences, problems


def measure(
    key: str,
    benchmark: Benchmark,
    sequences: Sequence[RealSequence],
    recipe: recipes.AnnotateRecipe,
    asked: argparse.Namespace,
) -> dict[str, Any]:
    """Labels and scores one benchmark. Returns the evaluator's result, and how the labels were made."""
    frames = {}
    images = {}
    gaps = []
    for sequence in sequences:
        name = sequence.name
        try:
            frames[name] = choose_frames(benchmark, sequence)
        except InputError as error:
            gaps.append(f"{name}: {error}")
            continue
        images[name] = [sequence.images[frame] for frame in frames[name] if sequence.images[frame].exists()]
        if benchmark.sequences[name] not in (None, len(sequence.images)):
            gaps.append(f"{name}: has {len(sequence.images)} frames, expected {benchmark.sequences[name]}")
    if not images:
        raise InputError("\n".join(["no sequence can be scored", *gaps]))

    all_images = [path for paths in images.values() for path in paths]
    options = [*choose_options(recipe, all_images[0], sequences[0].fps / benchmark.step), *asked.set]
    folder = asked.out / f"{key}-{fingerprint(recipes.annotate_recipe(recipe, options), all_images)}"
    for name, paths in images.items():
        for path in paths:
            link(folder / "frames" / name / path.name, path)
    arguments = [f"--recipe={asked.recipe}", *(f"--set={option}" for option in options)]
    labeling = annotate(folder, [*arguments, "--inline"] if asked.inline else arguments, describe_setup(recipe))

    result = score(benchmark, folder / "run", {path.parents[benchmark.nesting] for path in all_images}, frames)
    networks = dict.fromkeys(network.name for option, _, network in weights.needed(recipe) if option == "depth")
    depth_options = dict(recipe.depth)
    return result | {
        "partial": [*result["partial"], *gaps],
        "recipe": " ".join([asked.recipe, *options]),
        "depth_network": ", ".join(networks) or depth_options.get("model", depth_options["kind"]),
        "frames": len(all_images),
        "labeling": labeling,
        "folder": str(folder / "run"),
    }


def choose_frames(benchmark: Benchmark, sequence: RealSequence) -> list[int]:
    """Returns the numbers of the frames to label and score. Raises InputError if labeling them would be in vain."""
    images = sequence.images
    if not images or images[0].parent.match(f"clean/{sequence.name}"):  # both are possible only in Sintel
        raise InputError(f"has no frames in final/{sequence.name}")
    protocol = protocols.for_benchmark(benchmark.protocol, {sequence.name})
    frames = list(protocol.frames.get(sequence.name, range(0, len(images), benchmark.step)))
    if frames[-1] >= len(images):
        raise InputError(f"has {len(images)} frames, but the protocol needs frame {frames[-1]}")

    assert sequence.ground_truth is not None
    truth = sequence.ground_truth()
    if protocol.posed_step:
        frames = by_protocol.choose_frames(sequence.name, truth, protocol)
    labels = {"depth": truth.depth, "cameras": truth.world_from_cam, "masks": truth.dynamic}
    if not any(labels[label] for label in benchmark.labels) or not any(images[frame].exists() for frame in frames):
        raise InputError("".join(truth.describe_missing()) or "its ground truth covers none of its frames")
    return frames


def choose_options(recipe: recipes.AnnotateRecipe, image: Path, fps: float) -> list[str]:
    """Returns the options that label every frame of a folder without a crop, at the recipe's own height."""
    height, width, _ = reading.read_rgb(str(image)).shape
    return [
        "caption.kind=none",
        "cut.keep_rest=all",
        f"cut.folder_fps={fps:g}",
        f"cut.fps={fps:g}",
        f"cut.width={round(recipe.cut.height * width / height)}",
    ]


def fingerprint(recipe: recipes.AnnotateRecipe, images: Iterable[Path]) -> str:
    """Hashes the options, frames and code that labels depend on, so that only the same labeling is ever resumed.

    A commit would not do: it misses uncommitted edits, and changes with the documentation.
    """
    digest = hashlib.sha256(recipe.model_dump_json(exclude={"fleet"}).encode())
    for image in images:
        digest.update(f"{image} {image.stat().st_size} {image.stat().st_mtime_ns}".encode())
    for folder in ("annotate", "constraints", "curate", "pipelines", "shared"):
        for path in sorted((ROOT / folder).rglob("[!.]*")):
            if path.is_file() and {"__pycache__", "evaluate"}.isdisjoint(path.relative_to(ROOT).parts):
                digest.update(path.read_bytes())
    return digest.hexdigest()[:10]


def describe_setup(recipe: recipes.AnnotateRecipe) -> str:
    """Names the hardware that labels the clips, and says so if the network cache can shorten the time."""
    lines = system.describe_processors(gpus=False)
    model = next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), "a CPU")
    setup = f"{number(int(limits.num_cores()), 'core')} of {model}"
    if any(stage.gpus for stage in recipe.plan.stages):
        setup += "".join(f" and {torch.cuda.get_device_name(gpu)}" for gpu in range(torch.cuda.device_count()))
    if os.environ.get(cache.VARIABLE):
        setup += f", with {cache.VARIABLE}. This is not the recipe's speed, because cached outputs were not computed."
    return setup


def annotate(folder: Path, arguments: Sequence[str], setup: str) -> dict[str, Any]:
    """Runs or resumes `worldreel annotate` unless it has finished, and returns a record of all its calls.

    The record adds up the seconds on each `setup`. It is saved every second, so that a kill loses no more than that.
    """
    path = folder / "labeling.json"
    new_record = {"version": version(), "seconds": {}, "finished": False}
    record: dict[str, Any] = json.loads(path.read_bytes()) if path.exists() else new_record
    if record["finished"]:
        return record

    run = folder / "run"
    start = time.monotonic() - record["seconds"].get(setup, 0)
    with futures.ThreadPoolExecutor(1) as pool:
        command = pool.submit(bench_filmed.worldreel, "annotate", folder / "frames", run, "--retry=failed", *arguments)
        while not command.done():
            futures.wait([command], timeout=1)
            record["seconds"][setup] = time.monotonic() - start
            files.write_whole(path, json.dumps(record).encode())
    status = command.result()
    if not bench_filmed.has_labeled_all_it_can(run, status):
        raise InputError(f"`worldreel annotate` ended with status {status}; see above. Repeat the command to resume.")

    progress = Progress.read(str(run))
    record["finished"] = progress.complete and not progress.failed and not progress.videos_failed
    files.write_whole(path, json.dumps(record).encode())
    return record


def score(
    benchmark: Benchmark, run: Path, downloads: Iterable[Path], frames: Mapping[str, list[int]]
) -> dict[str, Any]:
    """Scores the labels for which there are published figures, as `evaluate labels --protocol` does."""
    rules = [f"{label}=null" for label in ("depth", "cameras", "masks") if label not in benchmark.labels]
    rules += [f"sequences={json.dumps(list(benchmark.sequences))}", f"frames={json.dumps(frames)}"]

    # The evaluator reads a whole folder, so it gets links to this benchmark alone. Messages name the links' targets.
    with tempfile.TemporaryDirectory() as temporary:
        truth = Path(temporary).resolve()
        for download in downloads:
            link(truth / download.relative_to(download.anchor), download)
        try:
            result = by_protocol.evaluate(str(run), str(truth), benchmark.protocol, rules)[1][benchmark.protocol]
        except InputError as error:
            raise InputError(str(error).replace(f"{truth}/", "/").replace(str(truth), "DATA")) from None
    return result | {"partial": [reason.replace(f"{truth}/", "/") for reason in result["partial"]]}


def link(path: Path, target: Path) -> None:
    if not path.is_symlink():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.symlink_to(target)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (InputError, OSError) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("Interrupted. Repeat the command to resume.")

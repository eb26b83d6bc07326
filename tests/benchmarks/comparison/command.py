"""Runs the checkout beside a commit, and lists every difference in what they compute, store and accept.

It exits with 0 if nothing differs, with 1 if something does, and with 2 if it could not compare everything.
tests/benchmarks/compare.py says what it compares.
"""

import argparse
import os
import sys
import tempfile
import textwrap
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.benchmarks import bench_filmed, bench_stability
from tests.benchmarks.comparison import names, videos
from tests.benchmarks.comparison.differences import list_differences
from tests.benchmarks.comparison.exit_codes import DIFFERENT, EQUAL, FAILED
from tests.benchmarks.comparison.record import Record
from tests.benchmarks.comparison.runner import Runner, ScriptError
from tests.support import commits
from worldreel.pipelines.demo.run import CUT as DEMO_CUT
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared import files
from worldreel.shared.errors import InputError
from worldreel.shared.process.terminal import number

PARTS = (
    "demo",
    "data",
    "shards",
    "readers",
    "mirror",
    "training",
    "experiments",
    "forecast",
    "generation",
    "signatures",
)
DATA_CUT = (*bench_stability.SHORT_CLIPS, "cut.max_clips_per_shot=1")
PRINTED_LINES = 15
"""How many differences are printed under one heading. The file lists all."""

Observation = Callable[[Runner], Record]


@dataclass(frozen=True, kw_only=True)
class Result:
    """The outcome of comparing one part."""

    status: int
    summary: str
    differences: dict[str, list[str]]


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="the commit that the checkout is compared with")
    parser.add_argument("--data", type=Path, help="a folder of further videos to label")
    parser.add_argument("--only", default="", help="patterns of the videos to take from it, separated by blanks")
    parser.add_argument("--parts", nargs="+", choices=PARTS, help="the parts to compare; default: all")
    parser.add_argument("--recipe", default="embedded", help="as for `worldreel annotate`")
    parser.add_argument("--set", action="append", default=[], help="options of the recipe, separated by blanks")
    parser.add_argument("--out", type=Path, default=bench_filmed.BUILD / "compare.txt", help="lists all differences")
    parser.add_argument("--cache", type=Path, default=bench_filmed.BUILD / "compare-cache", help="of the results")
    asked = parser.parse_args(arguments)

    asked.cache = asked.cache.resolve()
    asked.parts = asked.parts or [part for part in PARTS if asked.data or part != "data"]
    if ("data" in asked.parts) != bool(asked.data) or (asked.only and not asked.data):
        parser.error("--data and the part `data` need each other, and --only needs both")
    return asked


def run() -> int:
    """Returns the exit code, and reports bad input without a traceback."""
    try:
        return main()
    except (InputError, OSError) as error:
        print(error, file=sys.stderr)
        return FAILED


def main(arguments: Sequence[str] | None = None) -> int:
    """Prints the differences of each part and then a summary, and returns the exit code."""
    asked = parse(arguments)
    asked.cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as work:
        other = Runner(asked.commit, commits.read_source(asked.commit), Path(work, "other"), asked.cache)
        checkout = Runner("the checkout", commits.read_source(None), Path(work, "checkout"), asked.cache)
        observations = {part: plan(part, asked, other) for part in asked.parts}  # bad input is refused before any work

        results = {}
        for part, observe in observations.items():
            results[part] = compare(observe, other, checkout)
            print(format_differences(part, results[part].differences, PRINTED_LINES), end="", flush=True)

    listing = "".join(format_differences(part, result.differences) for part, result in results.items())
    files.write_whole(asked.out, listing.encode())
    print(f"The checkout, compared with {asked.commit}:")
    for part, result in results.items():
        print(f"  {part:<13}{result.summary}")
    if listing:
        print(f"All differences are in {asked.out}")
    return max(result.status for result in results.values())


def plan(part: str, asked: argparse.Namespace, other: Runner) -> Observation:
    """Prepares the inputs of a part, and returns the function that observes it in one version."""
    if part == "demo":
        return plan_labels(videos.list_demo_videos(asked.cache), DEMO_CUT, asked)
    if part == "data":
        sequences = bench_stability.find_videos(asked.data, asked.only.split())
        return plan_labels(videos.list_sequences(sequences, asked.cache), DATA_CUT, asked)

    if part in ("shards", "mirror"):
        return lambda runner: runner.observe(f"observe_{part}")

    # Both versions get the commit's datasets and models, so that a change of labels or training does not show again.
    if part == "generation":
        return lambda runner: runner.observe(
            "observe_generation", other.run("write_models", other.run("write_datasets"))
        )
    arguments = names.list_documented_names() if part == "signatures" else []
    return lambda runner: runner.observe(f"observe_{part}", other.run("write_datasets"), *arguments)


def plan_labels(video_list: Path, cut: Sequence[str], asked: argparse.Namespace) -> Observation:
    settings = [*cut, *bench_filmed.split_options(asked.set)]
    annotate_recipe(asked.recipe, settings)  # refuses unknown options
    recipe = os.path.abspath(asked.recipe) if os.path.isfile(asked.recipe) else asked.recipe
    options = ["--recipe", recipe, *(f"--set={setting}" for setting in settings)]
    return lambda runner: runner.observe("observe_labels", video_list, *options)


def compare(observe: Observation, other: Runner, checkout: Runner) -> Result:
    try:
        before, after = observe(other), observe(checkout)
    except ScriptError as error:
        print(error, file=sys.stderr, flush=True)
        return Result(status=FAILED, summary="NOT COMPARED, because of the error above", differences={})

    for heading, values in after.items():
        if heading.endswith("not labeled") and heading in before:
            print(f"{heading} by either version: {values['reason']}", file=sys.stderr, flush=True)

    differences = list_differences(before, after)
    if not differences:
        num_values = sum(map(len, after.values()))
        return Result(status=EQUAL, summary=f"equal in all {number(num_values, 'value')}", differences={})
    num_differences = sum(map(len, differences.values()))
    return Result(status=DIFFERENT, summary=number(num_differences, "difference"), differences=differences)


def format_differences(part: str, differences: dict[str, list[str]], limit: int | None = None) -> str:
    text = ""
    for heading, lines in differences.items():
        shown = lines[:limit]
        if len(shown) < len(lines):
            shown.append(f"and {len(lines) - len(shown)} more")
        text += f"[{part}] {heading}\n"
        text += "".join(textwrap.indent(line, "    ") + "\n" for line in shown)
    return text

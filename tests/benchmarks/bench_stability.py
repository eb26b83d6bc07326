"""Shows what harmless edits, another commit and each camera rule do to the labels of real videos.

It needs no ground truth. It takes one clip of 17 frames from the first 20 seconds of each video, and makes four edited
versions of it. It labels all of them, curates them without the search for duplicates, and prints three tables.

The first table has one row for each kind of edit, and counts the edits after which:

    cameras, depth  The label would be wrong if the unedited one were the ground truth.
    masks, unknown  That mask differs in more than 5% of the image, with an IoU below 0.6.
    verdict         The verdict changes, or `curate` excludes a different set of labels.
    unnoticed       The cameras, depth or masks changed, but `curate` accepts both versions, although one must be wrong.
    lost, gained    `curate` accepts one of these labels only before the edit, or only after it.
    static graphic  Most of an added graphic is trained as static, although the camera moves.

The second table lists the clips, edited ones included, whose labels or verdicts differ between COMMIT and the checkout.

The third table counts the unedited clips on which each camera rule `fired`, and those whose cameras or flags `changed`
without it. With true cameras, it also says whether the rule `helped` or `harmed`. A rule that only sets a flag helped
if the flagged cameras are wrong.

OUT, which is build/stability/DATA by default, gets the details of every clip, and contact sheets of the clips that
differ. ARGS=--help lists further options. Delete build/stability-cache after you change a plug-in or update a library.
"""

import argparse
import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import cv2
import numpy as np

from tests.benchmarks import bench_filmed
from tests.benchmarks.stability import edits, report, rules
from tests.benchmarks.stability.changes import measure_changes, measure_static_share
from tests.benchmarks.stability.edits import Excerpt
from tests.benchmarks.stability.report import Comparison
from tests.benchmarks.stability.versions import Version
from tests.support import commits
from worldreel.annotate.ingest.cut import Span, find_clips, load_clip
from worldreel.annotate.networks import cache
from worldreel.pipelines.evaluate.ground_truth import layouts
from worldreel.pipelines.evaluate.ground_truth.filmed import RealSequence
from worldreel.pipelines.recipes import AnnotateRecipe, annotate_recipe
from worldreel.shared import files, video
from worldreel.shared.errors import InputError

TABLES = ("edits", "commit", "rules")
SHORT_CLIPS = ("cut.frames=17", "cut.min_frames=5", "cut.keep_rest=false")
SEARCHED_SECONDS, SEARCHED_IMAGES = 20.0, 150
"""The beginning of a video, or of a sequence of images, in which its first clip is sought."""
LONG_SIDE_PX = 640
UNEDITED = "unedited"


@dataclass(frozen=True)
class Case:
    """One version of a video's excerpt, as a file."""

    video: str
    edit: str
    path: Path
    excerpt: Excerpt


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder of videos, with or without ground truth")
    parser.add_argument("--only", default="", help="patterns of the videos to take, separated by blanks")
    parser.add_argument("--tables", nargs="+", choices=TABLES, default=TABLES, help="the tables to compute")
    parser.add_argument("--commit", default="HEAD", help="the commit that the checkout is compared with")
    parser.add_argument("--seed", type=int, default=0, help="it decides which edits each video gets")
    parser.add_argument("--edits", type=int, default=4, help="the number of edits of each video")
    parser.add_argument("--kinds", nargs="+", choices=list(edits.EDITS), default=list(edits.EDITS), help="of edits")
    parser.add_argument("--recipe", default="embedded", help="as for `worldreel annotate`")
    parser.add_argument("--set", action="append", default=[], help="options of the recipe, separated by blanks")
    parser.add_argument("--inline", action="store_true", help="as for `worldreel annotate`")
    parser.add_argument("--out", type=Path, help="the folder of the results; default: build/stability/DATA")
    parser.add_argument("--cache", type=Path, default=bench_filmed.BUILD / "stability-cache", help="of the outcomes")
    asked = parser.parse_args(arguments)
    if min(asked.edits, asked.seed) < 0:
        parser.error("--edits and --seed cannot be negative")
    return asked


def main(arguments: Sequence[str] | None = None) -> None:
    """Prints the requested tables, and writes the contact sheets and `results.json`."""
    asked = parse(arguments)
    os.environ.setdefault(cache.VARIABLE, str(bench_filmed.BUILD / "network-cache"))
    settings = [*SHORT_CLIPS, *bench_filmed.split_options(asked.set)]
    recipe = annotate_recipe(asked.recipe, settings)
    options = ["--recipe", asked.recipe, *(f"--set={setting}" for setting in settings), *["--inline"] * asked.inline]
    checkout = Version(commits.read_source(None), options, asked.cache)
    other = Version(commits.read_source(asked.commit), options, asked.cache)

    sequences = find_videos(asked.data, asked.only.split())
    out = asked.out or bench_filmed.BUILD / "stability" / asked.data.resolve().name
    files.remove_folder(out / "stability-videos")
    spans = dict(find_first_clips(sequences, recipe, out / "stability-videos" / "sources"))
    if not spans:
        raise InputError(f"{asked.data}: no video gives a clip, expected a shot of at least 5 frames")

    texts, results = [], {}
    if set(asked.tables) != {"rules"}:
        cases = [case for name in spans for case in write_cases(name, spans[name], asked, out / "stability-videos")]
        if "edits" in asked.tables:
            comparisons = compare_edits(cases, checkout)
            texts.append(report.tabulate_edits(comparisons))
            report.write_sheets(comparisons, ("without the edit", "with the edit"), out / "edits")
            results["edits"] = [each.to_json() for each in comparisons]
        if "commit" in asked.tables:
            comparisons = compare_commits(cases, other, checkout)
            texts.append(report.tabulate_commits(comparisons, asked.commit))
            report.write_sheets(comparisons, (asked.commit, "the checkout"), out / "commit")
            results["commit"] = [each.to_json() for each in report.list_differing(comparisons, report.ROUNDING)]
    if "rules" in asked.tables:
        effects = list(try_rules(spans, sequences, recipe))
        texts.append(rules.tabulate(effects, len(spans)))
        results["rules"] = list(map(asdict, effects))

    files.write_whole(out / "results.json", json.dumps(results, indent=1, ensure_ascii=False).encode() + b"\n")
    print("", *texts, f"Each clip's figures and the contact sheets are in {out}", sep="\n\n")


def find_videos(folder: Path, only: Sequence[str]) -> dict[str, RealSequence]:
    """Returns the videos below a folder by name. If two share a name, all names begin with that of their subfolder."""
    try:
        sequences = layouts.find(folder)
    except InputError as error:
        if "holds two sequences" not in str(error):
            raise
        subfolders = [path for path in sorted(folder.glob("[!.]*")) if path.is_dir()]
        sequences = layouts.find_all(folder, skip=[path.name for path in subfolders])
        for path in subfolders:
            for name, sequence in layouts.find_all(path).items():
                sequences[f"{path.name}_{name}"] = replace(sequence, name=f"{path.name}_{name}")
    return {name: sequences[name] for name in layouts.match_names(list(sequences), only or ["*"])}


def find_first_clips(
    sequences: Mapping[str, RealSequence], recipe: AnnotateRecipe, folder: Path
) -> Iterator[tuple[str, Span]]:
    """Yields the first of the longest clips that `annotate` cuts from each video, and reports videos without one."""
    folder.mkdir(parents=True)
    for name, sequence in sequences.items():
        spans: list[Span] = []
        try:
            probed = video.probe(str(bench_filmed.write_video(sequence, folder, SEARCHED_IMAGES)))
            end = SEARCHED_SECONDS if probed.seconds[-1] > SEARCHED_SECONDS else None
            find_clips(probed, recipe.cut, recipe.screen, spans.extend, end=end)
        except InputError as error:
            print(f"Left out: {name}: {error}", flush=True)
            continue
        if clips := [span for span in spans if not span.reason]:
            yield name, max(clips, key=lambda span: len(span.frames))
        else:
            print(f"Left out: {name}: {'; '.join(dict.fromkeys(span.reason for span in spans))}", flush=True)


def write_cases(name: str, span: Span, asked: argparse.Namespace, folder: Path) -> Iterator[Case]:
    """Writes the frames of a clip as a video of their own, and once more with each edit."""
    scale = min(LONG_SIDE_PX / max(span.video.height, span.video.width), 1)
    size = [2 * round(side * scale / 2) for side in (span.video.width, span.video.height)]
    frames = [cv2.resize(frame, size, interpolation=cv2.INTER_AREA) for frame in video.read(span.video, span.frames)]
    unedited = Excerpt.of(np.stack(frames), span.fps)

    edited = edits.sample_edits(unedited, name, asked.seed, asked.kinds, asked.edits)
    for edit, excerpt in ({UNEDITED: unedited} | edited).items():
        path = folder / f"{name}-{edit}.mp4"
        excerpt.write(path)
        yield Case(name, edit, path, replace(excerpt, frames=excerpt.frames[:0].copy()))  # frees the pixels


def compare_edits(cases: Sequence[Case], version: Version) -> list[Comparison]:
    """Compares each edited excerpt with its unedited one."""
    outcomes = version.label({case.path: case.excerpt for case in cases})
    unedited = {case.video: case.path for case in cases if case.edit == UNEDITED}
    comparisons = []
    for case in cases:
        if case.edit != UNEDITED:
            before, after = outcomes[unedited[case.video]], outcomes[case.path]
            comparison = Comparison(
                video=case.video,
                edit=case.edit,
                before=before,
                after=after,
                changes=measure_changes(before, after, case.excerpt.painted),
                images=(version.locate_image(unedited[case.video]), version.locate_image(case.path)),
                static_graphic=measure_static_share(after, case.excerpt.painted),
            )
            comparisons.append(comparison)
    return comparisons


def compare_commits(cases: Sequence[Case], other: Version, checkout: Version) -> list[Comparison]:
    """Compares the outcomes that two versions of the source give for each excerpt, edited or not."""
    before, after = (version.label({case.path: case.excerpt for case in cases}) for version in (other, checkout))
    return [
        Comparison(
            video=case.video,
            edit=case.edit,
            before=before[case.path],
            after=after[case.path],
            changes=measure_changes(before[case.path], after[case.path]),
            images=(other.locate_image(case.path), checkout.locate_image(case.path)),
        )
        for case in cases
    ]


def try_rules(
    spans: Mapping[str, Span], sequences: Mapping[str, RealSequence], recipe: AnnotateRecipe
) -> Iterator[rules.Effect]:
    """Yields the effects of the camera rules on each video's clip, cut from the original to match its ground truth."""
    stages = rules.CameraStages(recipe.plan)
    for number, (name, span) in enumerate(spans.items(), 1):
        print(f"Switching off the rules: {number} of {len(spans)}, {name}", file=sys.stderr, flush=True)
        read_truth = sequences[name].ground_truth
        yield from stages.try_rules(name, load_clip(span, recipe.cut), read_truth and read_truth())


if __name__ == "__main__":
    try:
        main()
    except (InputError, OSError) as error:
        sys.exit(str(error))

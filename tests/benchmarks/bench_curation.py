"""Judges each threshold of `curate`: are the labels that it removes less accurate than those that remain?

Each threshold that some clip violates is switched off alone. The training weight that returns is what that threshold
removes. Recordings are sorted by name and dealt alternately into two halves, so that a result can be confirmed on
separate footage. The dataset folder is not changed.
"""

import argparse
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial
from pathlib import Path

import numpy as np

from tests.benchmarks.filmed_versions import name_recordings
from worldreel.curate import select
from worldreel.curate.check import is_beyond, thresholds_of
from worldreel.curate.config import CurateRecipe
from worldreel.curate.verdicts import rules
from worldreel.pipelines import recipes
from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.ground_truth import sources
from worldreel.pipelines.evaluate.labels.curation.errors import LABELS, measure_errors
from worldreel.pipelines.evaluate.labels.curation.weights import SelectionLookup, weigh_pixels
from worldreel.shared import shards
from worldreel.shared.config import load

UNCHANGED = "unchanged"
OTHER_RULES = ("flagged_weight=1", "partial_weight=1", "pixels.soft_weights=false")
"""The options that switch off what lowers weights beside the thresholds."""
_ROUNDING = 1e-6

Sums = dict[tuple[str, str], list[tuple[str, float, float]]]
"""Each clip's video name, mean training weight and mean weighted error, by recipe variant and label."""


def list_variants(folder: str, recipe: CurateRecipe) -> Iterator[tuple[str, CurateRecipe]]:
    """Yields (name, recipe) for the unchanged curation recipe, and for ablations that each turn off one rule.

    Thresholds that no clip of the dataset violates are skipped.
    """
    yield UNCHANGED, recipe
    index = shards.read_index(folder)
    for name, check in recipe.checks:
        for score, thresholds in thresholds_of(check).items():
            for option, value in thresholds:
                if value is not None and is_beyond(rules.column(index, score), option.partition("_")[2], value).any():
                    tree = recipe.model_dump()  # `--set` would also change the thresholds that follow this one
                    tree["checks"][name][score][option] = None
                    yield f"{name}.{score}.{option}", load(CurateRecipe, tree)
    for option in OTHER_RULES:
        yield option.partition("=")[0], load(CurateRecipe, recipe, [option])


def measure(folder: str, readers: sources.Readers, variants: Mapping[str, CurateRecipe]) -> Sums:
    """Curates a dataset with each recipe variant, and weighs the true label errors by its training weights."""
    selections = {}
    for name, recipe in variants.items():
        with tempfile.TemporaryDirectory() as temporary:
            select.curate(folder, recipe.changed(duplicates=None), to=temporary)
            selections[name] = SelectionLookup(temporary)

    sums: Sums = defaultdict(list)
    for clip in shards.read_clips(folder):
        if (ground_truth := sources.read_covering(readers, clip)) is None:
            print(f"{clip.source} has no ground truth, and is left out.")
            continue
        video = sources.match_name(readers, clip.source)
        measured = measure_errors(clip, ground_truth)
        weigh = cache(partial(weigh_pixels, clip, measured=measured))
        for name, verdicts in selections.items():
            verdict = verdicts[clip.id]
            for label, pixel_weights in weigh(verdict.windows).items():
                weights = verdict.sampling_weight * pixel_weights
                sums[name, label].append((video, weights.mean(), (weights * measured[label].errors).mean()))
    return sums


def split_in_halves(videos: Sequence[str], patterns: Sequence[str]) -> list[set[str]]:
    """Splits the videos into two sets, so that the videos of one recording stay together."""
    recordings = name_recordings(videos, patterns)
    ordered = sorted(set(recordings.values()))
    return [{video for video in videos if recordings[video] in ordered[half::2]} for half in (0, 1)]


def tabulate(sums: Sums, halves: Sequence[set[str]]) -> str:
    """Formats a table that compares the error of the labels that each curation rule removes with that of the rest."""
    rows = []
    for name in dict.fromkeys(name for name, _ in sums if name != UNCHANGED):
        rule_rows = []
        for label in LABELS:
            first, second = (_compare(sums, name, label, half) for half in halves)
            if first[0] or second[0]:
                rule_rows.append([name, label, *first, *second])
        rows += rule_rows or [[name, "nothing on its own", *[""] * 8]]
    columns = [f"{half}: {title}" for half in "AB" for title in ("clips", "share removed", "its error", "error kept")]
    return tables.markdown(["rule", "label", *columns], rows)


def _compare(sums: Sums, name: str, label: str, half: set[str]) -> tuple[int, str, str, str]:
    """Returns the table cells for the effect of the curation rule `name` on one label of the videos in `half`.

    They are the number of affected clips, the mean training weight removed, and the errors of the removed and the kept
    labels.
    """
    kept, without_rule = (
        np.reshape([means for video, *means in sums.get((variant, label), ()) if video in half], (-1, 2))
        for variant in (UNCHANGED, name)
    )
    removed = without_rule - kept
    if not (num_clips := int((removed[:, 0] > _ROUNDING).sum())):
        return 0, "", "", ""
    return num_clips, f"{removed[:, 0].mean():.1%}", _format_error(removed), _format_error(kept)


def _format_error(clips: np.ndarray) -> str:
    weight, weighted_error = clips.sum(0)
    return f"{weighted_error / weight:.3f}" if weight > _ROUNDING else "-"


def main(arguments: Sequence[str] | None = None) -> None:
    """Prints, for each curation rule, whether the labels that it removes are less accurate than those that it keeps."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="a dataset folder that `worldreel annotate` wrote")
    parser.add_argument("ground_truth", help="its ground truth, as for `worldreel evaluate labels`")
    parser.add_argument("--recordings", default="", help="patterns, each of which matches the videos of one recording")
    parser.add_argument("--set", action="append", default=[], help="an option of `worldreel curate`")
    args = parser.parse_args(arguments)

    readers = sources.find_ground_truth(args.ground_truth)
    halves = split_in_halves(list(readers), args.recordings.split())
    variants = dict(list_variants(str(args.folder), recipes.curate_recipe("default", args.set)))
    print(tabulate(measure(str(args.folder), readers, variants), halves))


if __name__ == "__main__":
    main()

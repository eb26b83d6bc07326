"""How well `curate` tells right labels from wrong ones on filmed footage, also with each recording left out of its own thresholds.

Thirty clips have too few errors to calibrate on. `--variant` annotates the same sequences again: reversed and from another
start, at a lower rate, or with weaker settings. DATA is as for `bench_filmed`.
"""

import argparse
import fnmatch
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa
from scipy import stats

from curate import measure
from curate.config import CurateRecipe
from curate.verdicts import rules
from curate.verdicts.quality import quality
from pipelines.evaluate import tables
from pipelines.evaluate.ground_truth import filmed, layouts
from pipelines.evaluate.ground_truth.truth import GroundTruth, OnDemand
from pipelines.evaluate.labels.compare import compare
from pipelines.evaluate.labels.right import FILMED
from shared import files, video
from shared.config import load
from shared.shards import codecs
from shared.shards.index import INDEX, SCORE
from shared.shards.selection import LABELS
from tests.benchmarks import bench_filmed

VARIANTS = {
    "plain": "",
    "reversed": "cut.frames=25",
    "slow": "cut.fps=3 cut.frames=17 cut.min_frames=9",
    "sparse": "depth.every=48 motion.every=16",
    "no-objects": "motion.objects=none",
}
"""Options of the recipe. The last two need a recipe with networks."""
MAX_IMAGES = 300
REVERSED = "-reversed"
"""The end of the name of a sequence that plays backwards."""
CALIBRATED = {"depth": ("held_out", "depth_held_out"), "dynamic": ("mask", "mask_held_out")}
"""Label -> the check and the score whose upper threshold was chosen on filmed clips."""
REJECTION_COST = 2.0
"""How many times as bad it is to lose a share of the right labels as to trust the same share of the wrong ones."""
COLUMNS = ("clips", "right labels trusted", "wrong labels trusted", "AUC", "quality and flow")


@dataclass(frozen=True, kw_only=True)
class Case:
    """One clip with ground truth."""

    recording: str
    labels: Mapping[str, bool]
    """Whether each label that has ground truth is right."""
    is_right: bool
    scores: Mapping[str, float]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder of videos with ground truth")
    parser.add_argument("--run", type=Path, action="append", default=[], help="an annotated run of these videos")
    parser.add_argument("--variant", choices=VARIANTS, action="append", default=[], help="a run to make first")
    parser.add_argument("--recipe", default="light", help="the recipe of the variants")
    parser.add_argument("--set", action="append", default=[], help="its options, separated by blanks")
    parser.add_argument("--inline", action="store_true", help="as for `worldreel annotate`")
    parser.add_argument("--static", default="", help="patterns of further sequences in which nothing moves")
    parser.add_argument("--together", default="", help="patterns of sequences; those of one are one recording")
    asked = parser.parse_args(arguments)
    if not asked.run and not asked.variant:
        parser.error("name at least one --run or --variant")
    forwards, runs = layouts.find(asked.data), list(asked.run)
    backwards = {name + REVERSED: reverse(sequence) for name, sequence in forwards.items()}
    for name in asked.variant:
        options = ["cut.max_clips_per_shot=1", *asked.set, *filter(None, [VARIANTS[name]])]
        settings = argparse.Namespace(**vars(asked) | {"set": options, "images": MAX_IMAGES})
        folder = bench_filmed.BUILD / "verdicts" / f"{Path(asked.recipe).stem}-{name}"
        runs.append(bench_filmed.annotate(backwards if name == "reversed" else forwards, folder, settings))
    static = [
        name + end for name in layouts.match_names(list(forwards), asked.static.split()) for end in ("", REVERSED)
    ]
    together = asked.together.split()
    print(report({str(run): list(read_cases(run, forwards | backwards, static, together)) for run in runs}))


@dataclass(frozen=True, kw_only=True, eq=False)
class Reversed(filmed.Filmed):
    """A sequence that plays backwards."""

    forwards: filmed.Filmed

    def write_video(self, folder: Path, max_images: int) -> Path:
        original = self.forwards.write_video(folder, max_images)
        probed, path = video.probe(str(original)), folder / f"{self.name}.mp4"
        rgb = np.stack([frame for _, frame in itertools.islice(video.frames(probed), max_images)])
        files.write_whole(path, codecs.encode_rgb(rgb[::-1], probed.fps))
        original.unlink()
        return path


def reverse(sequence: filmed.Filmed) -> Reversed:
    """The first `MAX_IMAGES` frames of a sequence backwards, with their ground truth. True flow and scene flow are left out."""

    def read_truth() -> GroundTruth:
        truth = sequence.ground_truth() if sequence.ground_truth else GroundTruth(frames=())
        frames = range(min(len(truth.frames), MAX_IMAGES))
        labels = {}
        for name in ("world_from_cam", "intrinsics", "depth", "dynamic", "track", "track_px"):
            label = getattr(truth, name)
            labels[name] = OnDemand(
                label.__getitem__, {new: old for new, old in enumerate(frames[::-1]) if old in label}
            )
        return GroundTruth(frames=frames, size=truth.size, static=truth.static, **labels)

    return Reversed(name=sequence.name + REVERSED, ground_truth=read_truth, forwards=sequence)


def read_cases(
    run: Path, sequences: Mapping[str, filmed.Filmed], static: Sequence[str], together: Sequence[str]
) -> Iterator[Case]:
    rows, _ = filmed.match_rows(run, sequences)
    for name, clip, truth in filmed.read_clips(run, rows, sequences, static):
        if FILMED.has_ground_truth(errors := compare(clip, truth)):
            labels, name = FILMED.labels(errors), name.removesuffix(REVERSED)
            yield Case(
                recording=next((pattern for pattern in together if fnmatch.fnmatchcase(name, pattern)), name),
                labels={label: is_right for label, is_right in labels.items() if label in LABELS},
                is_right=all(labels.values()),
                scores={**measure.scores(clip), **clip.scores},
            )


def report(runs: Mapping[str, Sequence[Case]]) -> str:
    """The figures with the default thresholds, and with thresholds that were chosen without the clip's own recording."""
    cases = [case for of_run in runs.values() for case in of_run]
    trusted, qualities = judge(cases, CurateRecipe())
    rows = [("all, default thresholds", *figures(cases, trusted, qualities))]
    recordings = np.array([case.recording for case in cases])
    for recording in np.unique(recordings):
        recipe = load(CurateRecipe, {}, choose_thresholds([case for case in cases if case.recording != recording]))
        own = np.flatnonzero(recordings == recording).tolist()
        trusted[own], qualities[own] = judge([cases[row] for row in own], recipe)
    rows.append(("all, each recording left out", *figures(cases, trusted, qualities)))
    names = np.array([name for name, of_run in runs.items() for _ in of_run])
    for name, of_run in runs.items():
        rows.append((f"{name}, left out", *figures(of_run, trusted[names == name], qualities[names == name])))
    heading = f"{len(cases)} clips of {len(set(recordings))} recordings, {sum(case.is_right for case in cases)} right"
    return f"{heading}\n\n{tables.markdown(COLUMNS, rows)}\n\nChosen on all: {' '.join(choose_thresholds(cases))}"


def choose_thresholds(cases: Sequence[Case]) -> list[str]:
    """For each score of `CALIBRATED`, the option with the lowest cost among the labels that no other score rejects."""
    is_right = np.array([ok for case in cases for ok in case.labels.values()])
    gains = {True: REJECTION_COST / max(is_right.sum(), 1), False: -1 / max((~is_right).sum(), 1)}
    options = []
    for label, (check, score) in CALIBRATED.items():
        trusted = judge(cases, load(CurateRecipe, {}, [f"checks.{check}.{score}=null"]))[0][:, LABELS.index(label)]
        known = [case for case, ok in zip(cases, trusted) if ok and label in case.labels and score in case.scores]
        scores = np.array([case.scores[score] for case in known])
        if len(values := np.unique(scores)) > 1:
            between = np.append((values[1:] + values[:-1]) / 2, values[-1] + 1e-3)
            gain = (scores <= between[:, None]) @ np.array([gains[case.labels[label]] for case in known])
            options.append(f"checks.{check}.{score}.fail_above={between[gain.argmax()]:.4f}")
    return options


def judge(cases: Sequence[Case], recipe: CurateRecipe) -> tuple[np.ndarray, np.ndarray]:
    """Whether each label of each clip is trusted, and the quality of each clip."""
    facts: dict[str, object] = {"status": "annotated", "num_frames": recipe.min_frames}
    facts["annotators"] = dict.fromkeys(("flow", "cameras", "depth", "motion"), "")
    names = sorted({SCORE + name for case in cases for name in case.scores})
    rows = [facts | {SCORE + name: value for name, value in case.scores.items()} for case in cases]
    table = pa.Table.from_pylist(rows, pa.schema([*INDEX, *((name, pa.float32()) for name in names)]))
    judged = rules.judge(table, recipe)
    return judged.trusted(recipe.keep), quality(judged, recipe)


def figures(cases: Sequence[Case], trusted: np.ndarray, qualities: np.ndarray) -> list[str]:
    """The cells of `COLUMNS`. The last is the rank correlation of the quality and the mean flow among right clips."""
    pairs = [(ok, row[LABELS.index(label)]) for case, row in zip(cases, trusted) for label, ok in case.labels.items()]
    is_right, is_trusted = np.array(pairs).T
    counts = [f"{is_trusted[side].sum()} of {side.sum()}" for side in (is_right, ~is_right)]
    right, flow = np.array([case.is_right for case in cases]), np.array([case.scores["flow_px"] for case in cases])
    auc = np.mean(0.5 + np.sign(qualities[right, None] - qualities[~right]) / 2)
    return [*counts, f"{auc:.2f}", f"{stats.spearmanr(qualities[right], flow[right])[0]:.2f}"]


if __name__ == "__main__":
    main()

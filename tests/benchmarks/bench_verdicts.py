"""How well `curate` tells right labels from wrong ones on filmed footage, also with each recording left out of its own thresholds.

Thirty clips have too few errors to calibrate on. `--variant` annotates the same sequences again with weaker settings, at other
rates and sizes, or further into the video. DATA is as for `bench_filmed`.
"""

import argparse
import fnmatch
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
from pipelines.evaluate.labels.compare import compare
from pipelines.evaluate.labels.right import FILMED
from shared.config import load
from shared.shards.index import INDEX, SCORE
from shared.shards.selection import LABELS
from tests.benchmarks import bench_filmed

VARIANTS = {
    "embedded": ("embedded", "cut.max_clips_per_shot=1"),
    "later": ("embedded", "cut.frames=25 cut.max_clips_per_shot=3"),
    "slow": ("embedded", "cut.fps=4 cut.max_clips_per_shot=1"),
    "small": ("embedded", "cut.height=144 cut.width=224 cut.max_clips_per_shot=1"),
    "sparse": ("light", "depth.every=48 motion.every=8 cut.max_clips_per_shot=1"),
    "no-objects": ("light", "motion.objects=none cut.max_clips_per_shot=1"),
}
"""A recipe and its options."""
CALIBRATED = {"depth": ("held_out", "depth_held_out"), "dynamic": ("mask", "mask_lost")}
"""Label -> the check and the score whose upper threshold was chosen on filmed clips."""
COLUMNS = ("thresholds", "right labels trusted", "wrong labels trusted", "AUC", "quality and flow")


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
    parser.add_argument("--light", default="", help="further options of the variants of `light`, separated by blanks")
    parser.add_argument("--static", default="", help="patterns of further sequences in which nothing moves")
    parser.add_argument("--together", default="", help="patterns of sequences; those of one are one recording")
    asked = parser.parse_args(arguments)
    if not asked.run and not asked.variant:
        parser.error("name at least one --run or --variant")
    sequences = layouts.find(asked.data)
    static = layouts.match_names(list(sequences), asked.static.split())
    runs = list(asked.run)
    for name in asked.variant:
        recipe, options = VARIANTS[name]
        texts = [options, asked.light] if recipe == "light" and asked.light else [options]
        settings = argparse.Namespace(recipe=recipe, set=texts, images=300, inline=False)
        runs.append(bench_filmed.annotate(sequences, bench_filmed.BUILD / "verdicts" / name, settings))
    print(report([case for run in runs for case in read_cases(run, sequences, static, asked.together.split())]))


def read_cases(
    run: Path, sequences: Mapping[str, filmed.Filmed], static: Sequence[str], together: Sequence[str]
) -> Iterator[Case]:
    rows, _ = filmed.match_rows(run, sequences)
    for name, clip, truth in filmed.read_clips(run, rows, sequences, static):
        if FILMED.has_ground_truth(errors := compare(clip, truth)):
            labels = FILMED.labels(errors)
            yield Case(
                recording=next((pattern for pattern in together if fnmatch.fnmatchcase(name, pattern)), name),
                labels={label: is_right for label, is_right in labels.items() if label in LABELS},
                is_right=all(labels.values()),
                scores={**measure.scores(clip), **clip.scores},
            )


def report(cases: Sequence[Case]) -> str:
    """The figures with the default thresholds, and with thresholds that were chosen without the clip's own recording."""
    trusted, qualities = judge(cases, CurateRecipe())
    rows = [("default", *figures(cases, trusted, qualities))]
    recordings = np.array([case.recording for case in cases])
    for recording in np.unique(recordings):
        recipe = load(CurateRecipe, {}, choose_thresholds([case for case in cases if case.recording != recording]))
        own = np.flatnonzero(recordings == recording).tolist()
        trusted[own], qualities[own] = judge([cases[row] for row in own], recipe)
    rows.append(("each recording left out", *figures(cases, trusted, qualities)))
    heading = f"{len(cases)} clips of {len(set(recordings))} recordings, {sum(case.is_right for case in cases)} right"
    return f"{heading}\n\n{tables.markdown(COLUMNS, rows)}\n\nChosen on all: {' '.join(choose_thresholds(cases))}"


def choose_thresholds(cases: Sequence[Case]) -> list[str]:
    """For each score of `CALIBRATED`, the option that trusts the largest share of right labels less that of wrong ones."""
    options = []
    for label, (check, score) in CALIBRATED.items():
        known = [case for case in cases if label in case.labels and score in case.scores]
        right, wrong = ([case.scores[score] for case in known if case.labels[label] == side] for side in (True, False))
        values = np.unique([*right, *wrong])
        if right and wrong and len(values) > 1:
            between = (values[1:] + values[:-1])[:, None] / 2
            gain = (np.array(right) <= between).mean(axis=1) - (np.array(wrong) <= between).mean(axis=1)
            options.append(f"checks.{check}.{score}.fail_above={between[gain.argmax(), 0]:.4f}")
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

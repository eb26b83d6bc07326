"""Chooses thresholds of `curate` on synthetic errors, and counts how well its verdicts hold on real footage.

`--rendered N` adds errors of random kinds and sizes to the depth, masks and scene flow of N scenes with a jointed body.
It prints the thresholds that tell right from wrong best, and how well the quality estimates the probability that a clip
is right. Two defaults differ from those thresholds on purpose. `depth_held_out` is stricter (0.16, not 0.19), because a
real network repeats its errors in all frames, so wrong real depth scores less. `size_error` is looser (0.7, not 0.43),
because more real clips would lose their motion, for which there is no ground truth.

DATA is as for `bench_filmed`. `--variant` annotates its sequences again: reversed and from another start, at a lower
rate, or with weaker settings.
"""

import argparse
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
import torch
from scipy import stats

from tests.benchmarks import bench_filmed
from tests.support import jointed
from tests.support.labeling import bare, label
from worldreel.curate import measure
from worldreel.curate.config import CurateRecipe
from worldreel.curate.verdicts import rules
from worldreel.curate.verdicts.quality import quality
from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.ground_truth import filmed, layouts
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth, LazyFrames
from worldreel.pipelines.evaluate.labels.compare import compare
from worldreel.pipelines.evaluate.labels.criteria import REAL
from worldreel.shared import camera, files, video
from worldreel.shared.clip import AnnotatedClip, RawDepth
from worldreel.shared.config import load
from worldreel.shared.geometry import warp
from worldreel.shared.shards import codecs
from worldreel.shared.shards.index import INDEX, SCORE
from worldreel.shared.shards.selection import LABELS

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
CALIBRATED = {
    "depth": ("held_out", "depth_held_out"),
    "dynamic": ("mask", "mask_error"),
    "scene_flow": ("body_size", "size_error"),
}
"""Label -> the check and the score whose upper threshold is chosen on synthetic errors."""
ERRORS_PER_LABEL = 4
"""Of each synthetic scene."""
REJECTION_COST = 2.0
"""How many times as bad it is to lose a share of the right labels as to trust the same share of the wrong ones."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """One clip with ground truth."""

    labels: Mapping[str, bool]
    """Whether each label that has ground truth is right."""
    is_right: bool
    scores: Mapping[str, float]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, nargs="?", help="a folder of videos with ground truth")
    parser.add_argument("--run", type=Path, action="append", default=[], help="an annotated folder of these videos")
    parser.add_argument("--variant", choices=VARIANTS, action="append", default=[], help="a run to make first")
    parser.add_argument("--recipe", default="light", help="the recipe of the variants")
    parser.add_argument("--set", action="append", default=[], help="its options, separated by blanks")
    parser.add_argument("--inline", action="store_true", help="as for `worldreel annotate`")
    parser.add_argument("--static", default="", help="patterns of further sequences in which nothing moves")
    parser.add_argument("--rendered", type=int, default=0, help="the number of rendered scenes")
    asked = parser.parse_args(arguments)
    if asked.rendered:
        print(calibrate([case for seed in range(asked.rendered) for case in render_cases(seed)]))
    if asked.rendered and asked.data is None:
        return
    if asked.data is None or not (asked.run or asked.variant):
        parser.error("give --rendered, or DATA and at least one --run or --variant")
    forwards = layouts.find(asked.data)
    runs = list(asked.run)
    backwards = {name + REVERSED: reverse(sequence) for name, sequence in forwards.items()}
    for name in asked.variant:
        options = ["cut.max_clips_per_shot=1", *asked.set, *filter(None, [VARIANTS[name]])]
        settings = argparse.Namespace(**vars(asked) | {"set": options, "images": MAX_IMAGES})
        folder = bench_filmed.BUILD / "verdicts" / f"{Path(asked.recipe).stem}-{name}"
        runs.append(bench_filmed.annotate(backwards if name == "reversed" else forwards, folder, settings))
    static = [
        name + end for name in layouts.match_names(list(forwards), asked.static.split()) for end in ("", REVERSED)
    ]
    print(report({str(run): list(read_cases(run, forwards | backwards, static)) for run in runs}))


@dataclass(frozen=True, kw_only=True, eq=False)
class Reversed(filmed.RealSequence):
    """A sequence that plays backwards."""

    forwards: filmed.RealSequence


@bench_filmed.write_video.register
def _write_reversed(sequence: Reversed, folder: Path, max_images: int) -> Path:
    original = bench_filmed.write_video(sequence.forwards, folder, max_images)
    probed = video.probe(str(original))
    path = folder / f"{sequence.name}.mp4"
    rgb = np.stack([frame for _, frame in itertools.islice(video.frames(probed), max_images)])
    files.write_whole(path, codecs.encode_rgb(rgb[::-1], probed.fps))
    original.unlink()
    return path


def reverse(sequence: filmed.RealSequence) -> Reversed:
    """The first `MAX_IMAGES` frames of a sequence backwards, with their ground truth.

    True flow and scene flow are left out.
    """

    def read_truth() -> GroundTruth:
        truth = sequence.ground_truth() if sequence.ground_truth else GroundTruth(frames=())
        frames = range(min(len(truth.frames), MAX_IMAGES))
        labels = {}
        for name in ("world_from_cam", "intrinsics", "depth", "dynamic", "track", "track_px"):
            label = getattr(truth, name)
            labels[name] = LazyFrames(
                label.__getitem__, {new: old for new, old in enumerate(frames[::-1]) if old in label}
            )
        return GroundTruth(frames=frames, size=truth.size, static=truth.static, **labels)

    return Reversed(name=sequence.name + REVERSED, ground_truth=read_truth, forwards=sequence)


def read_cases(run: Path, sequences: Mapping[str, filmed.RealSequence], static: Sequence[str]) -> Iterator[Case]:
    rows, _ = filmed.match_rows(run, sequences)
    for _, clip, truth in filmed.read_clips(run, rows, sequences, static):
        if REAL.has_ground_truth(errors := compare(clip, truth)):
            labels = REAL.labels(errors)
            yield Case(
                labels={label: is_right for label, is_right in labels.items() if label in LABELS},
                is_right=all(labels.values()),
                scores={**measure.scores(clip), **clip.scores},
            )


def render_cases(seed: int) -> Iterator[Case]:
    """One scene with errors of its depth, masks or scene flow.

    Every second scene has the flow of DIS, the others exact flow.
    """
    scene = jointed.scene(seed, height=128, width=192)
    rng = np.random.default_rng(seed)
    truth = scene.clip
    clip = truth.with_(depth=replace(truth.depth, confidence=np.ones_like(truth.depth.z)))
    if seed % 2:
        clip = clip.with_(flow=label(bare(truth), until="flow").flow)
    for _ in range(ERRORS_PER_LABEL):
        masks = wrong_masks(scene, rng)
        both, either = ((one).sum((1, 2)) for one in (masks & truth.motion.dynamic, masks | truth.motion.dynamic))
        errors = {"dynamic.jaccard": float(np.mean((both + 1) / (either + 1)))}
        motion = replace(clip.motion, dynamic=masks, scene_flow=clip.motion.scene_flow * masks[:-1, ..., None])
        yield rendered_case(clip.with_(motion=motion), errors)
        moved = at_wrong_distance(clip, rng)
        valid = moved.motion.scene_flow_valid & truth.motion.dynamic[:-1]
        found = moved.motion.scene_flow[valid]
        true = truth.motion.scene_flow[valid]
        error = np.linalg.norm(found - true, axis=1).sum() / np.linalg.norm(true, axis=1).sum()
        yield rendered_case(moved, {"track.scene_flow_error": float(error)})
        aligned = label(clip.with_(depth=None, raw_depth=wrong_network(truth, rng)), until="alignment")
        ratio = aligned.depth.z / truth.depth.z
        yield rendered_case(aligned, {"depth.median.abs_rel": float(np.abs(ratio / np.median(ratio) - 1).mean())})


def rendered_case(clip: AnnotatedClip, errors: Mapping[str, float]) -> Case:
    labels = REAL.labels(errors)
    return Case(labels=labels, is_right=all(labels.values()), scores={**measure.scores(clip), **clip.scores})


def wrong_network(truth: AnnotatedClip, rng: np.random.Generator) -> RawDepth:
    """The depth of every eighth frame with a smooth error, of which a random share is the same in all frames."""
    frames = list(range(0, len(truth.rgb), 8))
    size = rng.uniform(0, 0.35)
    stays = rng.uniform(0, 1)
    fields = np.stack([cv2.resize(rng.normal(size=(4, 6)), truth.shape[:0:-1]) for _ in range(len(frames) + 1)])
    z = truth.depth.z[frames] * np.exp(size * (np.sqrt(stays) * fields[0] + np.sqrt(1 - stays) * fields[1:]))
    return RawDepth.of_frames(z.astype(np.float32), frames, len(truth.rgb), metric=True, source="network")


def wrong_masks(scene: jointed.Scene, rng: np.random.Generator) -> np.ndarray:
    """What a segmenter makes of the body: it misses some parts and takes in patches of the room, both for a few
    frames."""
    frames, height, width = scene.clip.shape
    strength = rng.uniform(0, 1)
    lasts = int(rng.integers(2, 9))
    is_missed = rng.random((frames, len(scene.world.instances))) < 0.7 * strength * rng.random()
    grown_px = rng.exponential(0.08 * height * strength * rng.random(), (frames, 4, 6)).astype(np.float32)
    masks = []
    for t, (hits, true) in enumerate(zip(scene.hits, scene.clip.motion.dynamic)):
        apart_px = cv2.distanceTransform((~true).view(np.uint8), cv2.DIST_L2, 3)
        taken = ~true & (apart_px < cv2.resize(grown_px[t // lasts], (width, height)))
        masks.append(taken | (true & ~is_missed[t // lasts][hits.body]))
    return np.stack(masks)


def at_wrong_distance(clip: AnnotatedClip, rng: np.random.Generator) -> AnnotatedClip:
    """The body's distance drifts, sways or flickers. Its scene flow follows the clip's flow to the wrong depth."""
    frames = clip.shape[0]
    dynamic = clip.motion.dynamic
    speeds = cv2.GaussianBlur(rng.normal(size=(frames, 1)), (1, 0), 0, sigmaY=rng.choice((0.3, 2, 8)))[:, 0]
    drift = (speeds / np.abs(speeds).mean() * np.exp(rng.uniform(np.log(0.001), np.log(0.05)))).cumsum()
    factors = np.exp(drift - drift.mean())[:, None, None]
    poses, intrinsics = (torch.tensor(one) for one in (clip.cameras.world_from_cam, clip.cameras.intrinsics))
    true_end = torch.tensor(clip.pointmap()[:-1] + clip.motion.scene_flow).double()
    z_end = camera.transform(camera.invert(poses[1:])[:, None, None], true_end)[..., 2] * torch.tensor(factors[1:])
    forward = torch.tensor(clip.flow.forward)
    backward = torch.tensor(clip.flow.backward)
    end = camera.unproject(warp.targets(forward).double(), z_end, intrinsics[1:, None, None])
    z = np.where(dynamic, clip.depth.z * factors, clip.depth.z).astype(np.float32)
    clip = clip.with_(depth=replace(clip.depth, z=z))
    steps = camera.transform(poses[1:, None, None], end).float().numpy() - clip.pointmap()[:-1]
    valid = ~dynamic[:-1] | warp.cycle_ok(forward, backward).numpy()
    return clip.with_(motion=replace(clip.motion, scene_flow=steps * dynamic[:-1, ..., None], scene_flow_valid=valid))


def calibrate(cases: Sequence[Case]) -> str:
    """The verdicts of the default thresholds, the share of right clips at each quality, and the best thresholds."""
    qualities = judge(cases, CurateRecipe())[1]
    is_right = np.array([case.is_right for case in cases])
    fifths = np.minimum(qualities * 5, 4).astype(int)
    rows = [(f"from {k / 5}", f"{is_right[fifths == k].sum()} of {(fifths == k).sum()}") for k in range(5)]
    table = tables.markdown(("quality", "right clips"), rows)
    return f"{report({'rendered': cases})}\n\n{table}\n\nBest on these: {' '.join(choose_thresholds(cases))}"


def report(runs: Mapping[str, Sequence[Case]]) -> str:
    """The figures of each run, with the default thresholds."""
    rows = []
    for name, cases in runs.items():
        trusted, qualities = judge(cases, CurateRecipe())
        for label_name, is_trusted in zip(LABELS, trusted.T):
            pairs = [(case.labels[label_name], ok) for case, ok in zip(cases, is_trusted) if label_name in case.labels]
            if pairs:
                rows.append((name, label_name, *count(*np.array(pairs).T), "", ""))
        right = np.array([case.is_right for case in cases])
        auc = np.mean(0.5 + np.sign(qualities[right, None] - qualities[~right]) / 2)
        flow = np.array([case.scores["flow_px"] for case in cases])
        rank = stats.spearmanr(qualities[right], flow[right])[0]
        rows.append((name, "whole clips", *count(right, trusted.all(1)), f"{auc:.2f}", f"{rank:.2f}"))
    return tables.markdown(("run", "label", "right trusted", "wrong trusted", "AUC", "quality and flow"), rows)


def count(is_right: np.ndarray, is_trusted: np.ndarray) -> list[str]:
    return [f"{is_trusted[side].sum()} of {side.sum()}" for side in (is_right, ~is_right)]


def choose_thresholds(cases: Sequence[Case]) -> list[str]:
    """For each score of `CALIBRATED`, the option with the lowest cost among the labels that no other score rejects."""
    is_right = np.array([ok for case in cases for ok in case.labels.values()])
    gains = {True: REJECTION_COST / max(is_right.sum(), 1), False: -1 / max((~is_right).sum(), 1)}
    options = []
    for name, (check, score) in CALIBRATED.items():
        trusted = judge(cases, load(CurateRecipe, {}, [f"checks.{check}.{score}=null"]))[0][:, LABELS.index(name)]
        known = [case for case, ok in zip(cases, trusted) if ok and name in case.labels and score in case.scores]
        scores = np.array([case.scores[score] for case in known])
        if len(values := np.unique(scores)) > 1:
            between = np.append((values[1:] + values[:-1]) / 2, values[-1] + 1e-3)
            gain = (scores <= between[:, None]) @ np.array([gains[case.labels[name]] for case in known])
            options.append(f"checks.{check}.{score}.fail_above={between[gain.argmax()]:.4f}")
    return options


def judge(cases: Sequence[Case], recipe: CurateRecipe) -> tuple[np.ndarray, np.ndarray]:
    """Whether each label of each clip passes its checks, and the quality of each clip."""
    facts: dict[str, object] = {"status": "annotated", "num_frames": recipe.min_frames}
    facts["annotators"] = dict.fromkeys(("flow", "cameras", "depth", "motion"), "")
    names = sorted({SCORE + name for case in cases for name in case.scores})
    rows = [facts | {SCORE + name: value for name, value in case.scores.items()} for case in cases]
    table = pa.Table.from_pylist(rows, pa.schema([*INDEX, *((name, pa.float32()) for name in names)]))
    judged = rules.judge(table, recipe)
    return judged.is_usable(), quality(judged, recipe)


if __name__ == "__main__":
    main()

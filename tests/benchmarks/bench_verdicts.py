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
from worldreel.curate.verdicts.quality import quality, reject_accumulated_errors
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
"""The number of corrupted versions of each label of a synthetic scene."""
REJECTION_COST = 2.0
"""How many times as bad it is to lose a share of the right labels as to trust the same share of the wrong ones."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """A clip's curation scores, and whether its labels are right according to ground truth."""

    labels: Mapping[str, bool]
    """Whether each label that has ground truth is right."""
    is_right: bool
    scores: Mapping[str, float]


def main(arguments: Sequence[str] | None = None) -> None:
    """Calibrates curation thresholds on synthetic errors, or reports how well the defaults judge real footage."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, nargs="?", help="a folder of videos with ground truth")
    parser.add_argument("--run", type=Path, action="append", default=[], help="an annotated folder of these videos")
    parser.add_argument("--variant", choices=VARIANTS, action="append", default=[], help="a run to make first")
    parser.add_argument("--recipe", default="light", help="the recipe of the variants")
    parser.add_argument("--set", action="append", default=[], help="its options, separated by blanks")
    parser.add_argument("--inline", action="store_true", help="as for `worldreel annotate`")
    parser.add_argument("--static", default="", help="patterns of further sequences in which nothing moves")
    parser.add_argument("--rendered", type=int, default=0, help="the number of rendered scenes")
    args = parser.parse_args(arguments)

    if args.rendered:
        print(calibrate([case for seed in range(args.rendered) for case in render_cases(seed)]))
    if args.rendered and args.data is None:
        return
    if args.data is None or not (args.run or args.variant):
        parser.error("give --rendered, or DATA and at least one --run or --variant")

    forwards = layouts.find(args.data)
    runs = list(args.run)
    backwards = {name + REVERSED: reverse(sequence) for name, sequence in forwards.items()}
    for name in args.variant:
        options = ["cut.max_clips_per_shot=1", *args.set, *filter(None, [VARIANTS[name]])]
        settings = argparse.Namespace(**vars(args) | {"set": options, "images": MAX_IMAGES})
        folder = bench_filmed.BUILD / "verdicts" / f"{Path(args.recipe).stem}-{name}"
        runs.append(bench_filmed.annotate(backwards if name == "reversed" else forwards, folder, settings))

    static = [name + end for name in layouts.match_names(list(forwards), args.static.split()) for end in ("", REVERSED)]
    print(report({str(run): list(read_cases(run, forwards | backwards, static)) for run in runs}))


@dataclass(frozen=True, kw_only=True, eq=False)
class Reversed(filmed.RealSequence):
    """A sequence that plays backwards."""

    forwards: filmed.RealSequence


@bench_filmed.write_video.register
def _write_reversed(sequence: Reversed, folder: Path, max_images: int) -> Path:
    """Writes the first frames of the original sequence as a video that plays backwards, and returns its path."""
    original = bench_filmed.write_video(sequence.forwards, folder, max_images)
    probed = video.probe(str(original))
    path = folder / f"{sequence.name}.mp4"
    rgb = np.stack([frame for _, frame in itertools.islice(video.frames(probed), max_images)])
    files.write_whole(path, codecs.encode_rgb(rgb[::-1], probed.fps))
    original.unlink()
    return path


def reverse(sequence: filmed.RealSequence) -> Reversed:
    """Reverses the first `MAX_IMAGES` frames of a sequence and their ground truth, without flow and scene flow."""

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
    """Yields the curation scores and the correctness of the labels, for each clip of a dataset with ground truth."""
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
    """Renders a scene, and yields scored versions of it with random errors in the masks, scene flow or depth.

    Odd seeds use optical flow estimated by DIS, and even seeds the exact flow.
    """
    scene = jointed.scene(seed, height=128, width=192)
    rng = np.random.default_rng(seed)
    truth = scene.clip
    clip = truth.with_(depth=replace(truth.depth, confidence=np.ones_like(truth.depth.z)))
    if seed % 2:
        clip = clip.with_(flow=label(bare(truth), until="flow").flow)

    for _ in range(ERRORS_PER_LABEL):
        masks = wrong_masks(scene, rng)
        intersection, union = (
            (mask).sum((1, 2)) for mask in (masks & truth.motion.dynamic, masks | truth.motion.dynamic)
        )
        errors = {"dynamic.jaccard": float(np.mean((intersection + 1) / (union + 1)))}
        motion = replace(clip.motion, dynamic=masks, scene_flow=clip.motion.scene_flow * masks[:-1, ..., None])
        yield rendered_case(clip.with_(motion=motion), errors)

        moved = at_wrong_distance(clip, rng)
        valid = moved.motion.scene_flow_valid & truth.motion.dynamic[:-1]
        wrong_flow = moved.motion.scene_flow[valid]
        true_flow = truth.motion.scene_flow[valid]
        error = np.linalg.norm(wrong_flow - true_flow, axis=1).sum() / np.linalg.norm(true_flow, axis=1).sum()
        yield rendered_case(moved, {"track.scene_flow_error": float(error)})

        aligned = label(clip.with_(depth=None, raw_depth=wrong_network(truth, rng)), until="alignment")
        ratio = aligned.depth.z / truth.depth.z
        yield rendered_case(aligned, {"depth.median.abs_rel": float(np.abs(ratio / np.median(ratio) - 1).mean())})


def rendered_case(clip: AnnotatedClip, errors: Mapping[str, float]) -> Case:
    labels = REAL.labels(errors)
    return Case(labels=labels, is_right=all(labels.values()), scores={**measure.scores(clip), **clip.scores})


def wrong_network(truth: AnnotatedClip, rng: np.random.Generator) -> RawDepth:
    """Simulates a depth network on every eighth frame, with a smooth error that is partly the same in all frames."""
    frames = list(range(0, len(truth.rgb), 8))
    error_size = rng.uniform(0, 0.35)
    constant_share = rng.uniform(0, 1)
    fields = np.stack([cv2.resize(rng.normal(size=(4, 6)), truth.shape[:0:-1]) for _ in range(len(frames) + 1)])
    z = truth.depth.z[frames] * np.exp(
        error_size * (np.sqrt(constant_share) * fields[0] + np.sqrt(1 - constant_share) * fields[1:])
    )
    return RawDepth.of_frames(z.astype(np.float32), frames, len(truth.rgb), metric=True, source="network")


def wrong_masks(scene: jointed.Scene, rng: np.random.Generator) -> np.ndarray:
    """Simulates faulty masks of a moving figure, which miss body parts and spill into the background.

    Each error lasts for a few frames.
    """
    frames, height, width = scene.clip.shape
    strength = rng.uniform(0, 1)
    duration = int(rng.integers(2, 9))
    is_missed = rng.random((frames, len(scene.world.instances))) < 0.7 * strength * rng.random()
    grown_px = rng.exponential(0.08 * height * strength * rng.random(), (frames, 4, 6)).astype(np.float32)

    masks = []
    for t, (hits, true_mask) in enumerate(zip(scene.hits, scene.clip.motion.dynamic)):
        distance_px = cv2.distanceTransform((~true_mask).view(np.uint8), cv2.DIST_L2, 3)
        spilled = ~true_mask & (distance_px < cv2.resize(grown_px[t // duration], (width, height)))
        masks.append(spilled | (true_mask & ~is_missed[t // duration][hits.body]))
    return np.stack(masks)


def at_wrong_distance(clip: AnnotatedClip, rng: np.random.Generator) -> AnnotatedClip:
    """Returns a copy of a clip in which the depth of the dynamic pixels drifts, sways or flickers.

    Their scene flow is recomputed from the optical flow and the wrong depth, so the labels still agree with each other.
    """
    frames = clip.shape[0]
    dynamic = clip.motion.dynamic
    speeds = cv2.GaussianBlur(rng.normal(size=(frames, 1)), (1, 0), 0, sigmaY=rng.choice((0.3, 2, 8)))[:, 0]
    drift = (speeds / np.abs(speeds).mean() * np.exp(rng.uniform(np.log(0.001), np.log(0.05)))).cumsum()
    factors = np.exp(drift - drift.mean())[:, None, None]

    # Find where each point lands in the next frame, at that frame's wrong depth.
    poses, intrinsics = (torch.tensor(array) for array in (clip.cameras.world_from_cam, clip.cameras.intrinsics))
    true_end = torch.tensor(clip.pointmap()[:-1] + clip.motion.scene_flow).double()
    z_end = camera.transform(camera.invert(poses[1:])[:, None, None], true_end)[..., 2] * torch.tensor(factors[1:])
    forward = torch.tensor(clip.flow.forward)
    backward = torch.tensor(clip.flow.backward)
    end = camera.unproject(warp.targets(forward).double(), z_end, intrinsics[1:, None, None])

    z = np.where(dynamic, clip.depth.z * factors, clip.depth.z).astype(np.float32)
    clip = clip.with_(depth=replace(clip.depth, z=z))
    scene_flow = camera.transform(poses[1:, None, None], end).float().numpy() - clip.pointmap()[:-1]
    valid = ~dynamic[:-1] | warp.round_trip(forward, backward).is_consistent().numpy()
    return clip.with_(
        motion=replace(clip.motion, scene_flow=scene_flow * dynamic[:-1, ..., None], scene_flow_valid=valid)
    )


def calibrate(cases: Sequence[Case]) -> str:
    """Formats a report: how the default thresholds do, how well quality predicts correctness, and better thresholds."""
    qualities = judge(cases, CurateRecipe())[1]
    is_right = np.array([case.is_right for case in cases])
    fifths = np.minimum(qualities * 5, 4).astype(int)
    rows = [(f"from {k / 5}", f"{is_right[fifths == k].sum()} of {(fifths == k).sum()}") for k in range(5)]
    table = tables.markdown(("quality", "right clips"), rows)
    return f"{report({'rendered': cases})}\n\n{table}\n\nBest on these: {' '.join(choose_thresholds(cases))}"


def report(runs: Mapping[str, Sequence[Case]]) -> str:
    """Formats a table of how many right and wrong labels pass the default curation thresholds, for each dataset.

    It also gives the AUC of the quality score, and its rank correlation with the amount of motion in right clips.
    """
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
        correlation = stats.spearmanr(qualities[right], flow[right])[0]
        rows.append((name, "whole clips", *count(right, trusted.all(1)), f"{auc:.2f}", f"{correlation:.2f}"))
    return tables.markdown(("run", "label", "right trusted", "wrong trusted", "AUC", "quality and flow"), rows)


def count(is_right: np.ndarray, is_trusted: np.ndarray) -> list[str]:
    return [f"{is_trusted[side].sum()} of {side.sum()}" for side in (is_right, ~is_right)]


def choose_thresholds(cases: Sequence[Case]) -> list[str]:
    """Returns `--set` options with the thresholds that best separate right from wrong labels.

    Each score of `CALIBRATED` is tuned alone, on the labels that no other score rejects.
    """
    is_right = np.array([ok for case in cases for ok in case.labels.values()])
    gains = {True: REJECTION_COST / max(is_right.sum(), 1), False: -1 / max((~is_right).sum(), 1)}
    options = []
    for name, (check, score) in CALIBRATED.items():
        trusted = judge(cases, load(CurateRecipe, {}, [f"checks.{check}.{score}=null"]))[0][:, LABELS.index(name)]
        passing = [case for case, ok in zip(cases, trusted) if ok and name in case.labels and score in case.scores]
        scores = np.array([case.scores[score] for case in passing])
        if len(values := np.unique(scores)) > 1:
            candidates = np.append((values[1:] + values[:-1]) / 2, values[-1] + 1e-3)
            gain = (scores <= candidates[:, None]) @ np.array([gains[case.labels[name]] for case in passing])
            options.append(f"checks.{check}.{score}.fail_above={candidates[gain.argmax()]:.4f}")
    return options


def judge(cases: Sequence[Case], recipe: CurateRecipe) -> tuple[np.ndarray, np.ndarray]:
    """Applies a curation recipe to the clips' scores. Returns a (clips, labels) mask of passes, and each quality."""
    facts: dict[str, object] = {"status": "annotated", "num_frames": recipe.min_frames}
    facts["annotators"] = dict.fromkeys(("flow", "cameras", "depth", "motion"), "")
    names = sorted({SCORE + name for case in cases for name in case.scores})
    rows = [facts | {SCORE + name: value for name, value in case.scores.items()} for case in cases]
    table = pa.Table.from_pylist(rows, pa.schema([*INDEX, *((name, pa.float32()) for name in names)]))
    judged = rules.judge(table, recipe)
    reject_accumulated_errors(judged, recipe)
    return judged.is_usable(), quality(judged, recipe)


if __name__ == "__main__":
    main()

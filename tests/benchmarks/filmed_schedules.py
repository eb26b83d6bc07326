"""Compares the two schedules of the networks on real clips: some frames, as on a CPU, and all frames."""

from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import numpy as np

from tests.benchmarks.filmed_report import COLUMNS, ERRORS
from worldreel.annotate.depth.frame_selection import choose_depth_frames
from worldreel.annotate.flow.dis import Dis
from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.ground_truth import filmed
from worldreel.pipelines.evaluate.ground_truth.filmed import RealSequence
from worldreel.pipelines.evaluate.labels.compare import compare
from worldreel.pipelines.recipes import AnnotateRecipe
from worldreel.shared.clip import AnnotatedClip

ALL_FRAMES = ("depth.every=1", "motion.every=1")
TITLES = ("AbsRel", "J", "track", "scene flow")
UNSEEN_FRAMES = 3

Network = Callable[[AnnotatedClip, int], np.ndarray]
"""Gives the network's depth of one frame."""


def tabulate(
    runs: Mapping[str, Path], sequences: Mapping[str, RealSequence], static: Collection[str], recipe: AnnotateRecipe
) -> str:
    """The errors of the clips of these sequences in each run.

    The first run is that of `recipe`, whose network skipped frames.
    """
    annotate = recipe.depth.changed(every=1).load()
    flow = Dis().load()
    rows = []

    def network(clip: AnnotatedClip, t: int) -> np.ndarray:
        frame = AnnotatedClip(id=clip.id, rgb=clip.rgb[t : t + 1], fps=clip.fps, source="", frames=clip.frames[:1])
        return annotate(frame, flow).raw_depth.z[0]

    for number, (schedule, run) in enumerate(runs.items()):
        for name, clip, truth in filmed.read_clips(run, filmed.match_rows(run, sequences)[0], sequences, static):
            measured = compare(clip, truth)
            errors = [measured.get(ERRORS[COLUMNS[title]]) for title in TITLES]
            seen = range(len(clip.rgb)) if number else choose_depth_frames(clip, recipe.depth.every)
            errors.append(compare_unseen(clip, seen, network))
            rows.append([f"{name}@{clip.frames[0]}", schedule, *("-" if e is None else f"{e:.3f}" for e in errors)])
    return tables.text(["clip", "networks see", *TITLES, "instances in unseen frames"], sorted(rows))


def compare_unseen(clip: AnnotatedClip, seen: Collection[int], network: Network) -> float | None:
    """The mean difference of ln z between the dynamic instances and what the network says of them in frames that it did
    not see.

    Each instance counts with its median and by its area, after the static scene has set the scale. It needs no ground
    truth.
    """
    gaps = {t: min(abs(t - other) for other in seen) for t in range(len(clip.rgb))}
    errors = []
    areas = []
    for t in sorted((t for t in gaps if gaps[t]), key=lambda t: -gaps[t])[:UNSEEN_FRAMES]:
        said = network(clip, t)
        dynamic = clip.motion.dynamic[t]
        ids = clip.motion.instances
        known = clip.depth.valid[t] & (said > 0)
        if ids is None or not (known & ~dynamic).any():
            continue
        ratios = np.log(clip.depth.z[t].clip(1e-9) / said.clip(1e-9))
        for instance in np.unique(ids[t][known & dynamic]):
            mask = known & dynamic & (ids[t] == instance)
            errors.append(abs(np.median(ratios[mask]) - np.median(ratios[known & ~dynamic])))
            areas.append(mask.sum())
    return float(np.average(errors, weights=areas)) if errors else None

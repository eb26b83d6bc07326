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
    """Formats a table of each clip's label errors when the networks see only some frames, and when they see all.

    The first dataset in `runs` must be the one labeled with `recipe`, whose depth network skipped frames.
    """
    depth_model = recipe.depth.changed(every=1).load()
    flow = Dis().load()
    rows = []

    def network(clip: AnnotatedClip, t: int) -> np.ndarray:
        frame = AnnotatedClip(id=clip.id, rgb=clip.rgb[t : t + 1], fps=clip.fps, source="", frames=clip.frames[:1])
        return depth_model(frame, flow).raw_depth.z[0]

    for number, (schedule, run) in enumerate(runs.items()):
        for name, clip, truth in filmed.read_clips(run, filmed.match_rows(run, sequences)[0], sequences, static):
            measured = compare(clip, truth)
            errors = [measured.get(ERRORS[COLUMNS[title]]) for title in TITLES]
            seen = range(len(clip.rgb)) if number else choose_depth_frames(clip, recipe.depth.every)
            errors.append(compare_unseen(clip, seen, network))
            rows.append([f"{name}@{clip.frames[0]}", schedule, *("-" if e is None else f"{e:.3f}" for e in errors)])
    return tables.text(["clip", "networks see", *TITLES, "instances in unseen frames"], sorted(rows))


def compare_unseen(clip: AnnotatedClip, seen: Collection[int], network: Network) -> float | None:
    """Measures how well the depth of dynamic objects was propagated to frames that the depth network skipped.

    The network is run on the few frames farthest from those in `seen`, so no ground truth is needed. Returns the
    area-weighted mean of the objects' median log-depth differences, after the static scene has set the scale, or None
    if there is nothing to compare.
    """
    gaps = {t: min(abs(t - other) for other in seen) for t in range(len(clip.rgb))}
    errors = []
    areas = []
    for t in sorted((t for t in gaps if gaps[t]), key=lambda t: -gaps[t])[:UNSEEN_FRAMES]:
        network_z = network(clip, t)
        dynamic = clip.motion.dynamic[t]
        ids = clip.motion.instances
        valid = clip.depth.valid[t] & (network_z > 0)
        if ids is None or not (valid & ~dynamic).any():
            continue

        log_ratios = np.log(clip.depth.z[t].clip(1e-9) / network_z.clip(1e-9))
        for instance in np.unique(ids[t][valid & dynamic]):
            mask = valid & dynamic & (ids[t] == instance)
            errors.append(abs(np.median(log_ratios[mask]) - np.median(log_ratios[valid & ~dynamic])))
            areas.append(mask.sum())
    return float(np.average(errors, weights=areas)) if errors else None

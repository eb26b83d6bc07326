"""How often the audit finds wrong labels and names the cause, on scenes with exact ground truth.

    python -m tests.benchmarks.bench_audit [--scenes 200] [--first SEED]
    python -m tests.benchmarks.bench_audit --filmed FOLDER

Every scene is audited with its true labels, and again with one error. `found` counts the errors that the audit reports,
`named` those whose first cause is the right one, and `repaired` says how far the repaired labels are from the ground
truth. Every fourth scene is written in the file layout of a dataset and read by its importer. Errors that are
unobservable are left out: see `BLIND`. With `--filmed`, the first frames of each video with sensor depth and poses are
audited, as they are and with each of their errors.
"""

import argparse
import tempfile
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import count, islice
from pathlib import Path

import cv2
import numpy as np
import torch

from tests.support import scene
from tests.support.miniatures import imported
from tests.support.miniatures.independent import (
    extra_sets,
    paper_sets,
    world,
)
from tests.support.wrong_labels import ERRORS
from worldreel.pipelines.evaluate.audit import diagnose
from worldreel.pipelines.evaluate.audit.worker import examine
from worldreel.pipelines.evaluate.ground_truth import layouts
from worldreel.pipelines.evaluate.thresholds import edits
from worldreel.pipelines.sources.datasets import DATASETS
from worldreel.shared import video
from worldreel.shared.clip import AnnotatedClip, Clip

KINDS = ("lateral", "orbit", "dolly", "handheld", "follow", "many_moving", "static", "pure_rotation")
BLIND = {"static": {"focal length", "inverted poses", "OpenGL axes"}}
"""Errors that leave no trace in the frames of this kind of scene."""
NEEDS = {"depth scale": "depth", "flow length": "flow", "motion mask": "motion"}
"""The label that a clip must have for each error to be injected."""
FILMED_FRAMES = 17
MINIATURES = {
    "pointodyssey": (paper_sets.point_odyssey, 30.0),
    "tartanair": (extra_sets.tartanair, 10.0),
    "spring": (extra_sets.spring, 24.0),
    "dynamic_replica": (paper_sets.dynamic_replica, 30.0),
    "virtual_kitti2": (extra_sets.virtual_kitti2, 10.0),
    "omniworld": (paper_sets.omniworld, 24.0),
    "sintel": (extra_sets.sintel, 24.0),
    "bedlam": (paper_sets.bedlam, 30.0),
    "kubric": (extra_sets.kubric, 12.0),
}


@dataclass(frozen=True)
class Walk(world.World):
    """The synthetic scene of the miniature test datasets, seen from a camera with a random constant motion."""

    seed: int = 0

    @cached_property
    def world_from_cam(self) -> np.ndarray:
        """The camera pose of each frame. The seed sets the translation, yaw and pitch per frame."""
        rng = np.random.default_rng(self.seed)
        step = rng.uniform((0.03, -0.03, -0.01), (0.07, 0.06, 0.01)) * (rng.choice((-1, 1)), 1, 1)
        yaw, pitch = rng.uniform(-0.8, 0.8, 2)
        north = np.array([[1, 0, 0], [0, 0, 1], [0, -1, 0.0]])
        rotations = [
            world.rotation("z", yaw * s) @ world.rotation("x", pitch * s - 6) @ north for s in range(self.num_frames)
        ]
        return np.array(
            [world.rigid(rotation, np.array((0.0, -2.4, 1.3)) + s * step) for s, rotation in enumerate(rotations)]
        )


def main() -> None:
    """Audits each scene with correct and with corrupted labels, and prints how many errors were detected."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--scenes", type=int, default=200)
    parser.add_argument("--first", type=int, default=1000)
    parser.add_argument("--filmed", type=Path)
    args = parser.parse_args()

    torch.set_num_threads(1)
    cv2.setNumThreads(1)
    if args.filmed:
        _audit_filmed(args.filmed)
        return

    tried = Counter[str]()
    detected = Counter[str]()
    diagnosed = Counter[str]()
    verdicts = Counter[str]()
    repair_errors: dict[str, list[float]] = {cause: [] for cause in ERRORS}
    for number in range(args.scenes):
        if number % 4 == 3:
            kind = list(MINIATURES)[number // 4 % len(MINIATURES)]
            clip = _miniature(args.first + number, kind)
        else:
            kind = KINDS[number % len(KINDS)]
            clip = _scene(args.first + number, kind)

        # Correct labels must raise no alarm.
        clean_audit = examine(clip)
        verdicts[clean_audit.verdict] += 1
        if clean_audit.verdict != "sound":
            print(
                f"{kind} {args.first + number}, true labels: {clean_audit.verdict} "
                f"{[finding.cause for finding in clean_audit.findings]}"
            )

        # Inject one error that is observable in this scene.
        possible_causes = [cause for cause in ERRORS if cause not in BLIND.get(kind, ()) and _has(clip, cause)]
        cause = possible_causes[number // len(KINDS) % len(possible_causes)]
        corrupted = _wrong(clip, cause, args.first + number)
        audit = examine(corrupted)
        is_diagnosed = bool(audit.findings) and audit.findings[0].cause.startswith(cause)
        tried[cause] = tried[cause] + 1
        detected[cause] = detected[cause] + (audit.verdict == "wrong")
        diagnosed[cause] += is_diagnosed
        if is_diagnosed and all(finding.repair for finding in audit.findings):
            repair_errors[cause].append(_off(diagnose.apply_repairs(corrupted, audit.findings), clip))
        if not is_diagnosed:
            print(
                f"{kind} {args.first + number}, {cause}: {audit.verdict} "
                f"{[finding.cause for finding in audit.findings]}"
            )

    print(f"{args.scenes} scenes with true labels: {dict(verdicts)}")
    for cause in ERRORS:
        repaired = (
            f", repaired {np.mean(repair_errors[cause]):.1%} off, at most {np.max(repair_errors[cause]):.1%}"
            if repair_errors[cause]
            else ""
        )
        print(f"{cause:16} {tried[cause]:3} tried, {detected[cause]:3} found, {diagnosed[cause]:3} named{repaired}")
    total = tried.total()
    print(f"together: {detected.total() / total:.1%} found, {diagnosed.total() / total:.1%} named")


def _audit_filmed(folder: Path) -> None:
    for clip in _filmed_clips(folder):
        print(f"{clip.id}: {_describe(examine(clip))}")
        for cause in (cause for cause in ERRORS if _has(clip, cause)):
            print(f"    with {cause}: {_describe(examine(ERRORS[cause](clip)))}", flush=True)


def _describe(audit: diagnose.AuditResult) -> str:
    return "; ".join((audit.verdict, *(finding.cause for finding in audit.findings)))


def _filmed_clips(folder: Path) -> Iterator[AnnotatedClip]:
    """Yields a short clip with ground-truth labels from each real video that has sensor depth and poses."""
    for name, sequence in layouts.find(folder).items():
        truth = sequence.ground_truth and sequence.ground_truth()
        if sequence.video and truth and truth.depth and truth.world_from_cam:
            probed = video.probe(str(sequence.video))
            frames = dict(islice(((t, rgb) for t, rgb in video.frames(probed) if t in truth.depth), FILMED_FRAMES))
            rgb = np.stack(list(frames.values()))
            yield truth.label(Clip(id=name, rgb=rgb, fps=probed.fps, source=name, frames=np.array(list(frames))))


def _scene(seed: int, kind: str) -> AnnotatedClip:
    focal = float(np.random.default_rng(seed).uniform(90, 180))
    return scene.clip(kind, frames=13, height=96, width=128, focal=focal, seed=seed)


def _miniature(seed: int, kind: str) -> AnnotatedClip:
    """Writes a synthetic scene in the file format of the dataset `kind`, and reads it back with its importer."""
    write, fps = MINIATURES[kind]
    camera = {"focal": float(np.random.default_rng(seed).uniform(90, 180))}
    if kind == "tartanair":
        camera = {"focal": 64.0, "boxes_move": False}  # it has one focal length, and nothing in it moves
    with tempfile.TemporaryDirectory() as folder:
        write(Path(folder), Walk(num_frames=13, width=128, height=96, seed=seed, **camera))
        dataset = DATASETS[kind]
        opened = dataset.open(next(iter(dataset.scenes(folder))))
        return imported.clip(dataset, Path(folder), fps, opened, frames=13, height=96, width=128)


def _has(clip: AnnotatedClip, cause: str) -> bool:
    """Returns whether the clip has the label that the error `cause` corrupts."""
    return cause not in NEEDS or getattr(clip, NEEDS[cause]) is not None


def _wrong(clip: AnnotatedClip, cause: str, seed: int) -> AnnotatedClip:
    """Returns a copy of the clip whose labels have the error `cause`."""
    if cause == "focal length":
        return edits.scale_focal(clip, (0.8, 1.25)[seed % 2])
    if cause == "motion mask":
        return clip.with_(motion=replace(clip.motion, dynamic=next(_masks_elsewhere(clip, seed))))
    return ERRORS[cause](clip)


def _off(repaired: AnnotatedClip, clip: AnnotatedClip) -> float:
    """Returns the largest relative error that remains in the repaired labels, compared with the correct `clip`.

    It covers the focal length, the depth, the camera positions (relative to the median depth) and the optical flow.
    """
    assert clip.depth is not None
    assert clip.cameras is not None
    assert repaired.depth is not None
    assert repaired.cameras is not None

    indices = np.searchsorted(clip.frames, repaired.frames)
    true_poses = np.linalg.inv(clip.cameras.world_from_cam[indices[0]]) @ clip.cameras.world_from_cam[indices]
    z = clip.depth.z[indices]
    valid = clip.depth.valid[indices]

    errors = [
        np.abs(repaired.cameras.intrinsics[:, 0] / clip.cameras.intrinsics[indices, 0] - 1).max(),
        np.median(np.abs(repaired.depth.z[valid] / z[valid] - 1)),
        np.linalg.norm(repaired.cameras.world_from_cam[:, :3, 3] - true_poses[:, :3, 3], axis=1).max()
        / np.median(z[valid]),
    ]
    if clip.flow is not None and repaired.flow is not None:
        flow = clip.flow.forward[indices[:-1]]
        errors.append(
            np.linalg.norm(repaired.flow.forward - flow, axis=-1).mean() / np.linalg.norm(flow, axis=-1).mean()
        )
    return float(max(errors))


def _masks_elsewhere(clip: AnnotatedClip, seed: int) -> Iterator[np.ndarray]:
    """Yields wrong dynamic masks for a clip: those of other scenes, if their IoU with its own masks is below 0.5."""
    assert clip.motion is not None
    true_masks = clip.motion.dynamic
    for number in count(seed + 100_000):
        motion = _scene(number, KINDS[number % len(KINDS)]).motion
        assert motion is not None
        if (true_masks & motion.dynamic).sum() < 0.5 * (true_masks | motion.dynamic).sum():
            yield motion.dynamic


if __name__ == "__main__":
    main()

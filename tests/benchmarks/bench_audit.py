"""How often the audit finds wrong labels and names the cause, on scenes with exact ground truth.

    python tests/benchmarks/bench_audit.py [--scenes 200] [--first SEED]
    python tests/benchmarks/bench_audit.py --filmed FOLDER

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
"""Labels without which there is no such error."""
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
    """The miniatures' world, seen along a random trajectory."""

    seed: int = 0

    @cached_property
    def world_from_cam(self) -> np.ndarray:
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
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--scenes", type=int, default=200)
    parser.add_argument("--first", type=int, default=1000)
    parser.add_argument("--filmed", type=Path)
    asked = parser.parse_args()
    torch.set_num_threads(1)
    cv2.setNumThreads(1)
    if asked.filmed:
        _audit_filmed(asked.filmed)
        return
    tried = Counter[str]()
    found = Counter[str]()
    named = Counter[str]()
    verdicts = Counter[str]()
    off: dict[str, list[float]] = {cause: [] for cause in ERRORS}
    for number in range(asked.scenes):
        if number % 4 == 3:
            kind = list(MINIATURES)[number // 4 % len(MINIATURES)]
            clip = _miniature(asked.first + number, kind)
        else:
            kind = KINDS[number % len(KINDS)]
            clip = _scene(asked.first + number, kind)
        sound = examine(clip)
        verdicts[sound.verdict] += 1
        if sound.verdict != "sound":
            print(
                f"{kind} {asked.first + number}, true labels: {sound.verdict} {[one.cause for one in sound.findings]}"
            )
        able = [cause for cause in ERRORS if cause not in BLIND.get(kind, ()) and _has(clip, cause)]
        cause = able[number // len(KINDS) % len(able)]
        wrong = _wrong(clip, cause, asked.first + number)
        looked = examine(wrong)
        right = bool(looked.findings) and looked.findings[0].cause.startswith(cause)
        tried[cause] = tried[cause] + 1
        found[cause] = found[cause] + (looked.verdict == "wrong")
        named[cause] += right
        if right and all(one.repair for one in looked.findings):
            off[cause].append(_off(diagnose.apply_repairs(wrong, looked.findings), clip))
        if not right:
            print(f"{kind} {asked.first + number}, {cause}: {looked.verdict} {[one.cause for one in looked.findings]}")
    print(f"{asked.scenes} scenes with true labels: {dict(verdicts)}")
    for cause in ERRORS:
        repaired = f", repaired {np.mean(off[cause]):.1%} off, at most {np.max(off[cause]):.1%}" if off[cause] else ""
        print(f"{cause:16} {tried[cause]:3} tried, {found[cause]:3} found, {named[cause]:3} named{repaired}")
    total = tried.total()
    print(f"together: {found.total() / total:.1%} found, {named.total() / total:.1%} named")


def _audit_filmed(folder: Path) -> None:
    for clip in _filmed_clips(folder):
        print(f"{clip.id}: {_describe(examine(clip))}")
        for cause in (cause for cause in ERRORS if _has(clip, cause)):
            print(f"    with {cause}: {_describe(examine(ERRORS[cause](clip)))}", flush=True)


def _describe(audit: diagnose.AuditResult) -> str:
    return "; ".join((audit.verdict, *(finding.cause for finding in audit.findings)))


def _filmed_clips(folder: Path) -> Iterator[AnnotatedClip]:
    """The first frames that have a depth, of each video with true depth and poses."""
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
    return cause not in NEEDS or getattr(clip, NEEDS[cause]) is not None


def _wrong(clip: AnnotatedClip, cause: str, seed: int) -> AnnotatedClip:
    if cause == "focal length":
        return edits.scale_focal(clip, (0.8, 1.25)[seed % 2])
    if cause == "motion mask":
        return clip.with_(motion=replace(clip.motion, dynamic=next(_masks_elsewhere(clip, seed))))
    return ERRORS[cause](clip)


def _off(repaired: AnnotatedClip, clip: AnnotatedClip) -> float:
    """The largest relative error of focal length, depth, camera position (relative to the median depth) and flow."""
    assert clip.depth is not None
    assert clip.cameras is not None
    assert repaired.depth is not None
    assert repaired.cameras is not None
    at = np.searchsorted(clip.frames, repaired.frames)
    true = np.linalg.inv(clip.cameras.world_from_cam[at[0]]) @ clip.cameras.world_from_cam[at]
    z = clip.depth.z[at]
    known = clip.depth.valid[at]
    errors = [
        np.abs(repaired.cameras.intrinsics[:, 0] / clip.cameras.intrinsics[at, 0] - 1).max(),
        np.median(np.abs(repaired.depth.z[known] / z[known] - 1)),
        np.linalg.norm(repaired.cameras.world_from_cam[:, :3, 3] - true[:, :3, 3], axis=1).max() / np.median(z[known]),
    ]
    if clip.flow is not None and repaired.flow is not None:
        flow = clip.flow.forward[at[:-1]]
        errors.append(
            np.linalg.norm(repaired.flow.forward - flow, axis=-1).mean() / np.linalg.norm(flow, axis=-1).mean()
        )
    return float(max(errors))


def _masks_elsewhere(clip: AnnotatedClip, seed: int) -> Iterator[np.ndarray]:
    """The masks of other clips that overlap little with this one's. The scenes resemble each other, so not all do."""
    assert clip.motion is not None
    own = clip.motion.dynamic
    for number in count(seed + 100_000):
        motion = _scene(number, KINDS[number % len(KINDS)]).motion
        assert motion is not None
        if (own & motion.dynamic).sum() < 0.5 * (own | motion.dynamic).sum():
            yield motion.dynamic


if __name__ == "__main__":
    main()

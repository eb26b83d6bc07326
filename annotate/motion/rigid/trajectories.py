"""Estimates the trajectories of the dynamic instances that are rigid."""

from collections.abc import Iterator
from itertools import pairwise

import cv2
import numpy as np
from jaxtyping import Bool

from annotate.instances.classes import DEFORMABLE
from annotate.motion.rigid import checks
from annotate.motion.rigid.bundle import Bundle
from annotate.motion.rigid.crops import FINE_PX, Crops, coordinates, crop, sample_points
from annotate.motion.rigid.initialize import InitialMotion, initialize
from annotate.motion.rigid.labels import Pixels, Step, Trajectory
from shared import camera
from shared.clip import AnnotatedClip

MIN_RIGID_SHARE = 0.25
"""An instance is left to flow if a rigid motion explains a smaller share of its steps."""
MAX_GAP = 8
"""A trajectory bridges this many frames from one rigid step to the next, and extends half as far beyond its first and last."""
OCCLUDED = 0.5
"""An instance that keeps a smaller share of its pixels is being occluded: its step is interpolated, though no image confirms it."""
MIN_INLIER_SHARE = 0.25
"""With a smaller share of inliers among its patches, a step is off by half its length or more."""


def estimate(clip: AnnotatedClip) -> list[Trajectory]:
    """An instance that is lost for more than `MAX_GAP` frames has several trajectories. People and animals have none."""
    trajectories = []
    for masks in _candidates(clip):
        if (crops := crop(clip, masks)) is None:
            continue
        initial = initialize(crops)
        steps = np.flatnonzero(initial.rigid)
        if len(steps) <= MIN_RIGID_SHARE * initial.tested.sum():
            continue
        for run in np.split(steps, np.flatnonzero(np.diff(steps) > MAX_GAP) + 1):
            trajectories.append(dict(_adjusted_steps(clip, masks, crops, initial, int(run[0]), int(run[-1]))))
    return trajectories


def _candidates(clip: AnnotatedClip) -> Iterator[Bool[np.ndarray, "T H W"]]:
    """The masks, where depth is valid, of each instance that may be rigid and is mostly dynamic in some frame."""
    motion = clip.motion
    if motion is None or motion.instances is None or clip.cameras is None or clip.depth is None:
        return
    dynamic = set()
    for ids, moving in zip(motion.instances, motion.dynamic):
        for instance, count in zip(*np.unique(ids[moving], return_counts=True)):
            if instance > 0 and instance not in dynamic and 2 * count > np.count_nonzero(ids == instance):
                dynamic.add(int(instance))
    deformable = {instance for instance, name in enumerate(motion.classes, 1) if name in DEFORMABLE}
    for instance in sorted(dynamic - deformable):
        yield (motion.instances == instance) & clip.depth.valid


def _adjusted_steps(
    clip: AnnotatedClip, masks: Bool[np.ndarray, "T H W"], crops: Crops, initial: InitialMotion, first: int, last: int
) -> Iterator[tuple[int, Step]]:
    """The rigid steps from the crop `first` to `last` and a little beyond, each with the frame of the clip at which it starts."""
    start, stop = max(first - MAX_GAP // 2, 0), min(last + MAX_GAP // 2 + 1, len(crops.frames))
    crops, rigid = crops[start:stop], initial.rigid[start : stop - 1]
    bundle = Bundle(crops, initial.motion[start : stop - 1], rigid)
    bundle.adjust()
    images = crops.blurred(FINE_PX)
    pixels = (_pixels(clip, masks, bundle, n, images) for n in range(len(images)))
    for n, (source, target) in enumerate(pairwise(pixels)):
        if source is None:
            continue
        occluded = first < start + n < last and (target is None or len(target.index) < OCCLUDED * len(source.index))
        confirmed = bool(occluded or bundle.inlier_share[n] > MIN_INLIER_SHARE)
        if confirmed or rigid[n]:
            step = Step(
                source=source,
                target=target,
                motion=bundle.poses.between(n, n + 1),
                reliable=confirmed and checks.is_determined(bundle, n),
                flow_failed=bool(initial.flow_failed[start + n]),
            )
            yield int(crops.frames[n]), step


def _pixels(
    clip: AnnotatedClip, masks: Bool[np.ndarray, "T H W"], bundle: Bundle, n: int, images: np.ndarray
) -> Pixels | None:
    """The instance in the frame of the n-th crop, at full size."""
    assert clip.cameras is not None
    crops, t = bundle.crops, bundle.crops.frames[n]
    if not crops.mask[n].any():
        return None
    rays = camera.rays(coordinates(masks[t]), clip.cameras.intrinsics[t].astype(np.float32))
    maps = np.dstack((bundle.surface.log_z[n], checks.outliers(bundle, n, images)))
    log_z, outlier = sample_points(
        maps, camera.project(rays, crops.intrinsics[n].astype(np.float32)), cv2.INTER_LINEAR
    ).T
    return Pixels(index=np.flatnonzero(masks[t]), p_cam=rays * np.exp(log_z)[:, None], inlier=outlier < 0.5)

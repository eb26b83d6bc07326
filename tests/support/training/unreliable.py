"""A synthetic clip with everything that makes the labels of real footage unreliable, at known pixels."""

from dataclasses import dataclass, replace
from functools import cache

import numpy as np

from tests.support import scene
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.labels.weights import NO_EXCLUSIONS, WindowExclusions
from worldreel.train.data import sample, targets


@dataclass(frozen=True)
class UnreliableClip:
    """A clip with defective labels, and the masks of its sky, its missing depth and its unknown motion."""

    clip: AnnotatedClip
    sky: np.ndarray
    holes: np.ndarray
    """Pixels without depth that are not sky."""
    unknown: np.ndarray


@cache
def make(seed: int = 0) -> UnreliableClip:
    """Builds a clip whose labels have the defects of real footage, together with the masks of the affected pixels.

    It has sky at the top, an overlay at the bottom, and random blocks of missing depth, unknown motion, low confidence
    and wrong flow.
    """
    clip = scene.tiny("many_moving")
    random = np.random.default_rng(seed)
    frames, height, width = clip.shape

    def blocks() -> np.ndarray:
        return random.random((frames, height // 4, width // 4), np.float32).repeat(4, 1).repeat(4, 2)

    rows = np.broadcast_to(np.arange(height)[:, None], clip.shape)
    motion = clip.motion
    sky = (rows < 8) & ~motion.dynamic
    holes = (blocks() < 0.1) & ~sky
    holes[:, 16:24, :8] = True
    unknown = (blocks() < 0.1) & ~motion.dynamic & ~sky
    valid = ~sky & ~holes
    is_known = valid & ~unknown

    motion = replace(
        motion,
        sky=sky,
        unknown=unknown,
        scene_flow_valid=motion.scene_flow_valid & is_known[:-1],
        key_scene_flow_valid=motion.key_scene_flow_valid & is_known[:-1:4],
    )
    clip = clip.with_(
        overlay=rows >= height - 4,
        depth=replace(clip.depth, z=clip.depth.z * valid, valid=valid, confidence=np.ceil(16 * blocks()) / 16 * valid),
        flow=replace(clip.flow, forward=clip.flow.forward + np.float32(3) * (blocks() < 0.1)[1:, ..., None]),
        key_flow=replace(clip.key_flow, uncertainty=blocks()[:-1:4]),
        motion=motion,
    )
    return UnreliableClip(clip, sky, holes, unknown)


def batch(clip: AnnotatedClip, exclusions: WindowExclusions = NO_EXCLUSIONS) -> sample.Batch:
    """Converts a whole clip to a training batch at its own size."""
    return sample.collate([targets.from_clip(clip, *clip.shape, exclusions=exclusions)])

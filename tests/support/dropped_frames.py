"""Clips of a 30 fps camera that has dropped frames. A *tick* is the number of a frame before any were dropped."""

from dataclasses import replace
from functools import cache

import numpy as np

from tests.support import scene
from worldreel.annotate.datasets.synthetic.raycast import Body, build_annotated_clip, cast, centers, poses
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.source_map import SourceMap

FPS = 30
BURST = (*range(6), *range(13, 20))
"""Frames 6 to 12 of 20 are missing, so step 5 lasts eight times as long as the others."""


@cache
def walk(ticks: tuple[int, ...], height: int = 48, width: int = 64) -> AnnotatedClip:
    """Renders a camera that walks at 1 m/s toward an approaching box, with exact labels. Both keep their velocity."""
    seconds = np.array(ticks) / FPS
    zero = np.zeros_like(seconds)
    box_poses = poses(-0.2 + 0.3 * seconds, -0.1 * seconds, 3.6 - 1.2 * seconds, yaw_deg=zero + 10)
    world = replace(
        scene.build("dolly", frames=len(ticks), height=height, width=width, focal=width / 1.2, seed=0),
        bodies=(Body(half_m=np.full(3, 0.4), stage_from_body=box_poses, instance=1),),
        stage_from_cam=poses(0.6 * seconds, zero, 0.8 * seconds, yaw_deg=zero),
    )
    hits = [cast(world, t, centers(height, width)) for t in range(len(ticks))]
    clip = build_annotated_clip(world, hits, scene.render(world, height, width), "walk", "walk.mp4", "A box.")
    return with_times(clip, seconds)


def with_times(clip: AnnotatedClip, seconds: np.ndarray) -> AnnotatedClip:
    """Gives a clip these timestamps and their mean rate, as if it had been cut from a video that begins earlier."""
    source_map = replace(SourceMap.centered(clip.shape[1:], clip.shape[1:]), seconds=tuple((seconds + 7).tolist()))
    steps = np.diff(seconds)
    scores = {"uneven_steps": float(np.abs(steps / steps.mean() - 1).max())}
    return clip.with_(fps=round(1 / float(steps.mean()), 3), source_map=source_map, scores=scores)

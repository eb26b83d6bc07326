"""Measures the baselines of an ablation: the repeated first frame, and the held-out clips themselves."""

from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import numpy as np

from ....shared.clip import AnnotatedClip, Cameras, Depth
from ....shared.geometry import metrics, poses
from ....train.data.sample import Batch
from ..model import baselines
from ..model.judge import Judge
from ..model.measures import frechet
from ..model.report import count_measured

_SOURCE = "held-out labels"


def measure(batches: Sequence[Batch], judge: Judge, fps: float) -> list[dict[str, Any]]:
    """Scores two baselines as if they were generated videos: the repeated first frame, and the real clip itself.

    Each batch holds one held-out clip, played at `fps`. Returns one row of the ablation's results for each baseline.
    """
    repeated_scores = []
    true_scores = []
    repeated_features = judge.new_features()
    true_features = judge.new_features()
    for batch in batches:
        true_clip = _batch_to_clip(batch, fps)
        image = true_clip.rgb[0]
        repeated = baselines.repeat_frame(true_clip, image)
        repeated_scores.append(
            judge.measure_still(repeated, image)["measures"] | baselines.measure_psnr(repeated, true_clip)
        )
        true_scores.append(judge.measure(true_clip, image)["measures"])
        judge.add_features(repeated_features, repeated.rgb)
        judge.add_features(true_features, true_clip.rgb)

    means = metrics.average(repeated_scores)
    if len(batches) > 1:
        means |= {name: frechet(true_features[name], repeated_features[name]) for name in true_features}
    true_means = metrics.prefixed("made ", metrics.average(true_scores))
    counts = {"clips": len(true_scores), "clips_measured": count_measured(true_scores)}
    return [
        {"arm": baselines.REPEATED, "seed": None, "measures": metrics.prefixed("made ", means)},
        {"arm": baselines.TRUE, "seed": None, "measures": true_means, **counts},
    ]


def _batch_to_clip(batch: Batch, fps: float) -> AnnotatedClip:
    """Converts a training batch of one sample into a clip with its frames and, if it has both, depth and cameras."""
    rgb = batch.rgb[0].numpy()
    clip = AnnotatedClip(id=batch.ids[0], rgb=rgb, fps=fps, source=_SOURCE, frames=np.arange(len(rgb)))
    if not (batch.has_depth and batch.has_cameras):
        return clip

    # The batch holds relative poses, which are chained from the first frame on.
    steps = poses.inverse(batch.next_from_cam[0].double().numpy())
    world_from_cam = np.stack(list(accumulate(steps, np.matmul, initial=np.eye(4))))
    intrinsics = batch.frame_intrinsics[0].double().numpy()
    valid = batch.depth_valid[0].numpy()
    return clip.with_(
        depth=Depth(z=batch.depth[0].numpy() * valid, valid=valid, metric=False, source=_SOURCE),
        cameras=Cameras(world_from_cam=world_from_cam, intrinsics=intrinsics, metric=False, source=_SOURCE),
    )

"""Runs ARROW in its own environment: `python run_arrow.py [HUB_ID_OR_FOLDER]`."""

# pyright: reportMissingImports=false
import sys
from typing import Any

import feed_forward
import numpy as np
from protocol import serve

BLOCK_PX = 2
"""ARROW is queried once for each square block of pixels with this side, because every query costs a decoder pass."""
QUERIES_PER_CHUNK = 16_384
"""ARROW's default of 100,000 takes more than 7 GB just to embed the queries."""
SCENE_FLOW_SPANS = {"scene_flow": 1, "key_scene_flow": 4}
"""The number of frames over which each array measures the displacement."""


def load() -> tuple[Any, str]:
    from arrow import ARROW

    device = feed_forward.choose_device()
    return ARROW.from_pretrained(feed_forward.choose_weights("ifradlin/arrow")).to(device), device


def annotate(loaded: tuple[Any, str], request: dict) -> None:
    """Saves the depth, confidence, cameras and scene flow of a request's frames, in the model's arbitrary unit."""
    import torch

    model, device = loaded
    frames, _ = feed_forward.read_frames(request, patch_px=14, long_side_px=504)
    with torch.inference_mode():
        encoded = model.encode(feed_forward.to_tensor(frames, device)[None])
        world_from_cam, intrinsics = _fit_cameras(model, encoded)
        pointmaps = [_track(model, encoded, t, t) for t in range(len(frames))]
        points, odds = map(np.stack, zip(*pointmaps, strict=True))
        points[points[..., 2] <= 0] = np.nan

        scene_flows = {}
        for name, span in SCENE_FLOW_SPANS.items():
            sources = range(0, len(frames) - span, span)
            # Both ends are in the source frame's camera, so their difference has none of the camera's motion.
            in_camera = {t: _track(model, encoded, t, t + span)[0] - points[t] for t in sources}
            in_world = [vectors @ world_from_cam[t, :3, :3].T for t, vectors in in_camera.items()]
            scene_flows[name] = in_world or None

    feed_forward.save_labels(
        request,
        z=points[..., 2],
        z_sigma=feed_forward.estimate_sigma(odds),
        metric=False,
        world_from_cam=world_from_cam,
        intrinsics=intrinsics,
        **scene_flows,
    )


def _fit_cameras(model: Any, encoded: Any) -> tuple[np.ndarray, np.ndarray]:
    """Returns the poses, and the intrinsics in blocks. Raises ValueError if a frame's camera cannot be fitted."""
    from arrow.tasks.pose import estimate_poses, pose_queries

    queries = pose_queries(encoded.images)
    answers = model.decode(encoded, queries, decode_chunk_size=QUERIES_PER_CHUNK)
    cameras = estimate_poses(answers, queries.xy, num_frames=encoded.num_frames)
    intrinsics = feed_forward.unpack_intrinsics(feed_forward.to_array(cameras.intrinsics))
    intrinsics[:, 2:] += 0.5  # ARROW puts the center of the first pixel at 0

    is_fitted = cameras.valid[0].numpy() & np.isfinite(intrinsics).all(1)
    if not is_fitted.all():  # a failed pose is the identity, which would pass for a real one
        raise ValueError(f"ARROW found no camera for the frames {np.flatnonzero(~is_fitted).tolist()}")
    return feed_forward.to_array(cameras.camera_to_reference), intrinsics / BLOCK_PX


def _track(model: Any, encoded: Any, source: int, target: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns where each block of frame `source` is at the time of `target`, in the source's camera, and its odds."""
    import torch
    from arrow import Queries

    rows, columns = (torch.arange(0, side, BLOCK_PX) + (BLOCK_PX - 1) / 2 for side in encoded.image_size)
    centers = torch.stack(torch.meshgrid(columns, rows, indexing="xy"), -1)
    queries = Queries(centers.reshape(-1, 2), source_frame=source, target_frame=target, reference_frame=source)
    answers = model.decode(encoded, queries, decode_chunk_size=QUERIES_PER_CHUNK)
    points = feed_forward.to_array(answers.points).reshape(len(rows), len(columns), 3)
    odds = feed_forward.to_array(answers.point_confidence).reshape(len(rows), len(columns)) - 1
    return points, odds


if __name__ == "__main__":
    sys.exit(serve(load, annotate))

"""Runs ARROW in its own environment: `python run_arrow.py [HUB_ID_OR_FOLDER]`."""

# pyright: reportMissingImports=false
import functools
import sys
from typing import Any

import feed_forward
import numpy as np
import sparse_maps
from protocol import failure_kind, serve

BLOCK_PX = 2
"""Each pixel of the saved maps stands for a square block of the model's pixels with this side."""
POSE_GRID = 32
"""The cameras are fitted to a square grid of points with this side. ARROW's default of 64 costs 4 times as much."""
QUERIES_PER_CHUNK = 16_384
"""ARROW's default of 100,000 takes more than 7 GB just to embed the queries."""
NO_SKY_NETWORK = (
    "ARROW could not download its network for the sky, so worldreel searches for the sky itself. "
    "To use that network, run `hf download JianyuanWang/skyseg skyseg.onnx` in ARROW's environment."
)


def load() -> tuple[Any, str, Any]:
    from arrow import ARROW

    device = feed_forward.choose_device()
    model = ARROW.from_pretrained(feed_forward.choose_weights("ifradlin/arrow")).to(device)
    return model, device, _load_sky_network()


def _load_sky_network() -> Any:
    """Returns ARROW's function that segments the sky, or None on a machine that cannot download its weights."""
    import torch
    from arrow.sky import segment_sky

    try:
        segment_sky(torch.zeros(1, 1, 3, 14, 14))  # the first call downloads them
    except Exception as error:
        if failure_kind(error) != "weights":
            raise
        return None
    return segment_sky


def annotate(loaded: tuple[Any, str, Any], request: dict) -> None:
    """Saves the depth, confidence, sky, cameras and scene flow of a request's frames, in the model's arbitrary unit."""
    import torch

    model, device, segment_sky = loaded
    frames, _ = feed_forward.read_frames(request, patch_px=14, long_side_px=504)
    count, height, width, _ = frames.shape
    images = feed_forward.to_tensor(frames, device)[None]

    sky = np.zeros((count, height // BLOCK_PX, width // BLOCK_PX), bool)
    if segment_sky:
        sky = feed_forward.to_array(torch.nn.functional.avg_pool2d(segment_sky(images).float(), BLOCK_PX)) >= 0.5

    with torch.inference_mode():
        encoded = model.encode(images)
        world_from_cam, intrinsics = _fit_cameras(model, encoded)
        # Each query attends to the tokens of all frames, so a query for every block would take most of the time.
        maps = sparse_maps.sample_maps(functools.partial(_query_blocks, model, encoded), ~sky)

    scene_flows = {}
    for (name, span), in_camera in zip(feed_forward.SCENE_FLOW_SPANS.items(), np.split(maps[..., 2:], 2, -1)):
        if count > span:
            scene_flows[name] = [in_camera[t] @ world_from_cam[t, :3, :3].T for t in range(0, count - span, span)]

    feed_forward.save_labels(
        request,
        z=maps[..., 0],
        z_sigma=feed_forward.estimate_sigma(maps[..., 1], sky),
        metric=False,
        world_from_cam=world_from_cam,
        intrinsics=intrinsics,
        **scene_flows,
        **({"sky": sky} if segment_sky else {"warnings": [NO_SKY_NETWORK]}),
    )


def _fit_cameras(model: Any, encoded: Any) -> tuple[np.ndarray, np.ndarray]:
    """Returns the poses, and the intrinsics in blocks. Raises ValueError if a frame's camera cannot be fitted."""
    from arrow.tasks.pose import estimate_poses, pose_queries

    queries = pose_queries(encoded.images, grid_size=POSE_GRID)
    answers = model.decode(encoded, queries, decode_chunk_size=QUERIES_PER_CHUNK)
    cameras = estimate_poses(answers, queries.xy, num_frames=encoded.num_frames)
    intrinsics = feed_forward.unpack_intrinsics(feed_forward.to_array(cameras.intrinsics))
    intrinsics[:, 2:] += 0.5  # ARROW puts the center of the first pixel at 0

    is_fitted = cameras.valid[0].numpy() & np.isfinite(intrinsics).all(1)
    if not is_fitted.all():  # a failed pose is the identity, which would pass for a real one
        raise ValueError(f"ARROW found no camera for the frames {np.flatnonzero(~is_fitted).tolist()}")
    return feed_forward.to_array(cameras.camera_to_reference), intrinsics / BLOCK_PX


def _query_blocks(model: Any, encoded: Any, blocks: np.ndarray) -> np.ndarray:
    """Returns the depth, the odds, and the motion over one and four frames (N 8) of blocks (frame, row, column).

    The motion is in the axes of the block's camera. It is 0 over a span that is not saved for the block's frame.
    """
    sources = blocks[:, 0]
    points, odds = _decode(model, encoded, blocks, sources)
    points[points[:, 2] <= 0] = np.nan

    motions = []
    for span in feed_forward.SCENE_FLOW_SPANS.values():
        is_saved = feed_forward.has_step(sources, span, encoded.num_frames)
        motion = np.zeros_like(points)
        if is_saved.any():
            # Both ends are in the source frame's camera, so their difference has none of the camera's motion.
            ends, _ = _decode(model, encoded, blocks[is_saved], sources[is_saved] + span)
            motion[is_saved] = ends - points[is_saved]
        motions.append(motion)
    return np.column_stack((points[:, 2], odds, *motions))


def _decode(model: Any, encoded: Any, blocks: np.ndarray, targets: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns where each block is at the time of its target frame, in the camera of its own frame, and its odds."""
    import torch
    from arrow import Queries

    centers = torch.from_numpy(blocks[:, [2, 1]] * BLOCK_PX + (BLOCK_PX - 1) / 2).float()
    sources = torch.from_numpy(blocks[:, 0])
    queries = Queries(centers, source_frame=sources, target_frame=torch.from_numpy(targets), reference_frame=sources)
    answers = model.decode(encoded, queries, decode_chunk_size=QUERIES_PER_CHUNK)
    return feed_forward.to_array(answers.points), feed_forward.to_array(answers.point_confidence) - 1


if __name__ == "__main__":
    sys.exit(serve(load, annotate, feed_forward.measure_speed))

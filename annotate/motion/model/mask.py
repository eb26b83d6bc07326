"""Derives a motion mask from a model's vectors.

A region moves if its vectors stand out from the noise, and the video confirms them. If the video cannot tell, it is in
doubt. An outline is evidence enough, so this also finds a plain object and one that the camera follows.
"""

from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32

from ....shared import camera
from ....shared.clip import KEY_STRIDE, AnnotatedClip, Cameras
from ...labels import RawSceneFlow
from . import noise, regions
from .frame_pair import FramePair, centers, pixels_of, sparse_grid

Mask = Bool[np.ndarray, "H W"]
Masks = Bool[np.ndarray, "T H W"]
InstanceIds = Int32[np.ndarray, "T H W"]

MOVING_SIGMAS = 4.5
"""A vector stands out if it is this many standard deviations long. Gaussian noise does so at one pixel in 7,000."""
DOUBTFUL_SIGMAS = 2.0
"""A shorter vector beside a moving region leaves its pixel in doubt, as on a slow torso between fast arms."""
DOUBTFUL_REACH = 0.04
"""How far from the moving region such a pixel may be, as a share of the image's longer side."""
SAME_SURFACE = 0.02
"""A moved point lies on a pixel's surface if their depths differ by less than this share."""
PATH_CURVATURE = 0.5
"""How far a point may stray from the straight line of its vector, as a share of the vectors' mean length."""
MIN_INSTANCE_SHARE = 0.2
"""An instance moves as a whole in the frames in which this share of its pixels does."""


class ModelMasks(NamedTuple):
    """The pixels that move according to a model's vectors, and those that may move."""

    moving: Masks
    doubtful: Masks


def derive(
    clip: AnnotatedClip, model: RawSceneFlow, dynamic: Masks, excluded: Masks, ids: InstanceIds | None
) -> ModelMasks:
    """Finds what a model's vectors move. The instances of `ids` move as a whole.

    `dynamic` marks what other evidence moves, and `excluded` the sky and overlays. The noise is measured on the rest.
    """
    assert model.z is not None
    assert clip.cameras is not None

    steps = {1: (model.vectors, model.valid)}
    if model.key_vectors is not None and model.key_valid is not None:
        steps[KEY_STRIDE] = model.key_vectors, model.key_valid

    not_static = dynamic | excluded
    significance = {}
    may_move = not_static.copy()
    for stride, (vectors, valid) in steps.items():
        starts = slice(0, -stride, stride)
        significance[stride] = noise.measure_significance(
            vectors, valid, model.z[starts], clip.cameras.intrinsics[starts], ~not_static[starts], stride
        )
        may_move[starts] |= significance[stride] > MOVING_SIGMAS
    cameras = _to_unit_of_depth(clip, model.z, ~may_move)

    masks = ModelMasks(moving=np.zeros(clip.shape, bool), doubtful=np.zeros(clip.shape, bool))
    has_steps = np.append(model.valid.any(axis=(1, 2)), False)
    for stride, (vectors, _) in steps.items():
        for n, frame_significance in enumerate(significance[stride]):
            pair = FramePair(rgb=clip.rgb, z=model.z, cameras=cameras, start=n * stride, end=(n + 1) * stride)
            _mark_frames_of_pair(masks, pair, vectors[n], frame_significance, has_steps)

    # A surface that moves in one frame is not called static in the next, so that the masks do not flicker.
    moving = masks.moving if ids is None else _add_whole_instances(masks.moving, ids)
    no_motion = np.zeros_like(model.vectors[0])
    for start, end in (*pairwise(range(len(clip.rgb))), *pairwise(reversed(range(len(clip.rgb))))):
        pair = FramePair(rgb=clip.rgb, z=model.z, cameras=cameras, start=start, end=end)
        masks.doubtful[end] |= _carry(pair, (moving[start] | dynamic[start]) & (model.z[start] > 0), no_motion, 0)[0]
    return masks._replace(moving=moving)


def _mark_frames_of_pair(
    masks: ModelMasks,
    pair: FramePair,
    vectors: Float32[np.ndarray, "H W 3"],
    significance: Float32[np.ndarray, "H W"],
    has_steps: Bool[np.ndarray, " T"],
) -> None:
    """Adds what one map of vectors moves to the masks of its own frame, and of the frames up to its end."""
    z = pair.z[pair.start]
    moving, unrefuted = regions.judge(pair, significance > MOVING_SIGMAS, vectors)
    masks.doubtful[pair.start] |= unrefuted
    if not moving.any():
        return
    newly_found = regions.keep_new(moving, masks.moving[pair.start])
    masks.moving[pair.start] |= moving

    distances_px, nearest_z = _find_nearest(np.where(moving, z, np.float32("inf")))
    is_beside = (distances_px < DOUBTFUL_REACH * max(z.shape)) & (np.abs(z - nearest_z) < SAME_SURFACE * nearest_z)
    masks.doubtful[pair.start] |= is_beside & (significance > DOUBTFUL_SIGMAS)

    # Some frames have no vectors of their own, and a slow object may stand out only over four frames.
    for t in range(pair.start + 1, pair.end + 1):
        if t == pair.end and has_steps[t]:
            continue
        share = (t - pair.start) / (pair.end - pair.start)
        on_path, near_path = _carry(replace(pair, end=t), newly_found if has_steps[t] else moving, vectors, share)
        masks.moving[t] |= on_path
        masks.doubtful[t] |= near_path

    # An object that has just come into view was not in the previous map of vectors.
    stride = pair.end - pair.start
    for t in range(max(0, pair.start - stride + 1), pair.start):
        if not has_steps[t]:
            _, near_path = _carry(replace(pair, end=t), moving, vectors, (t - pair.start) / stride)
            masks.doubtful[t] |= near_path


def _carry(pair: FramePair, mask: Mask, vectors: Float32[np.ndarray, "H W 3"], share: float) -> tuple[Mask, Mask]:
    """Moves a mask by this share of its vectors, into the pair's frame `end`.

    Returns the pixels that show the moved surface, and those that may show it if its path is curved.
    """
    pixels = pixels_of(mask)
    uv, z = pair.project(pair.unproject(pixels) + share * vectors[pixels])
    is_visible = pair.is_inside(uv) & (z > 0)
    if not is_visible.any():
        return np.zeros_like(mask), np.zeros_like(mask)

    moved_z = np.full(mask.shape, np.inf, np.float32)
    np.minimum.at(moved_z, pair.nearest_pixels(uv[is_visible]), z[is_visible].astype(np.float32))

    # Moved points leave gaps between them, so each pixel is compared with the nearest one.
    distances_px, nearest_z = _find_nearest(moved_z)
    depth_misses = np.abs(pair.z[pair.end] - nearest_z) - SAME_SURFACE * nearest_z

    straying = PATH_CURVATURE * np.linalg.norm(vectors[pixels], axis=-1).mean()
    straying_px = straying * pair.cameras.intrinsics[pair.end, 0] / np.median(z[is_visible])
    return (distances_px < 1.5) & (depth_misses < 0), (distances_px < 1.5 + straying_px) & (depth_misses < straying)


def _find_nearest(z: Float32[np.ndarray, "H W"]) -> tuple[Float32[np.ndarray, "H W"], Float32[np.ndarray, "H W"]]:
    """Returns each pixel's distance to the nearest pixel that has a finite depth, and that depth."""
    is_empty = np.isinf(z)
    distances_px, nearest = cv2.distanceTransformWithLabels(
        is_empty.view(np.uint8), cv2.DIST_L2, 3, labelType=cv2.DIST_LABEL_PIXEL
    )
    return distances_px, z[~is_empty][np.asarray(nearest, np.intp) - 1]


def _to_unit_of_depth(clip: AnnotatedClip, z: Float32[np.ndarray, "T H W"], static: Masks) -> Cameras:
    """Rescales the clip's cameras to the unit of the model's depth `z`, by the optical flow of the static scene.

    The cameras may come from another source than the depth, and are aligned with it only after the masks are known.
    """
    assert clip.cameras is not None
    assert clip.flow is not None
    on_grid = sparse_grid(clip.shape[1:])

    observed, per_unit = [], []
    for t, flow in enumerate(clip.flow.forward):
        pair = FramePair(rgb=clip.rgb, z=z, cameras=clip.cameras, start=t, end=t + 1)
        pixels = pixels_of(on_grid & static[t] & (z[t] > 0))
        turned = pair.unproject(pixels) @ pair.end_from_start[:3, :3].T
        intrinsics = clip.cameras.intrinsics[t + 1]
        observed.append(centers(pixels) + flow[pixels] - camera.project(turned, intrinsics, near=1e-6))
        per_unit.append(camera.projected_motion(turned, pair.end_from_start[:3, 3], intrinsics, near=1e-6))

    parallax, parallax_per_unit = np.concatenate(observed), np.concatenate(per_unit)
    lengths = np.linalg.norm(parallax_per_unit, axis=-1)
    if not lengths.any():
        return clip.cameras
    scales = (parallax * parallax_per_unit).sum(-1) / np.square(lengths).clip(min=1e-30)
    world_from_cam = clip.cameras.world_from_cam.copy()
    world_from_cam[:, :3, 3] *= np.quantile(scales, 0.5, weights=lengths, method="inverted_cdf")
    return replace(clip.cameras, world_from_cam=world_from_cam)


def _add_whole_instances(moving: Masks, ids: InstanceIds) -> Masks:
    """Extends the masks to all pixels of each instance, in the frames in which enough of it moves."""
    extended = moving.copy()
    for mask, frame_ids in zip(extended, ids):
        shares = regions.average(mask.ravel(), frame_ids.ravel())
        mask |= (shares >= MIN_INSTANCE_SHARE)[frame_ids] & (frame_ids > 0)
    return extended

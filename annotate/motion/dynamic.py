"""Which pixels move in the world: those that no rigid world explains, joined with the masks of things that can move."""

from dataclasses import replace

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32

from annotate.annotator import Annotate, FlowModel
from annotate.cameras import degenerate
from annotate.depth import triangulate
from annotate.flow.pairs import PairFlows
from annotate.labels import has_measured_geometry
from shared import camera, warp
from shared.clip import AnnotatedClip, Motion

GROW_PX = 3
"""Masks of moving instances are grown by this much: they are tight, and the shadow and blur around them move too."""

VANISHED_FRAMES = (1, 2, 4, 8)
"""How many frames before and after its own a point is looked for."""
BEHIND = 1.02
"""A surface is behind a point if its depth is more than this many times that of the point."""


def decide(
    clip: AnnotatedClip, flow: FlowModel, long_side_px: int, still_px: float, finder: Annotate | None
) -> AnnotatedClip:
    """The clip with `motion.dynamic`. If it has instances, each is tested."""
    if finder and clip.instances is None and len(clip.rgb) > 1 and not has_measured_geometry(clip):
        return finder(clip, flow)
    not_rigid, scores = _find_not_rigid(clip, flow, long_side_px)
    if (given := clip.instances) is None:
        return clip.with_(motion=not_rigid, scores=scores)
    motion = Motion.of_masks(
        not_rigid.dynamic, f"{given.source}, {not_rigid.source}", instances=given.ids, sky=given.sky
    )
    if clip.depth is not None:
        motion = replace(motion, dynamic=join(not_rigid.dynamic, clip, motion, still_px))
    return clip.with_(motion=motion)


def _find_not_rigid(clip: AnnotatedClip, flow: FlowModel, long_side_px: int) -> tuple[Motion, dict[str, float]]:
    """Pixels that no rigid world explains, and the score that tells how reliable they are."""
    assert clip.cameras is not None
    pairs, source = PairFlows.of(clip.rgb, flow).at_most(long_side_px), f"rigid({flow.source})"
    if len(clip.rgb) > 1 and has_measured_geometry(clip):
        assert clip.depth is not None
        not_rigid = triangulate.against_depth(pairs, clip.cameras, clip.depth.z, clip.depth.valid)
        return Motion.of_masks(not_rigid | vanished(clip), source), {}
    unusable = len(clip.rgb) < 2 or degenerate.is_unusable(clip.cameras.degenerate)
    found = (triangulate.without_depth if unusable else triangulate.dense)(pairs, clip.cameras, clip.shape)
    return found.motion(source), {"motion_mask_stability": found.stability}


def vanished(clip: AnnotatedClip) -> Bool[np.ndarray, "T H W"]:
    """Points that are gone in another frame, which shows a surface behind their place. Needs true depth and cameras."""
    assert clip.depth is not None
    assert clip.cameras is not None
    z, box = torch.from_numpy(clip.depth.z).double(), np.ones((3, 3), np.uint8)
    nearest_z = torch.from_numpy(np.stack([cv2.erode(frame, box) for frame in clip.depth.z]))[..., None].double()
    world_from_cam = torch.from_numpy(clip.cameras.world_from_cam)
    intrinsics = torch.from_numpy(clip.cameras.intrinsics)
    uv = camera.pixel_centers(*clip.shape[1:])
    gone = np.zeros(clip.shape, bool)
    for t in range(clip.shape[0]):
        p_cam = camera.unproject(uv, z[t], intrinsics[t])
        for other in (t + sign * gap for gap in VANISHED_FRAMES for sign in (-1, 1)):
            if not 0 <= other < clip.shape[0]:
                continue
            p_other = camera.transform(camera.invert(world_from_cam[other]) @ world_from_cam[t], p_cam)
            visible = p_other[..., 2] > 1e-6
            in_front = torch.where(visible[..., None], p_other, torch.ones_like(p_other))
            uv_other = camera.project(in_front, intrinsics[other])
            visible &= warp.in_bounds(uv_other, *clip.shape[1:])
            surface_z = warp.sample(nearest_z[other], uv_other, mode="nearest")[..., 0]
            gone[t] |= (visible & (surface_z > BEHIND * p_other[..., 2])).numpy()
        gone[t] = cv2.morphologyEx(gone[t].astype(np.uint8), cv2.MORPH_OPEN, box) > 0
    return gone & clip.depth.valid


def join(
    not_rigid: Bool[np.ndarray, "T H W"], clip: AnnotatedClip, motion: Motion, still_px: float
) -> Bool[np.ndarray, "T H W"]:
    """Moving instances are dynamic as a whole, grown a little; still ones, such as a parked car, are not. Other pixels stay."""
    assert motion.instances is not None
    residual, flow_px = _rigid_residual(clip)
    dynamic = not_rigid.copy()
    box = np.ones((2 * GROW_PX + 1, 2 * GROW_PX + 1), np.uint8)
    for instance in np.unique(motion.instances[motion.instances > 0]):
        mask = motion.instances == instance
        known = mask[:-1] & np.isfinite(residual)
        if known.any() and np.median(residual[known]) < max(still_px, 0.05 * np.median(flow_px[known])):
            dynamic &= ~mask
        else:
            dynamic |= np.stack([cv2.dilate(frame.astype(np.uint8), box) > 0 for frame in mask])
    return dynamic & ~motion.sky if motion.sky is not None else dynamic


def _rigid_residual(clip: AnnotatedClip) -> tuple[Float32[np.ndarray, "P H W"], Float32[np.ndarray, "P H W"]]:
    """|F - F_rigid| of adjacent frames in pixels, inf where depth is not valid; and |F|."""
    assert clip.cameras is not None
    assert clip.depth is not None
    assert clip.flow is not None
    world_from_cam = torch.from_numpy(clip.cameras.world_from_cam)
    next_from_this = camera.invert(world_from_cam[1:]) @ world_from_cam[:-1]
    intrinsics = torch.from_numpy(clip.cameras.intrinsics).float()
    valid = torch.from_numpy(clip.depth.valid[:-1])
    z = torch.where(valid, torch.from_numpy(clip.depth.z[:-1]), 1.0)
    rigid, z_next = camera.rigid_flow(z, next_from_this.float(), intrinsics[:-1], intrinsics[1:])
    flow = torch.from_numpy(clip.flow.forward)
    residual = torch.where(valid & (z_next > 0), (flow - rigid).norm(dim=-1), torch.inf)
    return residual.numpy(), flow.norm(dim=-1).numpy()

"""The step that brings a clip's depth and cameras into one world and one unit. It runs once, after both and before scene flow.

Annotators of depth give what they know (`RawDepth`): z, where it is valid, and whether it is in meters. Later steps only read what
is decided here.
"""

from dataclasses import replace

import numpy as np
from jaxtyping import Int32

from annotate.annotator import FlowModel
from annotate.cameras import degenerate
from annotate.depth import between, scale, triangulate
from annotate.depth.correct import corrected
from annotate.flow.pairs import PairFlows
from shared.clip import AnnotatedClip, Cameras, Depth, Motion, RawDepth

LONG_SIDE_PX = 384
"""Size at which the rigid world is tested; the cameras' setting gives it the same flows."""


def align(clip: AnnotatedClip, flow: FlowModel) -> AnnotatedClip:
    """The clip with depth and translations in one unit.

    Depth of a network is corrected frame by frame, and what moves is found on the way. Other depth, such as that of a data set,
    keeps its shape: only its scale is compared.
    """
    depth = clip.raw_depth
    assert depth is not None
    assert clip.cameras is not None
    if not depth.from_network:
        return _scaled(clip.with_(depth=depth.plain()), depth.plain(), clip.cameras, flow)
    scores = {} if depth.focal_px is None else {"depth_focal_px": depth.focal_px}
    if depth.in_unit_of_cameras:
        return clip.with_(depth=depth.plain(), scores=scores)
    return _corrected(clip.with_(scores=scores), depth, clip.cameras, flow)


def one_unit(metric: bool, cameras: Cameras, log_unit: float) -> tuple[Cameras, float]:
    """The cameras, and what ln z has to lose. `log_unit` is ln of the depth's unit in the cameras'.

    Metric depth lends its meters to cameras that have none; otherwise depth takes their unit.
    """
    if not metric or cameras.metric:
        return cameras, log_unit
    world_from_cam = cameras.world_from_cam.copy()
    world_from_cam[:, :3, 3] *= np.exp(log_unit)
    return replace(cameras, world_from_cam=world_from_cam, metric=True), 0.0


def _scaled(clip: AnnotatedClip, depth: Depth, cameras: Cameras, flow: FlowModel) -> AnnotatedClip:
    """By the median ratio of depth to what the cameras triangulate, if they can. The ratio and its spread become scores."""
    blind = degenerate.is_unusable(cameras.degenerate) or len(clip.rgb) < 2
    if blind or not depth.valid.any() or (depth.metric and cameras.metric):
        return clip
    ratios = scale.log_ratios(clip, PairFlows.of(clip.rgb, flow).at_most(LONG_SIDE_PX))
    if len(ratios) < scale.ENOUGH:
        return clip
    middle = float(np.median(ratios))
    scores = {"depth_scale": float(np.exp(middle)), "depth_scale_residual": float(np.median(np.abs(ratios - middle)))}
    cameras, too_much = one_unit(depth.metric, cameras, middle)
    z = (depth.z / np.exp(too_much)).astype(np.float32)
    return clip.with_(depth=replace(depth, z=z, metric=cameras.metric), cameras=cameras, scores=scores)


def _corrected(clip: AnnotatedClip, raw: RawDepth, cameras: Cameras, flow: FlowModel) -> AnnotatedClip:
    """What flow contradicts after all corrections is unknown."""
    if len(clip.rgb) < 2 or not raw.valid.any():
        valid = raw.valid & (not raw.inverse)
        return clip.with_(depth=replace(raw.plain(), z=np.where(valid, raw.z, np.float32(0)), valid=valid))
    pairs = PairFlows.of(clip.rgb, flow).at_most(LONG_SIDE_PX)
    find = triangulate.without_depth if degenerate.is_unusable(cameras.degenerate) else triangulate.dense
    seen = find(pairs, cameras, clip.shape)
    depth = _of_all_frames(raw, clip, seen)
    if not depth.valid.any():
        return clip.with_(depth=depth)
    motion = clip.motion
    assert motion is not None
    still = depth.valid & ~motion.dynamic
    log_z, unit = corrected(clip.with_(depth=depth), seen, still)
    cameras, too_much = one_unit(depth.metric, cameras, unit)
    z = np.exp(log_z - too_much)
    parallax = bool(seen.valid.any())
    valid = depth.valid & ~triangulate.doubtful(pairs, cameras, z, still & ~seen.valid, parallax=parallax)
    z = np.where(valid, z, 0).astype(np.float32)
    return clip.with_(
        depth=Depth(from_network=True, z=z, valid=valid, metric=cameras.metric, source=depth.source),
        cameras=cameras,
    )


def _of_all_frames(raw: RawDepth, clip: AnnotatedClip, seen: triangulate.Dense) -> Depth:
    """z of every frame, from what the network said of those that it saw."""
    frames = list(range(len(clip.rgb))) if raw.frames is None else list(raw.frames)
    z = raw.z[frames]
    if raw.inverse:
        z = scale.from_parallax(z, frames, seen)
    if raw.frames is not None:
        assert clip.flow is not None
        z = between.carried(z, frames, clip.flow, _things(clip.motion))
    return replace(raw.plain(), z=z, valid=z > 0)


def _things(motion: Motion | None) -> Int32[np.ndarray, "T H W"] | None:
    """The instances, and as one more what moves without being one."""
    if motion is None or motion.instances is None:
        return None
    return np.where(motion.dynamic & (motion.instances == 0), motion.instances.max() + 1, motion.instances)

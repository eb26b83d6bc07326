"""Decides which pixels of a labeled scene are dynamic, from scene flow, tracks, optical flow, or depth reprojection."""

from dataclasses import dataclass

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float64, Int32, Int64

from ....shared import camera
from ....shared.clip import KEY_STRIDE, AnnotatedClip
from ....shared.geometry import warp
from ..dataset import Field, Tracks
from .flows import Fields, Flows, find_flow_targets, limit_length, rigid_flow

MIN_MOTION_M, MIN_MOTION_OF_Z = 0.002, 0.002
"""The least scene flow of a dynamic pixel, both in meters and as a fraction of depth. Less is rounding error."""
MIN_TRACK_MOTION_M, MIN_TRACK_MOTION_OF_Z = 0.010, 0.005
"""The least motion of a track, or of a point with quantized depth: in meters, and as a fraction of depth."""
MIN_RESIDUAL_PX, MIN_RESIDUAL_OF_FLOW, NOISE_FACTOR = 0.1, 0.01, 15.0
"""The thresholds on the difference between a pixel's flow and the flow that camera motion alone would cause.

A pixel is dynamic if this residual exceeds a number of pixels plus a fraction of the flow, and also a multiple of the
noise level. The noise level is the 25th percentile of the residual, because most pixels of a close-up move.
"""
DEPTH_TOLERANCE = 0.02
"""A track and a pixel show the same surface if their depths differ by less than this fraction."""
STATIC_FRACTION, STATIC_FRACTION_EXACT = 0.95, 0.55
"""An instance is dynamic if a smaller fraction of its pixels reprojects onto it: within one pixel, and exactly.

In the tests, walls behind furniture stay above 0.96 and 0.56 while the camera orbits them, and a box that sways by two
pixels drops to 0.91 and 0.36.
"""
_MIN_PIXELS, _MIN_TRACKS = 20, 5
"""The minimum number of pixels for a decision by depth, and of tracks or flow vectors for a decision by those."""


@dataclass(frozen=True, kw_only=True, eq=False)
class ProjectedTracks:
    """3-D point tracks, with their pixel coordinates, depth and visibility in each frame of a clip."""

    tracks: Tracks
    uvz: Float64[np.ndarray, "T N 3"]
    visible: Bool[np.ndarray, "T N"]
    """True where the point is visible and inside the image."""
    row: Int64[np.ndarray, "T N"]
    column: Int64[np.ndarray, "T N"]
    """The pixel that contains the point; (0, 0) where it is not visible."""


def project_tracks(
    tracks: Tracks, clip: AnnotatedClip, world_from_first: Float64[np.ndarray, "4 4"]
) -> ProjectedTracks:
    """Projects 3-D point tracks into every frame of a clip.

    The tracks are in the dataset's world frame, and `world_from_first` is the pose of the clip's first camera in it.
    """
    assert clip.cameras is not None
    _, height, width = clip.shape
    world_from_cam = torch.from_numpy(world_from_first @ clip.cameras.world_from_cam)
    p_world = torch.from_numpy(np.where(tracks.valid[..., None], tracks.p_world, 0))
    p_cam = camera.transform(camera.invert(world_from_cam)[:, None], p_world)
    uv, in_front = project_in_front(p_cam, torch.from_numpy(clip.cameras.intrinsics)[:, None])

    inside = (in_front & warp.in_bounds(uv, height, width)).numpy()
    visible = tracks.visible & tracks.valid & inside
    column, row = np.where(visible, uv.numpy().transpose(2, 0, 1), 0).astype(np.int64)
    return ProjectedTracks(
        tracks=tracks,
        uvz=torch.cat((uv, p_cam[..., 2:]), -1).numpy(),
        visible=visible,
        row=np.minimum(row, height - 1),
        column=np.minimum(column, width - 1),
    )


def project_in_front(p_cam: torch.Tensor, intrinsics: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Projects camera-space points. Returns pixel coordinates, and whether each point is in front of the camera.

    Points behind the camera get arbitrary coordinates.
    """
    in_front = p_cam[..., 2] > 1e-6
    return camera.project(torch.where(in_front[..., None], p_cam, torch.ones_like(p_cam)), intrinsics), in_front


def find_moving(
    clip: AnnotatedClip,
    flows: Flows,
    instances: Int32[np.ndarray, "T H W"] | None,
    tracks: ProjectedTracks | None,
    *,
    static: bool,
) -> Bool[np.ndarray, "T H W"] | None:
    """Derives a clip's motion mask from the dataset's labels. Returns None if they do not determine what moves.

    Scene flow decides if the dataset has it. Otherwise, each instance is judged by its point tracks, or else by optical
    flow and depth reprojection. Without instances, optical flow decides for each pixel.
    """
    if static:
        return np.zeros(clip.shape, bool)
    if any(flows.scene_flow):
        return _find_moving_by_scene_flow(clip, flows, instances)
    if clip.depth is None or clip.cameras is None:
        return None
    if instances is None:
        return _find_moving_by_flow(clip, flows.forward)

    # Each instance is classified as a whole.
    moves_by_tracks = _classify_instances_by_tracks(clip, instances, tracks) if tracks is not None else {}
    nonrigid_masks = [
        None if flow is None else _differs_from_rigid(clip, flow, t) for t, flow in enumerate(flows.forward)
    ]
    moves = np.zeros(int(instances.max(initial=0)) + 1, bool)
    for instance in range(1, len(moves)):
        if instance in moves_by_tracks:
            moves[instance] = moves_by_tracks[instance]
        else:
            mask = instances == instance
            others = (instances > 0) & ~mask
            has_nonrigid_flow = _instance_has_nonrigid_flow(mask, nonrigid_masks, flows.forward)
            moves[instance] = has_nonrigid_flow or _fails_reprojection(clip, mask, others)
    return look_up(moves, instances)


def look_up(table: np.ndarray, ids: Int32[np.ndarray, "T H W"]) -> np.ndarray:
    """Computes `table[ids]` frame by frame, because indexing with a whole clip would copy the IDs to 64 bits."""
    values = np.empty(ids.shape, table.dtype)
    for t, frame in enumerate(ids):
        values[t] = table[frame]
    return values


def _instance_has_nonrigid_flow(
    mask: Bool[np.ndarray, "T H W"], nonrigid_masks: list[Bool[np.ndarray, "H W"] | None], forward: Fields
) -> bool:
    """Returns whether, in some frame, camera motion fails to explain the flow of most of an instance's pixels."""
    for frame_mask, is_nonrigid, flow in zip(mask, nonrigid_masks, forward):
        if is_nonrigid is not None and flow is not None:
            has_flow = frame_mask & flow.visible
            if has_flow.sum() >= _MIN_TRACKS and (is_nonrigid & has_flow).sum() > 0.5 * has_flow.sum():
                return True
    return False


def _estimate_meter(clip: AnnotatedClip) -> float:
    """Returns one meter in the clip's unit, for thresholds. Without a metric scale, it is 1/20 of the median depth."""
    if clip.depth is None or clip.depth.metric or not clip.depth.valid.any():
        return 1.0
    return float(np.median(clip.depth.z[clip.depth.valid])) / 20


def _find_moving_by_scene_flow(
    clip: AnnotatedClip, flows: Flows, instances: Int32[np.ndarray, "T H W"] | None
) -> Bool[np.ndarray, "T H W"]:
    """Computes a motion mask by marking the pixels whose scene flow exceeds rounding error.

    If instance masks are given, only pixels on an instance can be marked.
    """
    meter = _estimate_meter(clip)
    z = clip.depth.z if clip.depth is not None else np.zeros(clip.shape, np.float32)
    dynamic = np.zeros(clip.shape, bool)

    # Every fourth frame may also have scene flow over four frames, which counts too.
    latent_frames = range(0, clip.shape[0], KEY_STRIDE)
    for t, field in [*enumerate(flows.scene_flow), *zip(latent_frames, flows.key_scene_flow)]:
        if field is not None:
            length = np.linalg.norm(field.values, axis=-1)
            dynamic[t] |= (length > np.maximum(MIN_MOTION_M * meter, MIN_MOTION_OF_Z * z[t])) & field.valid

    # Without instances, a last frame that lacks scene flow gets the previous mask, warped by optical flow.
    if instances is None:
        last_flow = flows.forward[-1] if flows.forward else None
        if flows.scene_flow[-1] is None and last_flow is not None and clip.depth is not None:
            dynamic[-1] = _propagate_mask_to_last_frame(clip, last_flow, dynamic[-2])
        return dynamic

    # Pixels without scene flow count as moving if most of their instance's other pixels move.
    for instance in range(1, int(instances.max(initial=0)) + 1):
        mask = instances == instance
        has_scene_flow = np.stack(
            [
                frame_mask & field.valid if field is not None else np.zeros_like(frame_mask)
                for frame_mask, field in zip(mask, flows.scene_flow)
            ]
        )
        if has_scene_flow.any() and (dynamic & has_scene_flow).sum() > 0.5 * has_scene_flow.sum():
            dynamic |= mask & ~has_scene_flow
    return dynamic & (instances > 0)


def _find_moving_by_flow(clip: AnnotatedClip, forward: Fields) -> Bool[np.ndarray, "T H W"] | None:
    """Computes a motion mask by marking the pixels whose optical flow is not explained by camera motion.

    The last frame's mask is propagated from the previous frame. Returns None if a pair of frames has no flow.
    """
    if clip.shape[0] < 2 or not all(forward):
        return None

    dynamic = np.zeros(clip.shape, bool)
    for t, flow in enumerate(forward):
        assert flow is not None
        dynamic[t] = _differs_from_rigid(clip, flow, t)
    assert forward[-1] is not None
    dynamic[-1] = _propagate_mask_to_last_frame(clip, forward[-1], dynamic[-2])
    return dynamic


def _propagate_mask_to_last_frame(
    clip: AnnotatedClip, flow: Field, dynamic: Bool[np.ndarray, "H W"]
) -> Bool[np.ndarray, "H W"]:
    """Warps the motion mask of the second-to-last frame to the last frame by optical flow, and fills small gaps."""
    assert clip.depth is not None
    starts, ends = find_flow_targets(flow, clip.depth.z[-2], clip.depth.z[-1])
    warped = np.zeros(clip.shape[1:], bool)
    reached = np.zeros(clip.shape[1:], bool)
    warped[ends] = dynamic[starts]
    reached[ends] = True
    closed = cv2.morphologyEx(warped.astype(np.uint8), cv2.MORPH_CLOSE, np.ones((3, 3), np.uint8)) > 0
    return warped | (closed & ~reached)


def _differs_from_rigid(clip: AnnotatedClip, flow: Field, t: int) -> Bool[np.ndarray, "H W"]:
    """Marks the pixels of frame `t` whose forward flow clearly differs from the flow that camera motion induces."""
    rigid = rigid_flow(clip, t, t + 1)
    valid = rigid.valid & flow.valid
    if not valid.any():
        return valid

    expected = limit_length(rigid.values)
    error = np.linalg.norm(flow.values - expected, axis=-1)
    rounding = MIN_RESIDUAL_PX + MIN_RESIDUAL_OF_FLOW * np.linalg.norm(expected, axis=-1)
    return valid & (error > np.maximum(rounding, NOISE_FACTOR * np.quantile(error[valid], 0.25)))


def _classify_instances_by_tracks(
    clip: AnnotatedClip, instances: Int32[np.ndarray, "T H W"], projected: ProjectedTracks
) -> dict[int, bool]:
    """Returns, by instance ID, whether most of the 3-D point tracks on that instance move.

    Instances with too few tracks are left out.
    """
    row = projected.row
    column = projected.column
    visible = projected.visible
    instance = np.where(visible, instances[np.arange(len(row))[:, None], row, column], 0)
    depth = np.where(visible, projected.uvz[..., 2], 0).max(0)

    # A track moves if it ever gets far enough from its first valid position.
    tracks = projected.tracks
    start = tracks.p_world[tracks.valid.argmax(0), np.arange(tracks.valid.shape[1])]
    distance = np.where(tracks.valid, np.linalg.norm(tracks.p_world - start, axis=-1), 0).max(0)
    moves = distance > np.maximum(MIN_TRACK_MOTION_M * _estimate_meter(clip), MIN_TRACK_MOTION_OF_Z * depth)

    by_instance = {}
    for number in np.unique(instance[instance > 0]):
        on_instance = (instance == number).any(0)
        if on_instance.sum() >= _MIN_TRACKS:
            by_instance[int(number)] = bool(moves[on_instance].mean() > 0.5)
    return by_instance


def sparse_scene_flow(
    clip: AnnotatedClip, projected: ProjectedTracks, instances: Int32[np.ndarray, "T H W"] | None, stride: int
) -> Fields:
    """Converts 3-D point tracks to sparse scene flow maps between the frames 0, `stride`, 2 `stride` and so on.

    A pixel gets scene flow if a visible track lands on it and agrees with its depth. Pixels on an instance boundary get
    none, because a track there may belong to the adjacent surface.
    """
    assert clip.depth is not None
    tracks = projected.tracks
    row = projected.row
    column = projected.column

    fields: Fields = []
    for t in range(0, clip.shape[0] - stride, stride):
        pixel = row[t], column[t]
        z = clip.depth.z[t][pixel]
        usable = (
            projected.visible[t] & tracks.valid[t + stride] & (np.abs(z - projected.uvz[t, :, 2]) < DEPTH_TOLERANCE * z)
        )
        if instances is not None:
            usable &= _inside_instance(instances[t])[pixel]

        values = np.zeros((*clip.shape[1:], 3), np.float32)
        valid = np.zeros(clip.shape[1:], bool)
        values[row[t][usable], column[t][usable]] = (tracks.p_world[t + stride] - tracks.p_world[t])[usable]
        valid[row[t][usable], column[t][usable]] = True
        fields.append(Field(values=values, valid=valid))
    return fields


def _inside_instance(ids: Int32[np.ndarray, "H W"]) -> Bool[np.ndarray, "H W"]:
    """Returns a mask of the pixels whose eight neighbors all have the pixel's own instance ID."""
    box = np.ones((3, 3), np.uint8)
    image = ids.astype(np.float32)
    return cv2.erode(image, box) == cv2.dilate(image, box)


def _fails_reprojection(
    clip: AnnotatedClip, mask: Bool[np.ndarray, "T H W"], others: Bool[np.ndarray, "T H W"]
) -> bool:
    """Returns whether an instance moves, judging by depth and cameras alone.

    Its pixels are reprojected into other frames as if they were static. If too few of them land on the instance again,
    it has moved. `mask` marks the instance, and `others` all other instances.
    """
    box = np.ones((3, 3), np.uint8)
    inner = np.stack([cv2.erode(frame.astype(np.uint8), box) > 0 for frame in mask])
    visible_frames = [t for t in range(len(mask)) if inner[t].sum() >= _MIN_PIXELS]
    if not visible_frames:
        return False

    pairs = [(visible_frames[0], t) for t in visible_frames[1:]]
    pairs += [(visible_frames[-1], t) for t in visible_frames[:-1]]
    fractions = filter(None, (_reprojected_fraction(clip, mask, others, inner, a, b) for a, b in pairs))
    return any(near < STATIC_FRACTION or exact < STATIC_FRACTION_EXACT for near, exact in fractions)


def _reprojected_fraction(
    clip: AnnotatedClip,
    mask: Bool[np.ndarray, "T H W"],
    others: Bool[np.ndarray, "T H W"],
    inner: Bool[np.ndarray, "T H W"],
    a: int,
    b: int,
) -> tuple[float, float] | None:
    """Measures how well an object is explained as static, by reprojecting its pixels from frame `a` into frame `b`.

    Returns the fraction that lands on the object at the expected depth, twice: with a tolerance of one pixel, and with
    none. Occluded and out-of-view pixels are ignored. Returns None if too few pixels remain.
    """
    assert clip.depth is not None
    assert clip.cameras is not None
    z = clip.depth.z
    cameras = clip.cameras
    world_from_cam = torch.from_numpy(cameras.world_from_cam)
    intrinsics = torch.from_numpy(cameras.intrinsics)

    picked = torch.from_numpy(inner[a] & clip.depth.valid[a])
    uv = camera.pixel_centers(*clip.shape[1:])[picked]
    p_a = camera.unproject(uv, torch.from_numpy(z[a]).double()[picked], intrinsics[a])
    p_b = camera.transform(camera.invert(world_from_cam[b]) @ world_from_cam[a], p_a)
    uv_b, in_front = project_in_front(p_b, intrinsics[b])
    in_view = in_front & warp.in_bounds(uv_b, *clip.shape[1:])

    # Edges are rounded to pixels, so take the range of known depth in 3 x 3 pixels (infinity and 0 if there is none).
    box = np.ones((3, 3), np.uint8)
    near = cv2.erode(np.where(z[b] > 0, z[b], np.inf).astype(np.float32), box)
    far = cv2.dilate(z[b], box)
    near_instance = cv2.dilate(mask[b].astype(np.uint8), box)

    # Unknown depth near an instance may be an occluder, and is ignored. Elsewhere it is sky, and counts as a miss.
    unknown = (z[b] <= 0) & (cv2.dilate((mask[b] | others[b]).astype(np.uint8), np.ones((5, 5), np.uint8)) > 0)
    images = np.stack((near_instance, near, far, unknown, mask[b], z[b]), axis=-1).astype(np.float64)
    near_instance, near, far, unknown, on_instance, exact_z = warp.sample(
        torch.from_numpy(images), uv_b, mode="nearest"
    ).unbind(-1)

    expected_z = p_b[:, 2]
    slack = torch.clamp(DEPTH_TOLERANCE * expected_z, min=MIN_TRACK_MOTION_M * _estimate_meter(clip))
    matches = (near_instance > 0.5) & (near < expected_z + slack) & (far > expected_z - slack)
    hidden = (near_instance < 0.5) & (near < expected_z - slack)
    counted = in_view & ~hidden & (unknown < 0.5)

    matches_exactly = (on_instance > 0.5) & ((exact_z - expected_z).abs() < slack)
    hidden_exactly = (on_instance < 0.5) & (exact_z > 0) & (exact_z < expected_z - slack)
    counted_exactly = counted & ~hidden_exactly
    if counted_exactly.sum() < _MIN_PIXELS:
        return None
    return float(matches[counted].double().mean()), float(matches_exactly[counted_exactly].double().mean())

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
from .flows import Fields, Flows, follow, limit_length, rigid_flow

MIN_MOTION_M, MIN_MOTION_OF_Z = 0.002, 0.002
"""A pixel is dynamic if its scene flow exceeds both thresholds, in meters and as a fraction of depth. Less is rounding
error."""
MIN_TRACK_MOTION_M, MIN_TRACK_MOTION_OF_Z = 0.010, 0.005
"""The least motion of a track, or of a point with quantized depth: in meters, and as a fraction of depth."""
MIN_RESIDUAL_PX, MIN_RESIDUAL_OF_FLOW, NOISE_FACTOR = 0.1, 0.01, 15.0
"""A pixel is dynamic if its flow differs from rigid flow by more than a number of pixels plus a fraction of the flow, and
by more than a multiple of the noise level. The noise level is the 25th percentile of the residual, because most pixels of a
close-up move."""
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
    """Tracks and their projections into the frames of a clip."""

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
    """Projects tracks into the clip. `world_from_first` maps the frame of the clip's first camera to the scene's world."""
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
    """Returns pixel coordinates, and whether the points are in front of the camera. Points behind it get arbitrary
    coordinates."""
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
    """Returns the motion mask, or None if the labels do not determine it and annotators must estimate it."""
    if static:
        return np.zeros(clip.shape, bool)
    if any(flows.scene_flow):
        return _by_scene_flow(clip, flows, instances)
    if clip.depth is None or clip.cameras is None:
        return None
    if instances is None:
        return _by_flow(clip, flows.forward)
    by_tracks = _by_tracks(instances, tracks) if tracks is not None else {}
    against_rigid = [
        None if flow is None else _differs_from_rigid(clip, flow, t) for t, flow in enumerate(flows.forward)
    ]
    moves = np.zeros(int(instances.max(initial=0)) + 1, bool)
    for number in range(1, len(moves)):
        if number in by_tracks:
            moves[number] = by_tracks[number]
        else:
            mask = instances == number
            others = (instances > 0) & ~mask
            moves[number] = _flow_moves(mask, against_rigid, flows.forward) or _fails_reprojection(clip, mask, others)
    return look_up(moves, instances)


def look_up(table: np.ndarray, ids: Int32[np.ndarray, "T H W"]) -> np.ndarray:
    """`table[ids]`, one frame at a time, because indexing with a whole clip would copy it to 64 bits."""
    values = np.empty(ids.shape, table.dtype)
    for t, frame in enumerate(ids):
        values[t] = table[frame]
    return values


def _flow_moves(
    mask: Bool[np.ndarray, "T H W"], against_rigid: list[Bool[np.ndarray, "H W"] | None], forward: Fields
) -> bool:
    """Whether, in any frame, most of an instance's flow differs from rigid flow."""
    for here, moves, flow in zip(mask, against_rigid, forward):
        if moves is not None and flow is not None:
            known = here & flow.visible
            if known.sum() >= _MIN_TRACKS and (moves & known).sum() > 0.5 * known.sum():
                return True
    return False


def _meter(clip: AnnotatedClip) -> float:
    """One meter in the clip's unit, for thresholds. If the scale is unknown, a twentieth of the median depth is used."""
    if clip.depth is None or clip.depth.metric or not clip.depth.valid.any():
        return 1.0
    return float(np.median(clip.depth.z[clip.depth.valid])) / 20


def _by_scene_flow(
    clip: AnnotatedClip, flows: Flows, instances: Int32[np.ndarray, "T H W"] | None
) -> Bool[np.ndarray, "T H W"]:
    """Marks pixels whose scene flow exceeds rounding error. Pixels without scene flow follow the majority of their
    instance.

    In latent frames, the scene flow to the next latent frame counts too. If the last frame has no scene flow, its mask is
    propagated from the previous frame by optical flow.
    """
    meter = _meter(clip)
    z = clip.depth.z if clip.depth is not None else np.zeros(clip.shape, np.float32)
    dynamic = np.zeros(clip.shape, bool)
    latent_frames = range(0, clip.shape[0], KEY_STRIDE)
    for t, field in [*enumerate(flows.scene_flow), *zip(latent_frames, flows.key_scene_flow)]:
        if field is not None:
            length = np.linalg.norm(field.values, axis=-1)
            dynamic[t] |= (length > np.maximum(MIN_MOTION_M * meter, MIN_MOTION_OF_Z * z[t])) & field.valid
    if instances is None:
        last_flow = flows.forward[-1] if flows.forward else None
        if flows.scene_flow[-1] is None and last_flow is not None and clip.depth is not None:
            dynamic[-1] = _carry_to_last(clip, last_flow, dynamic[-2])
        return dynamic
    for number in range(1, int(instances.max(initial=0)) + 1):
        mask = instances == number
        known = np.stack(
            [w & field.valid if field is not None else np.zeros_like(w) for w, field in zip(mask, flows.scene_flow)]
        )
        if known.any() and (dynamic & known).sum() > 0.5 * known.sum():
            dynamic |= mask & ~known
    return dynamic & (instances > 0)


def _by_flow(clip: AnnotatedClip, forward: Fields) -> Bool[np.ndarray, "T H W"] | None:
    """Marks pixels whose flow differs from rigid flow; returns None if a frame has no flow.

    The mask of the last frame is propagated from the previous frame by optical flow.
    """
    if clip.shape[0] < 2 or not all(forward):
        return None
    dynamic = np.zeros(clip.shape, bool)
    for t, flow in enumerate(forward):
        assert flow is not None
        dynamic[t] = _differs_from_rigid(clip, flow, t)
    assert forward[-1] is not None
    dynamic[-1] = _carry_to_last(clip, forward[-1], dynamic[-2])
    return dynamic


def _carry_to_last(clip: AnnotatedClip, flow: Field, dynamic: Bool[np.ndarray, "H W"]) -> Bool[np.ndarray, "H W"]:
    """Propagates the motion mask of the second-to-last frame to the last frame by optical flow, and fills small gaps."""
    assert clip.depth is not None
    starts, ends = follow(flow, clip.depth.z[-2])
    carried = np.zeros(clip.shape[1:], bool)
    reached = np.zeros(clip.shape[1:], bool)
    carried[ends] = dynamic[starts]
    reached[ends] = True
    closed = cv2.morphologyEx(carried.astype(np.uint8), cv2.MORPH_CLOSE, np.ones((3, 3), np.uint8)) > 0
    return carried | (closed & ~reached)


def _differs_from_rigid(clip: AnnotatedClip, flow: Field, t: int) -> Bool[np.ndarray, "H W"]:
    """Marks the pixels of frame t whose forward flow clearly differs from rigid flow (see `MIN_RESIDUAL_PX`)."""
    rigid = rigid_flow(clip, t, t + 1)
    known = rigid.valid & flow.valid
    if not known.any():
        return known
    expected = limit_length(rigid.values)
    error = np.linalg.norm(flow.values - expected, axis=-1)
    rounding = MIN_RESIDUAL_PX + MIN_RESIDUAL_OF_FLOW * np.linalg.norm(expected, axis=-1)
    return known & (error > np.maximum(rounding, NOISE_FACTOR * np.quantile(error[known], 0.25)))


def _by_tracks(instances: Int32[np.ndarray, "T H W"], projected: ProjectedTracks) -> dict[int, bool]:
    """Instance -> whether most of its tracks move, for instances with enough tracks."""
    row = projected.row
    column = projected.column
    visible = projected.visible
    instance = np.where(visible, instances[np.arange(len(row))[:, None], row, column], 0)
    depth = np.where(visible, projected.uvz[..., 2], 0).max(0)
    tracks = projected.tracks
    start = tracks.p_world[tracks.valid.argmax(0), np.arange(tracks.valid.shape[1])]
    distance = np.where(tracks.valid, np.linalg.norm(tracks.p_world - start, axis=-1), 0).max(0)
    moves = distance > np.maximum(MIN_TRACK_MOTION_M, MIN_TRACK_MOTION_OF_Z * depth)
    by_instance = {}
    for number in np.unique(instance[instance > 0]):
        on_it = (instance == number).any(0)
        if on_it.sum() >= _MIN_TRACKS:
            by_instance[int(number)] = bool(moves[on_it].mean() > 0.5)
    return by_instance


def sparse_scene_flow(
    clip: AnnotatedClip, projected: ProjectedTracks, instances: Int32[np.ndarray, "T H W"] | None, stride: int
) -> Fields:
    """Returns scene flow from tracks for frames 0, stride, ..., at pixels whose depth agrees with a visible track.

    Pixels on an instance boundary get none, because a track there may belong to the adjacent surface.
    """
    assert clip.depth is not None
    tracks = projected.tracks
    row = projected.row
    column = projected.column
    fields: Fields = []
    for a in range(0, clip.shape[0] - stride, stride):
        pixel = row[a], column[a]
        z = clip.depth.z[a][pixel]
        good = (
            projected.visible[a] & tracks.valid[a + stride] & (np.abs(z - projected.uvz[a, :, 2]) < DEPTH_TOLERANCE * z)
        )
        if instances is not None:
            good &= _inside_instance(instances[a])[pixel]
        values = np.zeros((*clip.shape[1:], 3), np.float32)
        valid = np.zeros(clip.shape[1:], bool)
        values[row[a][good], column[a][good]] = (tracks.p_world[a + stride] - tracks.p_world[a])[good]
        valid[row[a][good], column[a][good]] = True
        fields.append(Field(values=values, valid=valid))
    return fields


def _inside_instance(ids: Int32[np.ndarray, "H W"]) -> Bool[np.ndarray, "H W"]:
    """True where the eight neighbors show the same instance."""
    box = np.ones((3, 3), np.uint8)
    image = ids.astype(np.float32)
    return cv2.erode(image, box) == cv2.dilate(image, box)


def _fails_reprojection(
    clip: AnnotatedClip, mask: Bool[np.ndarray, "T H W"], others: Bool[np.ndarray, "T H W"]
) -> bool:
    """Whether an instance moves: its points, assumed static, do not reproject onto it in some other frame."""
    box = np.ones((3, 3), np.uint8)
    inner = np.stack([cv2.erode(frame.astype(np.uint8), box) > 0 for frame in mask])
    shown = [t for t in range(len(mask)) if inner[t].sum() >= _MIN_PIXELS]
    pairs = [(shown[0], t) for t in shown[1:]] + [(shown[-1], t) for t in shown[:-1]] if shown else []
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
    """Returns the fraction of the instance's inner pixels in frame a that reproject onto it in frame b: within one pixel,
    and exactly. Returns None if there are too few pixels.

    Occluded pixels do not count, nor do pixels near unknown depth of this or another instance, which may occlude them.
    Unknown depth elsewhere is sky: if a pixel lands there, the instance has moved.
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

    # nearest and farthest known depth within a pixel, because edges are rounded to pixels; infinity and 0 if none is known
    box = np.ones((3, 3), np.uint8)
    near = cv2.erode(np.where(z[b] > 0, z[b], np.inf).astype(np.float32), box)
    far = cv2.dilate(z[b], box)
    around = cv2.dilate(mask[b].astype(np.uint8), box)
    unknown = (z[b] <= 0) & (cv2.dilate((mask[b] | others[b]).astype(np.uint8), np.ones((5, 5), np.uint8)) > 0)
    images = np.stack((around, near, far, unknown, mask[b], z[b]), axis=-1).astype(np.float64)
    around, near, far, unknown, on_it, exact_z = warp.sample(torch.from_numpy(images), uv_b, mode="nearest").unbind(-1)

    expected_z = p_b[:, 2]
    slack = torch.clamp(DEPTH_TOLERANCE * expected_z, min=MIN_TRACK_MOTION_M * _meter(clip))
    found = (around > 0.5) & (near < expected_z + slack) & (far > expected_z - slack)
    hidden = (around < 0.5) & (near < expected_z - slack)
    counted = in_view & ~hidden & (unknown < 0.5)
    found_exactly = (on_it > 0.5) & ((exact_z - expected_z).abs() < slack)
    hidden_exactly = (on_it < 0.5) & (exact_z > 0) & (exact_z < expected_z - slack)
    counted_exactly = counted & ~hidden_exactly
    if counted_exactly.sum() < _MIN_PIXELS:
        return None
    return float(found[counted].double().mean()), float(found_exactly[counted_exactly].double().mean())

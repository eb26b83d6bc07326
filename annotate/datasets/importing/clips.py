"""Cuts the scenes of a dataset into clips, and loads the clips with the dataset's labels."""

import hashlib
from collections.abc import Mapping
from dataclasses import replace
from fractions import Fraction

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32, Int64

from ....shared.clip import KEY_STRIDE, AnnotatedClip, Cameras, Depth, Motion, Tracks
from ....shared.errors import InputError, report_unread
from ....shared.geometry import poses
from ....shared.label_files.captions import clean_caption
from ....shared.label_files.image_geometry import MAX_OFF_CENTER, check_plausible
from ....shared.origin import Origin
from ....shared.video import Video
from ...cameras.given.pose_fit import TrackedClip, check_poses
from ...ingest import sampling
from ...ingest.cut import Cut, Span, build_spans, clip_size
from ...ingest.screen import phash
from ..dataset import Facts, Field, Frame, Scene
from . import dynamics, estimates
from .fitting import LabelResizer
from .flows import Fields, Flows

_TIME_BASE = Fraction(1, 1_000_000)
_SAME_LENS = 1e-3
"""The relative difference up to which the intrinsics of two frames count as equal."""
Arrays = dict[str, np.ndarray | None]
"""The labels of all frames of a clip, keyed by the field names of `Frame`; None if any frame lacks that label."""


def cut_scene(scene: Scene, cut: Cut, scores: Mapping[str, float], known_as: str = "") -> list[Span]:
    """Divides a dataset's scene into clips, and returns the frame range and metadata of each, without its pixels.

    A frame range into which no clip fits is returned too, marked as rejected. `scores` are added to every clip.
    `known_as` is the URI that the scene had before it was moved, so that its clips keep their IDs.
    """
    facts = scene.facts
    clip_spans = []
    video = as_video(facts, cut.fps, known_as)
    for numbers in facts.shots:
        seconds = numbers / (video.fps * facts.step)
        # A dataset has no flow across a missing frame, and its clips store no timestamps. Many scenes are short,
        # and would lose most of their ground truth at a low frame rate.
        windows = sampling.choose_clips(seconds, 0, len(numbers), cut.without("bridge_drops", "keep_fps"))
        clip_spans += build_spans(video, windows, numbers, cut)

    if scene.facts.is_scale_guessed:
        scores = {**scores, "is_scale_guessed": 1.0}
    if facts.fps is None:
        scores = {**scores, sampling.GUESSED_RATE: 1.0}
    return [replace(span, scores={**span.scores, **scores}, **_hash_middle_frame(scene, span)) for span in clip_spans]


def as_video(facts: Facts, wanted_fps: float, known_as: str = "") -> Video:
    """Builds video metadata for a dataset's scene, so that the scene can be cut into clips like a video file.

    If the scene's frame rate is unknown, it gets `wanted_fps`. `known_as` is the URI that the scene had before it was
    moved, so that its clips keep their IDs.
    """
    numbers = np.concatenate(facts.shots)
    fps = facts.fps or wanted_fps
    seconds = numbers / (fps * facts.step)

    identity = f"{known_as or facts.uri} {len(numbers)} {facts.height} {facts.width}"
    if facts.is_turned:
        identity += " turned"

    return Video(
        uri=facts.uri,
        fps=fps,
        height=facts.height,
        width=facts.width,
        num_frames=len(numbers),
        identity=hashlib.blake2b(identity.encode(), digest_size=16).hexdigest(),
        licence=facts.licence,
        unused=facts.unused,
        time_base=_TIME_BASE,
        pts=np.round(seconds / float(_TIME_BASE)).astype(np.int64),
    )


def _hash_middle_frame(scene: Scene, span: Span) -> dict[str, int]:
    """Computes the perceptual hash of a clip's middle frame, for finding duplicates. A rejected clip gets none."""
    if span.reason:
        return {}
    rgb = scene.frame(int(span.frames[len(span.frames) // 2])).rgb
    return {"phash": phash(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY))}


def load(scene: Scene, span: Span, cut: Cut, source: str) -> AnnotatedClip:
    """Loads one clip of a dataset's scene, with all labels that the dataset provides or that follow from them.

    Args:
        scene: The open scene.
        span: The clip's ID and frame numbers.
        cut: The options that decide the clip's resolution.
        source: The dataset's name, which is stored as the source of each label.

    Raises:
        InputError: If a file is unreadable or implausible. The message names the file.
    """
    facts = scene.facts
    arrays, flows = _read_frames(scene, span.frames, cut)
    rgb = arrays["rgb"]
    z = arrays["z"]
    assert rgb is not None
    clip = AnnotatedClip(
        id=span.id,
        rgb=rgb,
        fps=span.fps,
        source=facts.uri,
        frames=span.frames,
        caption=clean_caption(facts.uri, scene.caption(span.frames) or ""),
        licence=facts.licence,
        scores=span.scores,
    )
    origin = Origin.MEASURED if facts.is_measured else Origin.IMPORTED
    if z is not None:
        depth = Depth(
            z=z,
            valid=z > 0,
            metric=facts.metric,
            source=source,
            origin=facts.depth_origin or origin,
            from_network=facts.refines_depth,
        )
        clip = clip.with_(depth=depth)

    world_from_cam = arrays["world_from_cam"]
    intrinsics = arrays["intrinsics"]
    if world_from_cam is not None and intrinsics is not None:
        cameras = Cameras(
            world_from_cam=poses.relative_to_first(world_from_cam),
            intrinsics=intrinsics,
            metric=facts.metric,
            source=source,
            origin=origin,
            degenerate=facts.degenerate,
            focal_source=facts.focal_source or ("given" if facts.is_measured else "network"),
            focal_rel_ci=facts.focal_rel_ci,
        )
        clip = clip.with_(cameras=cameras)
        if not facts.is_measured:
            clip = estimates.mark_imported(clip, world_from_cam[0], file_id=source)
        if not facts.is_measured and z is None:  # with depth, the scene's self-check detects inverted poses
            tracked = TrackedClip.of(clip, replace(cameras, world_from_cam=world_from_cam))
            check_poses([tracked], facts.uri, is_trusted=facts.trusts_poses)
    elif intrinsics is not None:
        clip = clip.with_(known_intrinsics=_as_calibration(facts.uri, intrinsics, clip.shape[1:]))

    clip = clip.with_scale_source("network" if facts.is_scale_guessed else "measured")
    flows = flows.complete(clip, static=facts.static)
    return _add_motion_labels(flows.store(clip, source), arrays, flows, scene, source)


def _as_calibration(
    uri: str, intrinsics: Float64[np.ndarray, "T 4"], size: tuple[int, ...]
) -> Float64[np.ndarray, " 4"] | None:
    """Returns the intrinsics of frames without poses as one calibration, or reports why they cannot be one."""
    if not _fit_frames(uri, intrinsics, size):
        report_unread(
            f"{uri}: has no poses, and intrinsics that do not seem to fit its frames, so they are estimated too. "
            "To use them, give fx, fy, cx and cy in pixels of these frames, with the principal point near the center."
        )
        return None
    if not np.allclose(intrinsics, intrinsics[0], rtol=_SAME_LENS):
        report_unread(f"{uri}: has intrinsics that change within a clip, but no poses, so they are estimated too")
        return None
    return intrinsics[0]


def _fit_frames(uri: str, intrinsics: Float64[np.ndarray, "T 4"], size: tuple[int, ...]) -> bool:
    """Returns whether intrinsics describe a usual lens, in pixels of frames of this size and not of resized ones."""
    height, width = size
    fractions = intrinsics / (width, height, width, height)
    try:
        check_plausible(uri, fractions)
    except InputError:
        return False
    off_center = np.abs(2 * fractions[:, 2:] - 1)
    return bool(off_center.max() <= MAX_OFF_CENTER)


def _read_frames(scene: Scene, numbers: Int64[np.ndarray, " T"], cut: Cut) -> tuple[Arrays, Flows]:
    """Reads a clip's frames with their labels and flow, and resizes them to the clip's resolution.

    Returns the stacked per-frame arrays by name, and the flow between the frames. Only one frame at a time is in memory
    at the native resolution.
    """
    facts = scene.facts
    frame_numbers = numbers.tolist()
    height, width = clip_size(facts.height, float(facts.width), cut)
    resizer = LabelResizer.between((facts.height, facts.width), (height, width))
    arrays: Arrays = {}
    flows = Flows()
    has_label: dict[str, list[bool]] = {}

    def read_flow(frame: Frame, t: int, to: int) -> Field | None:
        field = scene.flow(frame_numbers[t], frame_numbers[to])
        return None if field is None else resizer.field(field, frame.z, pixels=True)

    def read_scene_flow(frame: Frame, t: int, to: int) -> Field | None:
        field = scene.scene_flow(frame_numbers[t], frame_numbers[to], frame)
        if field is not None and facts.static:  # only `valid` is used
            valid = resizer.nearest(field.valid)
            return Field(values=np.broadcast_to(np.zeros(3, np.float32), (*valid.shape, 3)), valid=valid)
        return None if field is None else resizer.field(field, frame.z, pixels=False)

    for t, number in enumerate(frame_numbers):
        frame = scene.frame(number)
        if frame.rgb.shape[:2] != (facts.height, facts.width):
            description = f"{frame.rgb.shape[1]} x {frame.rgb.shape[0]}"
            raise InputError(f"{facts.uri}: frame {number} is {description}, expected {facts.width} x {facts.height}")

        is_latent_frame = t % KEY_STRIDE == 0
        next_latent_frame = t + KEY_STRIDE
        if t + 1 < len(frame_numbers):
            flows.forward.append(read_flow(frame, t, t + 1))
        if t > 0:
            flows.backward.append(read_flow(frame, t, t - 1))
        neighbor = t + 1 if t + 1 < len(frame_numbers) else max(t - 1, 0)  # the last frame looks back
        flows.scene_flow.append(read_scene_flow(frame, t, neighbor))
        if is_latent_frame and next_latent_frame < len(frame_numbers):
            flows.key_scene_flow.append(read_scene_flow(frame, t, next_latent_frame))
            flows.key_forward.append(read_flow(frame, t, next_latent_frame))
        if is_latent_frame and t > 0:
            flows.key_backward.append(read_flow(frame, t, t - KEY_STRIDE))

        _store_frame(arrays, _resize_frame(frame, resizer), t, len(frame_numbers))
        for name, value in vars(frame).items():
            has_label.setdefault(name, []).append(value is not None)

    if not facts.static:  # static scenes derive missing flow from depth and cameras
        steps = zip(flows.forward, np.diff(numbers))
        has_label["flow"] = [flow is not None for flow, step in steps if step == facts.step]
    for name, is_present in has_label.items():
        if any(is_present) and not all(is_present):
            description = f"{facts.uri}: only some frames have the label `{name}`"
            report_unread(f"{description}, so a clip that includes any other frame is imported without this label")
    return arrays, flows


def _resize_frame(frame: Frame, resizer: LabelResizer) -> Frame:
    """Resizes a frame's image and labels to the clip's resolution, and adjusts its intrinsics to match."""
    return Frame(
        rgb=resizer.rgb(frame.rgb),
        z=None if frame.z is None else resizer.depth(frame.z),
        sky=None if frame.sky is None else resizer.nearest(frame.sky),
        instances=None if frame.instances is None else resizer.nearest(frame.instances),
        world_from_cam=frame.world_from_cam,
        intrinsics=None if frame.intrinsics is None else resizer.intrinsics(frame.intrinsics),
    )


def _store_frame(arrays: Arrays, frame: Frame, t: int, num_frames: int) -> None:
    """Copies a frame's image and labels to index `t` of the clip's arrays, which are allocated on first use.

    This avoids stacking, which would hold the clip in memory twice. A label that any frame lacks becomes None.
    """
    for name, value in vars(frame).items():
        if value is None:
            arrays[name] = None
        elif name not in arrays:
            arrays[name] = np.empty((num_frames, *value.shape), value.dtype)
        if (array := arrays[name]) is not None:
            array[t] = value


def _add_motion_labels(clip: AnnotatedClip, arrays: Arrays, flows: Flows, scene: Scene, source: str) -> AnnotatedClip:
    """Returns the clip with the point tracks, motion masks and scene flow that follow from the dataset's labels.

    Labels that do not follow exactly are left for the annotators to estimate. A pixel is dynamic because it moves,
    never because of its semantic class.
    """
    world_from_cam = arrays["world_from_cam"]
    ids = arrays["instances"]
    if world_from_cam is None:
        return clip
    world_from_first = world_from_cam[0]
    static = scene.facts.static
    instances = None if ids is None else _renumber_instances(ids)

    tracks = None
    if clip.cameras is not None and (scene_tracks := scene.tracks(clip.frames)) is not None:
        tracks = dynamics.project_tracks(scene_tracks, clip, world_from_first)
        clip = clip.with_(tracks=_select_tracks(tracks, world_from_first, scene.facts.max_tracks, source))

    dynamic = dynamics.find_moving(clip, flows, instances, tracks, static=static)
    if dynamic is None:
        return clip

    fields = flows.scene_flow
    key_fields = flows.key_scene_flow
    if tracks is not None and clip.depth is not None:
        fields, key_fields = (dynamics.sparse_scene_flow(clip, tracks, instances, s) for s in (1, KEY_STRIDE))

    first_from_world = world_from_first[:3, :3].T
    num_pairs = clip.shape[0] - 1
    num_latent_pairs = (clip.shape[0] - 1) // KEY_STRIDE
    scene_flow, valid = _stack_scene_flow(fields, dynamic[:num_pairs], first_from_world, clip, 1, static=static)

    key_scene_flow = key_valid = None
    if static or (num_latent_pairs and tracks is None and all(key_fields)):
        key_dynamic = dynamic[0 : num_latent_pairs * KEY_STRIDE : KEY_STRIDE]
        key_scene_flow, key_valid = _stack_scene_flow(
            key_fields, key_dynamic, first_from_world, clip, KEY_STRIDE, static=static
        )

    motion = Motion(
        dynamic=dynamic,
        scene_flow=scene_flow,
        scene_flow_valid=valid,
        key_scene_flow=key_scene_flow,
        key_scene_flow_valid=key_valid,
        sky=arrays["sky"],
        instances=instances,
        source=source,
    )
    return clip.with_(motion=motion)


def _select_tracks(
    projected: dynamics.ProjectedTracks, world_from_first: Float64[np.ndarray, "4 4"], max_tracks: int, source: str
) -> Tracks | None:
    """Picks up to `max_tracks` point tracks evenly from those visible in the clip, or returns None if it picks none.

    Their 3-D points are converted to the coordinates of the clip's first camera.
    """
    visible = np.flatnonzero(projected.visible.any(0))
    track_indices = visible[np.linspace(0, len(visible), min(max_tracks, len(visible)), endpoint=False).astype(int)]
    if not len(track_indices):
        return None

    valid = projected.tracks.valid[:, track_indices]
    p_first = poses.transform(poses.inverse(world_from_first), projected.tracks.p_world[:, track_indices])
    p_first = np.where(valid[..., None], p_first, 0).astype(np.float32)
    return Tracks(p_world=p_first, visible=projected.visible[:, track_indices], valid=valid, source=source)


def _stack_scene_flow(
    fields: Fields,
    dynamic: Bool[np.ndarray, "P H W"],
    first_from_world: Float64[np.ndarray, "3 3"],
    clip: AnnotatedClip,
    stride: int,
    *,
    static: bool,
) -> tuple[Float32[np.ndarray, "P H W 3"], Bool[np.ndarray, "P H W"]]:
    """Stacks the scene flow of all frame pairs into one array, rotated into the first camera's coordinates.

    Returns the array and its validity mask. Static pixels get exactly 0, and with `static` all pixels do. To save
    memory, each element of the input `fields` is set to None once it is copied.
    """
    vectors = np.zeros((*dynamic.shape, 3), np.float32)

    # The zero motion of a static pixel is valid wherever its depth is.
    valid = ~dynamic
    if clip.depth is not None:
        valid &= clip.depth.valid[0 : len(dynamic) * stride : stride]

    for pair in range(len(dynamic)):
        field = fields[pair]
        fields[pair] = None
        if field is not None and static:
            valid[pair] &= field.valid
        elif field is not None:
            has_motion = dynamic[pair] & field.valid
            vectors[pair][has_motion] = field.values[has_motion] @ first_from_world.T
            valid[pair] |= has_motion
    return vectors, valid


def _renumber_instances(ids: Int32[np.ndarray, "T H W"]) -> Int32[np.ndarray, "T H W"]:
    """Renumbers instance IDs to 1, 2, ... in the order of the dataset's IDs; 0 stays 0."""
    assert ids.min(initial=0) == 0, "ids are not negative"
    if ids.max() >= 1 << 24:  # too many for a table
        _, indices = np.unique(np.concatenate(([0], ids.ravel())), return_inverse=True)
        return indices[1:].reshape(ids.shape).astype(np.int32)

    exists = np.zeros(int(ids.max()) + 1, bool)
    for frame in ids:
        exists[frame] = True
    exists[0] = False
    return dynamics.look_up(np.cumsum(exists, dtype=np.int32) * exists, ids)

"""Finds the sky of a clip: it has no parallax, and it follows the cameras' rotation.

MoGe-2 and some external models mark the sky themselves. For other depth, `sky_regions` outlines the regions at the top
of a few frames, and `sky_verdict` judges them. This module adds the evidence of parallax and of the other frames, and
propagates the result to the whole clip.
"""

from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool

from ...shared.clip import KEY_STRIDE, AnnotatedClip, RawDepth
from ...shared.geometry import stacks
from ...shared.geometry.flow import nearest_values, read
from ...shared.origin import Origin
from ..cameras.flags import UNRELIABLE, WITHOUT_PARALLAX
from ..flow.grid import FlowGrid
from ..flow.workspace import Workspace
from ..instances.segmenter import Segment
from . import far_masks, sky_regions
from .areas import Mask, find_plain
from .scene_layers.static import COLOR_NOISE, choose_reference_frames
from .sky_regions import Frame
from .sky_verdict import Verdict, judge_region
from .views import PosedFrames

STRIDE = 12
"""At most about one frame in this many is searched for sky, because SAM may have to encode it for that alone."""
MIN_PARALLAX_PX, MIN_FLOW_GAIN = 2.0, 0.5
"""The thresholds above which a region has parallax.

Its flow must differ from that of the camera's rotation by `MIN_PARALLAX_PX` grid points, and must lower the photometric
error by `MIN_FLOW_GAIN` gray levels.
"""
OUTDOORS_M, OUTDOORS_RATIO = 8.0, 3.0
"""The largest depth of a room: in meters, and for relative depth in units of the lower half of the frame."""

Masks = Bool[np.ndarray, "T H W"]


class Sky(NamedTuple):
    """The sky of a clip, and the regions that may be either sky or a surface."""

    mask: Masks | None
    """None if the clip lacks the labels from which the sky is found."""
    uncertain: Masks | None = None
    """None if no regions were judged."""


@dataclass(eq=False)
class _Region:
    mask: Mask
    verdict: Verdict


def find_sky(clip: AnnotatedClip, workspace: Workspace, segment: Segment | None = None, every: int = 1) -> Sky:
    """Finds the sky in each frame.

    The mask comes with the instances, or else from a depth network that marks the sky, or else from the outlines of
    regions. Those need estimated depth, flow and cameras.

    Args:
        clip: The frames and their labels.
        workspace: The clip's frames and flow at other sizes.
        segment: SAM. Without it, only the plain parts of the sky are found.
        every: The stride of the object tracker's keyframes, whose embeddings SAM reuses.
    """
    raw = clip.raw_depth
    given = None if clip.instances is None else clip.instances.sky
    if raw is None or clip.origins.raw_depth is Origin.MEASURED or clip.flow is None or clip.cameras is None:
        return Sky(given)
    if given is not None and (given.any() or raw.marks_sky):
        return Sky(given)

    may_be_sky = np.ones(clip.shape, bool) if clip.instances is None else clip.instances.ids == 0
    if raw.sky is not None:
        return Sky(raw.sky & may_be_sky)

    flow = workspace.follow(clip.flow).reduced()
    if raw.marks_sky:
        return Sky(_propagate_network_sky(clip, raw, flow) & may_be_sky)
    if raw.in_unit_of_cameras and raw.scale_source == "measured":  # a sensor gets no depth from the sky
        may_be_sky &= ~raw.valid

    # An empty mask from another tool may mean that there is no sky, or that the tool did not look for it.
    certain, possible = _segment_sky(clip, raw, flow, segment, every)
    mask = certain & may_be_sky if given is None else given
    uncertain = (certain | possible) & may_be_sky & ~mask
    return Sky(mask, uncertain)


def _reduce_views(clip: AnnotatedClip, flow: FlowGrid) -> PosedFrames:
    return PosedFrames.of(flow.frames.on_cpu(), clip.cameras).resize(flow.size)


def _propagate_network_sky(clip: AnnotatedClip, raw: RawDepth, flow: FlowGrid) -> Masks:
    """Returns a sky mask for every frame, from a depth network that marks the sky as invalid pixels.

    If the network ran on only some frames, their masks are propagated to the others.
    """
    depth_frames = list(raw.frames or range(len(clip.rgb)))
    if len(depth_frames) == len(clip.rgb):
        return ~raw.valid

    views = _reduce_views(clip, flow)
    keyframes = [depth_frames[k] for k in choose_reference_frames(len(depth_frames))]
    masks = stacks.resized_mask(~raw.valid[keyframes], views.size)
    sky = far_masks.propagate_masks(
        clip.rgb, views, keyframes, masks, set(range(len(clip.rgb))).difference(depth_frames)
    )
    sky[depth_frames] = ~raw.valid[depth_frames]
    return sky


def _segment_sky(
    clip: AnnotatedClip, raw: RawDepth, flow: FlowGrid, segment: Segment | None, every: int
) -> tuple[Masks, Masks]:
    """Returns the masks of what is certainly sky, and of what is possibly sky."""
    assert clip.cameras is not None
    views = _reduce_views(clip, flow)
    sam_frames = stacks.evenly_spaced(len(clip.rgb), 1 if segment is None else every)
    frames = _prepare_frames(clip, raw, views, flow, sam_frames)
    if not frames:
        return np.zeros(clip.shape, bool), np.zeros(clip.shape, bool)

    predict = None if segment is None else segment(clip.rgb[sam_frames])
    shows_parallax = (WITHOUT_PARALLAX | UNRELIABLE).isdisjoint(clip.cameras.flags)
    regions: dict[int, list[_Region]] = {t: [] for t in frames}
    outlines = sky_regions.outline_regions({sam_frames.index(t): frame for t, frame in frames.items()}, predict)
    for (t, frame), masks in zip(frames.items(), outlines):
        for mask in masks:
            verdict = judge_region(frame, mask)
            if verdict > Verdict.SURFACE and shows_parallax and _has_parallax(mask & frame.is_plain, views, flow, t):
                verdict = Verdict.UNCERTAIN if verdict == Verdict.SKY else Verdict.SURFACE  # clouds may drift
            if verdict > Verdict.SURFACE:
                regions[t].append(_Region(mask, verdict))
    _share_verdicts(regions, views)

    def collect(least: Verdict) -> Bool[np.ndarray, "K h w"]:
        return np.stack([sky_regions.fill_gaps(frames[t], _unite(regions[t], least, views)) for t in frames])

    def propagate(masks: Bool[np.ndarray, "K h w"]) -> Masks:
        return far_masks.propagate_masks(clip.rgb, views, list(frames), masks, range(len(clip.rgb)), fills_unseen=True)

    certain = collect(Verdict.SKY)
    possible = collect(Verdict.UNCERTAIN)
    sky = propagate(certain)
    return sky, sky if np.array_equal(certain, possible) else propagate(possible)


def _prepare_frames(
    clip: AnnotatedClip, raw: RawDepth, views: PosedFrames, flow: FlowGrid, allowed: list[int]
) -> dict[int, Frame]:
    """Chooses a few of the `allowed` frames, near those that have depth, and returns them by their numbers."""
    with_depth = np.flatnonzero(raw.valid.any((1, 2)))
    chosen = with_depth[choose_reference_frames(len(with_depth), max(len(clip.rgb) // STRIDE + 1, 3))]
    depths = {}
    for source in chosen.tolist():
        t = allowed[np.abs(np.subtract(allowed, source)).argmin()]
        (z,) = stacks.resized_mask((raw.z[source] * raw.valid[source])[None], views.size)
        if t != source:
            z = nearest_values(z, flow.trace(source, t))
        if z.any():
            depths[t] = z

    frames = {}
    units = {t: _measure_foreground(z) for t, z in depths.items()}
    for t, z in depths.items():
        has_depth = z > 0
        if raw.inverse:  # its shift is unknown, so what is farthest is put one unit beyond any room
            z = 1 / ((z - z.min()) / max(units[t] - z.min(), 1e-9) + 1 / (OUTDOORS_RATIO + 1))
        else:
            z = np.where(has_depth, z, np.quantile(z[has_depth], 0.99)) / units[t]

        # All frames get one scale, because that of a depth network jumps between them.
        room = OUTDOORS_M / np.median(list(units.values())) if raw.metric else OUTDOORS_RATIO
        z = (z / room).astype(np.float32)
        is_background = np.ones(views.size, bool)
        for covered in (clip.overlay, clip.instances and clip.instances.ids):
            if covered is not None:
                is_background &= stacks.resized_mask(covered[t : t + 1] == 0, views.size)[0]
        frames[t] = Frame(rgb=views.rgb[t], z=z, has_depth=has_depth, is_background=is_background)
    return frames


def _measure_foreground(z: np.ndarray) -> float:
    """Returns the median of the lower half of a depth map's valid pixels, which seldom show the sky."""
    values = z[z > 0]
    return float(np.median(values[len(values) // 2 :]))


def _has_parallax(region: Mask, views: PosedFrames, flow: FlowGrid, t: int) -> bool:
    """Returns whether optical flow explains a region of frame t in a nearby frame better than pure rotation does.

    The photometric error decides. Flow alone would not tell, because a plain sky takes on the flow of the foreground.
    """
    for other in {max(t - KEY_STRIDE, 0), min(t + KEY_STRIDE, len(views.rgb) - 1)} - {t}:
        by_flow = flow.trace(other, t)
        by_rotation, is_inside, _ = far_masks.project_at_infinity(views, t, other)
        is_plain = find_plain(views.rgb[other]).view(np.uint8)
        stays_plain = nearest_values(is_plain, by_flow) & nearest_values(is_plain, by_rotation)
        gray, other_gray = (views.rgb[frame].mean(-1, dtype=np.float32) for frame in (t, other))
        changes = np.stack([gray - read(other_gray, *at) for at in (by_rotation, by_flow)])
        is_occluded = np.abs(changes).max(0) > 3 * COLOR_NOISE
        is_seen = region & is_inside & (stays_plain > 0) & ~is_occluded
        if not is_seen.any():
            continue

        # The mean change in brightness is subtracted, because the exposure may change.
        rotation_error, flow_error = (np.abs(change - change.mean()).mean() for change in changes[:, is_seen])
        parallax_px = np.hypot(*np.subtract(by_flow, by_rotation))[is_seen].mean()
        if parallax_px > MIN_PARALLAX_PX and rotation_error > flow_error + MIN_FLOW_GAIN:
            return True
    return False


def _share_verdicts(regions: dict[int, list[_Region]], views: PosedFrames) -> None:
    """Raises the verdict of each region to that which the adjacent searched frames reach in the same direction.

    So the sky stays sky when the camera turns, and only a corner of it is left.
    """
    for source, t in (*pairwise(regions), *pairwise(reversed(regions))):
        at, is_inside, color_error = far_masks.project_at_infinity(views, t, source)
        looks_same = is_inside & (color_error < 2 * COLOR_NOISE)
        for verdict in (Verdict.UNCERTAIN, Verdict.SKY):
            agrees = nearest_values(_unite(regions[source], verdict, views).view(np.uint8), at)
            for region in regions[t]:
                votes = agrees[region.mask & looks_same]
                if votes.sum() > max(len(votes) / 2, region.mask.sum() / 10):
                    region.verdict = max(region.verdict, verdict)


def _unite(regions: list[_Region], least: Verdict, views: PosedFrames) -> Mask:
    """Returns the union of the regions that have at least this verdict."""
    masks = [region.mask for region in regions if region.verdict >= least]
    return np.logical_or.reduce([np.zeros(views.size, bool), *masks])

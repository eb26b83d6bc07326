"""The point tracks of a sequence, for the formats that have them."""

import numpy as np

from ...annotate.joining.seams import sample_nearest
from ...shared import camera
from ...shared.clip import AnnotatedClip, Tracks
from ...shared.geometry.resize import Resize
from ...shared.labels.tracks import resting
from ...shared.labels.tracks.queries import MOVING_QUERIES, SCENE_QUERIES, Queries, choose_queries
from ...shared.labels.tracks.surfaces import Surfaces, find_missing_label
from ...shared.labels.tracks.tracker import track
from .sequence import ExportSequence
from .shots.overview import join_tracks

_PARTS = ("rgb", "overlay", "cameras", "depth", "flow.forward", "flow.backward", "motion")


def track_sequence(sequence: ExportSequence) -> tuple[Queries, Tracks]:
    """Samples query points in an exported clip or shot, and tracks them in 3-D.

    Static points are followed into all other clips of the shot, and moving points only into later ones. The clips share
    one budget of queries, so that the result grows only linearly with the shot's length.

    Returns:
        The queries as rows of (frame, x, y) in the exported video, and their tracks.
    """
    num_clips = len(sequence.shot.rows)
    clip_tracks: list[tuple[int, Tracks]] = []
    all_queries = [np.zeros((0, 3))]
    colors = []
    start = 0
    for clip in sequence.clips(_PARTS):
        if missing := find_missing_label(clip):
            sequence.notes.append(
                f"clip {clip.id} has no tracks, because it has no {missing} to compute point tracks from"
            )
        else:
            queries = choose_queries(clip, SCENE_QUERIES // num_clips + 1, MOVING_QUERIES // num_clips + 1)
            queries = queries[is_inside(sequence.view.pixels(queries[:, 1:]), sequence.view)]
            tracks = track(clip, queries)
            tracks.visible[~_is_in_view(clip, tracks.p_world, sequence.view)] = False
            clip_tracks.append((start, tracks))
            colors.append(resting.read_colors(clip.rgb, queries))
            all_queries.append(np.column_stack((start + queries[:, 0], sequence.view.pixels(queries[:, 1:]))))
        start += len(clip.rgb)

    joined = join_tracks(clip_tracks, sequence.num_frames)
    if len(clip_tracks) > 1:
        is_static = np.concatenate(
            [part.valid.all(0) & ~np.ptp(part.p_world, axis=0).any(-1) for _, part in clip_tracks]
        )
        _continue_tracks(sequence, joined, is_static, np.concatenate(colors))
    return np.concatenate(all_queries), joined


def _continue_tracks(sequence: ExportSequence, tracks: Tracks, is_static: np.ndarray, colors: resting.Colors) -> None:
    """Extends point tracks, in place, from the clip of their query into the other clips of the shot."""
    p_world = tracks.p_world[tracks.valid.argmax(0), np.arange(len(is_static))]
    frames = slice(0, 0)
    earlier = None
    for clip in sequence.clips(_PARTS):
        frames = slice(frames.stop, frames.stop + len(clip.rgb))
        if find_missing_label(clip):
            earlier = None
            continue

        # Static points keep their position, so only their visibility must be found.
        points = np.flatnonzero(is_static & ~tracks.valid[frames].any(0))
        seen = resting.observe(Surfaces(clip), p_world[points], colors[points])
        tracks.valid[frames, points] = seen.valid
        tracks.p_world[frames, points] = np.where(seen.valid[..., None], p_world[points], 0)
        tracks.visible[frames, points] = seen.visible & _is_in_view(clip, tracks.p_world[frames, points], sequence.view)

        # Moving points are tracked on from the last frame of the previous clip.
        if earlier is not None:
            points = np.flatnonzero(~is_static & tracks.visible[frames.start - 1])
            queries, has_crossed = _carry_to_next_clip(
                sequence, earlier, clip, tracks.p_world[frames.start - 1, points]
            )
            points = points[has_crossed]
            continued = track(clip, queries[has_crossed])
            tracks.valid[frames, points] = continued.valid
            tracks.p_world[frames, points] = continued.p_world
            tracks.visible[frames, points] = continued.visible & _is_in_view(clip, continued.p_world, sequence.view)
        earlier = clip


def _carry_to_next_clip(
    sequence: ExportSequence, earlier: AnnotatedClip, later: AnnotatedClip, p_world: np.ndarray
) -> tuple[Queries, np.ndarray]:
    """Continues point tracks from one clip's last frame into the next clip's first frame, by optical flow.

    Returns each point's start position in the next clip as (frame, x, y), and a mask of the reliable ones.
    """
    seam = sequence.shot.measure_seam(earlier, later)
    surfaces = Surfaces(earlier)
    uv, _ = surfaces.project(-1, p_world)
    end_uv = uv + sample_nearest(seam.flow, uv)
    is_reliable = sample_nearest(seam.scene_flow_valid, uv) & surfaces.is_inside(end_uv)
    return np.column_stack((np.zeros(len(uv)), end_uv)), is_reliable


def _is_in_view(clip: AnnotatedClip, p_world: np.ndarray, view: Resize) -> np.ndarray:
    """For each frame and point, whether the point projects into the cropped frame."""
    assert clip.cameras is not None
    p_cam = camera.transform(camera.invert(clip.cameras.world_from_cam)[:, None], p_world)
    return is_inside(camera.project(p_cam, view.intrinsics(clip.cameras.intrinsics)[:, None], near=1e-6), view)


def is_inside(uv: np.ndarray, view: Resize) -> np.ndarray:
    return np.asarray(((uv >= 0) & (uv < view.size[::-1])).all(-1))

"""The point tracks of a sequence, for the formats that have them."""

import numpy as np

from ...shared import camera
from ...shared.clip import AnnotatedClip, Tracks
from ...shared.geometry.resize import Resize
from ...shared.labels.tracks.queries import MOVING_QUERIES, SCENE_QUERIES, Queries, choose_queries
from ...shared.labels.tracks.surfaces import find_missing
from ...shared.labels.tracks.tracker import track
from .sequence import Sequence
from .shots import join_tracks

_PARTS = ("rgb", "overlay", "cameras", "depth", "flow.forward", "flow.backward", "motion")


def track_sequence(sequence: Sequence) -> tuple[Queries, Tracks]:
    """The queries, in the frames and pixels of the export, and their tracks. A track ends with its clip.

    The clips share the number of queries, so that the size of the tracks grows with the length of a shot, not with its square.
    """
    num_clips = len(sequence.shot.rows)
    found: list[tuple[int, Tracks]] = []
    all_queries = [np.zeros((0, 3))]
    start = 0
    for clip in sequence.clips(_PARTS):
        if missing := find_missing(clip):
            sequence.notes.append(f"clip {clip.id} has no tracks, because it has no {missing}")
        else:
            queries = choose_queries(clip, SCENE_QUERIES // num_clips + 1, MOVING_QUERIES // num_clips + 1)
            uv = sequence.view.pixels(queries[:, 1:])
            is_shown = _is_inside(uv, sequence.view)
            found.append((start, _track_in_view(clip, queries[is_shown], sequence.view)))
            all_queries.append(np.column_stack((start + queries[:, 0], uv))[is_shown])
        start += len(clip.rgb)
    return np.concatenate(all_queries), join_tracks(found, sequence.num_frames)


def _track_in_view(clip: AnnotatedClip, queries: Queries, view: Resize) -> Tracks:
    """Tracks that are not visible outside the crop."""
    assert clip.cameras is not None
    tracks = track(clip, queries)
    p_cam = camera.transform(camera.invert(clip.cameras.world_from_cam)[:, None], tracks.p_world)
    uv = camera.project(p_cam, view.intrinsics(clip.cameras.intrinsics)[:, None], near=1e-6)
    tracks.visible[~_is_inside(uv, view)] = False
    return tracks


def _is_inside(uv: np.ndarray, view: Resize) -> np.ndarray:
    return np.asarray(((uv >= 0) & (uv < view.size[::-1])).all(-1))

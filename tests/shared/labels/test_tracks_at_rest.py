"""Tests the tracks of static points in a clip without instance masks, which shows a red board before a blue wall."""

from dataclasses import replace

import numpy as np
import pytest

import worldreel
from worldreel.shared.clip import AnnotatedClip, Cameras, Depth, Flow, Motion

SHAPE = (9, 32, 64)
FOCAL = 40.0
STARTS_LATE = np.array([0, 0, 0, 0, 4, 8, 12, 16, 20])


def board_clip(moved_px: np.ndarray, camera_px: int = 0) -> AnnotatedClip:
    """Builds a clip of a board at depth 2 that moves by `moved_px` in front of a wall at depth 4.

    The camera's motion shifts the wall to the right by `camera_px` in each frame.
    """
    frames = np.arange(SHAPE[0])
    left = 8 + moved_px + 2 * camera_px * frames
    columns = np.arange(SHAPE[2]) - left[:, None, None]
    board = np.broadcast_to((columns >= 0) & (columns < 12), SHAPE)

    forward, backward = np.zeros((2, SHAPE[0] - 1, *SHAPE[1:], 2), np.float32)
    forward[..., 0] = np.where(board[:-1], np.diff(left)[:, None, None], camera_px)
    backward[..., 0] = -np.where(board[1:], np.diff(left)[:, None, None], camera_px)

    poses = np.tile(np.eye(4), (SHAPE[0], 1, 1))
    poses[:, 0, 3] = -4 * camera_px * frames / FOCAL
    intrinsics = np.tile([FOCAL, FOCAL, 32, 16], (SHAPE[0], 1))
    return AnnotatedClip(
        id="board",
        rgb=np.where(board[..., None], (200, 40, 40), (40, 90, 200)).astype(np.uint8),
        fps=8.0,
        source="board",
        frames=frames,
        depth=Depth(
            z=np.where(board, 2, 4).astype(np.float32), valid=np.ones(SHAPE, bool), metric=False, source="exact"
        ),
        cameras=Cameras(world_from_cam=poses, intrinsics=intrinsics, metric=False, source="exact"),
        flow=Flow(forward=forward, backward=backward, source="exact"),
        motion=Motion.of_masks(board & (np.gradient(moved_px) != 0)[:, None, None], "exact"),
    )


@pytest.mark.parametrize(("moved_px", "frame"), [(STARTS_LATE, 0), (STARTS_LATE[::-1], 8)])
def test_point_track_follows_an_object_that_is_at_rest_in_the_query_frame(moved_px: np.ndarray, frame: int) -> None:
    tracks = worldreel.track(board_clip(moved_px), [(frame, 14.5, 16.5), (frame, 24.5, 16.5)])
    assert tracks.valid.all()
    assert tracks.visible[:, 0].all()
    assert tracks.p_world[:, 0, 0] == pytest.approx((14.5 - 32 + moved_px) * 2 / FOCAL, abs=0.01)
    assert not np.ptp(tracks.p_world[:, 1], axis=0).any(), "the wall stays behind"
    assert tracks.visible[:, 1].tolist() == ((moved_px < 5) | (moved_px > 16)).tolist()


def test_static_point_track_ends_when_its_surface_moves_away() -> None:
    clip = board_clip(STARTS_LATE)
    unmasked = clip.with_(flow=None, motion=Motion.of_masks(np.zeros(SHAPE, bool), "blind"))
    tracks = worldreel.track(unmasked, [(0, 14.5, 16.5)])
    assert tracks.valid[:4].all()
    assert not tracks.valid[6:].any()
    assert not tracks.visible[6:].any()


def test_flickering_depth_loses_no_static_point() -> None:
    clip = board_clip(0 * STARTS_LATE)
    z = clip.depth.z * np.linspace(1, 1.3, SHAPE[0], dtype=np.float32)[:, None, None]
    assert worldreel.track(clip.with_(depth=replace(clip.depth, z=z)), [(0, 14.5, 16.5)]).visible.all()


def test_a_static_surface_hides_what_is_behind_it() -> None:
    tracks = worldreel.track(board_clip(0 * STARTS_LATE, camera_px=2), [(0, 22.5, 16.5)])
    assert tracks.valid.all()
    assert tracks.visible[:, 0].tolist() == [True, True, *[False] * 6, True]

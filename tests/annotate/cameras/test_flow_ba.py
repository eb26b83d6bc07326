"""Cameras from flow, held against worlds we know; and the flags where a world cannot be known."""

import math
from dataclasses import replace

import cv2
import numpy as np
import pytest
import scene
import torch

from annotate.cameras import focal, keyframes
from annotate.cameras.flow_ba import FlowBA
from annotate.flow.dis import Dis
from shared.clip import AnnotatedClip, Cameras, RawDepth

SMALL = {"frames": 12, "height": 120, "width": 160, "focal": 150.0}


def bare(clip: AnnotatedClip) -> AnnotatedClip:
    """Only the pixels."""
    return AnnotatedClip(id=clip.id, rgb=clip.rgb, fps=clip.fps, source=clip.source, frames=clip.frames)


def labeled(clip: AnnotatedClip, config: FlowBA | None = None) -> Cameras:
    cameras = (config or FlowBA()).load()(bare(clip), Dis().load()).cameras
    assert cameras is not None
    return cameras


def turn_deg(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Angles between rotations."""
    trace = (a[:, :3, :3].mT @ b[:, :3, :3]).trace(axis1=1, axis2=2)
    return np.degrees(np.arccos(np.clip((trace - 1) / 2, -1, 1)))


def off_path(found: Cameras, truth: Cameras) -> float:
    """How far the worst camera is off, in lengths of the path."""
    center, true_center = found.world_from_cam[:, :3, 3], truth.world_from_cam[:, :3, 3]
    scale = (center * true_center).sum() / (center**2).sum()
    path = np.linalg.norm(np.diff(true_center, axis=0), axis=1).sum()
    return float(np.linalg.norm(scale * center - true_center, axis=1).max() / path)


def test_texture_is_a_share_where_rounding_makes_eigenvalues_negative() -> None:
    """Stripes have no second direction: a weight of -1e-7 has no root, and all poses would be lost."""
    v, u = np.mgrid[:240, :320]
    stripes = np.repeat((128 + 60 * np.sin((u + v) / 4))[..., None], 3, axis=2).astype(np.uint8)
    strength = keyframes.texture(stripes, torch.from_numpy(np.stack((u, v), -1).reshape(-1, 2) + 0.5))
    assert 0 <= strength.min() <= strength.max() <= 1


@pytest.mark.release  # small pictures do not show it
def test_a_mover_before_a_long_lens_does_not_bend_the_end_of_the_path() -> None:
    clip = scene.clip("orbit", focal=430.0)
    cameras = labeled(clip)
    assert cameras.degenerate is None
    assert off_path(cameras, clip.cameras) < 0.003


def test_a_still_camera_is_called_still() -> None:
    cameras = labeled(scene.clip("static", **SMALL))
    assert cameras.degenerate == "static_camera"
    assert (cameras.world_from_cam == np.eye(4)).all()
    assert cameras.focal_source == "prior"


def test_a_turning_camera_has_rotations_and_no_translation() -> None:
    truth = scene.clip("pure_rotation", **SMALL)
    cameras = labeled(truth)
    assert truth.cameras is not None
    assert cameras.degenerate is not None
    assert "rotation_only" in cameras.degenerate
    assert not cameras.world_from_cam[:, :3, 3].any()
    known = labeled(truth, FlowBA(horizontal_fov_deg=math.degrees(2 * math.atan(80 / 150))))
    assert known.focal_source == "given"
    assert known.intrinsics[0, 0] == pytest.approx(150)
    assert turn_deg(known.world_from_cam, truth.cameras.world_from_cam).max() < 0.15


def test_a_plane_leaves_the_focal_length_in_doubt() -> None:
    def scores(kind: str) -> tuple[str, float]:
        found = FlowBA().load()(bare(scene.clip(kind, **SMALL)), Dis().load())
        assert found.cameras is not None
        return found.cameras.degenerate or "", found.scores["cameras_plane_share"]

    flags, share = scores("planar")
    assert "focal_weak" in flags.split(",")
    assert share > 0.9
    assert scores("orbit")[1] < 0.8


@pytest.mark.parametrize(("width", "source"), [(0.01, "self_calibrated"), (0.08, "network")])
def test_a_networks_focal_length_is_taken_where_flow_holds_it_but_weakly(
    width: float, source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`width`: of the cost's valley. No small scene has a wide one that still holds."""
    lift = 0.01 * focal.PUSH**2 / width**2
    valley = focal.Profile(here=0.5, below=0.5 + lift, above=0.5 + lift, noise_ratio=1.0)
    monkeypatch.setattr(focal, "profile", lambda *_: valley)
    clip = bare(scene.clip("orbit", **SMALL))
    depth = RawDepth.of_frames(np.ones((1, 120, 160), np.float32), [0], 12, metric=False, source="net", focal_px=160.0)
    cameras = FlowBA().load()(clip.with_(depth=depth), Dis().load()).cameras
    assert cameras.focal_source == source
    assert (cameras.intrinsics[0, 0] == pytest.approx(160)) == (source == "network")


def test_one_frame_is_a_still_camera() -> None:
    clip = bare(scene.tiny(frames=2))
    one = replace(clip, rgb=clip.rgb[:1], frames=clip.frames[:1])
    assert labeled(one).degenerate == "static_camera"


def test_noise_has_no_cameras() -> None:
    """Frames that have nothing in common are never given cameras without a flag."""
    rgb = np.random.default_rng(0).integers(0, 255, (9, 60, 80, 3), dtype=np.uint8)
    clip = AnnotatedClip(id="noise", rgb=rgb, fps=8.0, source="noise", frames=np.arange(9))
    assert labeled(clip).degenerate


def test_a_blank_clip_does_not_crash() -> None:
    clip = AnnotatedClip(
        id="blank", rgb=np.full((9, 60, 80, 3), 90, np.uint8), fps=8.0, source="blank", frames=np.arange(9)
    )
    assert labeled(clip).degenerate == "static_camera"


def test_truth_is_kept() -> None:
    clip = scene.tiny()
    assert FlowBA().load()(clip, Dis().load()) is clip


def test_a_large_mover_that_keeps_pace_before_a_long_lens() -> None:
    """It fills a third of the picture and stands still in it, so it outvotes the room wherever only turns are looked for."""
    truth = scene.clip("follow", frames=33, height=120, width=160, focal=215.0)
    assert truth.cameras is not None
    cameras = labeled(truth)
    assert cameras.degenerate is None
    assert cameras.intrinsics[0, 0] == pytest.approx(215, rel=0.03)
    assert off_path(cameras, truth.cameras) < 0.005


def test_orbit_at_any_size() -> None:
    """The accuracy gate of everyday; the same clip enlarged is worked on at its old size and gives the same cameras."""
    truth = scene.clip("orbit", frames=16, height=180, width=240, focal=225.0)
    assert truth.cameras is not None
    cameras = labeled(truth)
    assert cameras.degenerate is None
    assert cameras.intrinsics[0, 0] == pytest.approx(225, rel=0.06)
    assert turn_deg(cameras.world_from_cam, truth.cameras.world_from_cam).max() < 0.8
    assert off_path(cameras, truth.cameras) < 0.02
    twice = np.stack([cv2.resize(frame, (480, 360), interpolation=cv2.INTER_CUBIC) for frame in truth.rgb])
    large = labeled(replace(bare(truth), rgb=twice), FlowBA(long_side_px=240))
    assert large.intrinsics[0, 0] == pytest.approx(2 * cameras.intrinsics[0, 0], rel=0.03)
    assert large.intrinsics[0, 2:].tolist() == [240, 180]


def test_a_lens_that_bends_lines_leaves_the_focal_length_in_doubt() -> None:
    """A pinhole fits what a barrel shows closely, with a focal length that is half as long again."""
    truth = scene.clip("orbit", frames=16, height=180, width=240, focal=225.0)
    u, v = scene.centers(180, 240) - np.array([120, 90])[:, None, None]
    stretch = 1 + 0.12 * (u**2 + v**2) / 120**2
    at = (u * stretch + 119.5).astype(np.float32), (v * stretch + 89.5).astype(np.float32)
    seen = np.stack([cv2.remap(frame, *at, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REFLECT) for frame in truth.rgb])
    assert labeled(replace(bare(truth), rgb=seen)).degenerate == "focal_weak"


def test_frames_are_compared_with_keyframes_around_them() -> None:
    keys = [0, 5, 10, 15, 20]
    assert keyframes.around(keys, 7) == [1, 2, 0, 3]
    assert keyframes.around(keys, 10) == [0, 1, 3, 4]
    assert keyframes.around([0, 2], 1) == [0, 1]
    assert keyframes.not_beside([0, 5, 6, 15, 20], 7) == [1, 0, 3, 4]
    assert keyframes.not_beside([0, 2], 1) == [0, 1]

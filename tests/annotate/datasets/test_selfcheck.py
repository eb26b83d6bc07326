"""Tests the rejection of scenes with inconsistent labels, and the detection of motion from depth and cameras."""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np
import pytest
from jaxtyping import Int64

from tests.support.miniatures import drawing
from worldreel.annotate.datasets.dataset import Facts, Field, Frame, Scene, Tracks
from worldreel.annotate.datasets.importing import dynamics, selfcheck
from worldreel.annotate.datasets.importing.flows import Flows
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError


class ExactScene(Scene):
    """A synthetic scene with exact labels, into which a test can inject an error.

    `change` corrupts each frame, and `swapped=True` or `negated=True` corrupts the optical flow.
    """

    def __init__(self, kind: str = "orbit", change: Callable[[Frame], Frame] | None = None, **flow: bool) -> None:
        self._true = drawing.true(kind, frames=17)
        self._change = change or (lambda frame: frame)
        self._flow = flow
        shots = (np.arange(len(self._true.z)),)
        size = {"height": drawing.HEIGHT, "width": drawing.WIDTH}
        self.facts = Facts(uri="exact://scene", licence="", fps=8.0, shots=shots, **size)

    def frame(self, number: int) -> Frame:
        """Returns a frame with its exact labels, after applying the test's corruption to it."""
        truth = self._true
        return self._change(
            Frame(
                rgb=truth.clip.rgb[number],
                z=truth.z[number].astype(np.float32),
                instances=truth.instances[number],
                world_from_cam=truth.world_from_cam[number],
                intrinsics=truth.clip.cameras.intrinsics[number],
            )
        )

    def flow(self, start: int, end: int) -> Field | None:
        values = self._true.clip.flow.forward[start]
        if self._flow.get("swapped"):
            values = np.ascontiguousarray(values[..., ::-1])
        return Field(values=-values if self._flow.get("negated") else values, valid=np.ones(values.shape[:2], bool))

    def tracks(self, numbers: Int64[np.ndarray, " T"]) -> Tracks | None:
        p_world, visible, _ = drawing.tracks(self._true)
        return Tracks(p_world=p_world[numbers], visible=visible[numbers], valid=np.ones(visible[numbers].shape, bool))


class SceneWithoutTracks(ExactScene):
    """Without tracks, which would catch most errors before the cameras do."""

    def tracks(self, numbers: Int64[np.ndarray, " T"]) -> Tracks | None:
        return None


def _scale_depth_by(factor: float) -> Callable[[Frame], Frame]:
    return lambda frame: replace(frame, z=(frame.z * np.float32(factor)))


def _use_ray_lengths(frame: Frame) -> Frame:
    slant = np.linalg.norm(drawing.true("orbit", frames=17).rays(), axis=-1)
    return replace(frame, z=(frame.z * slant).astype(np.float32))


def _invert_pose(frame: Frame) -> Frame:
    return replace(frame, world_from_cam=np.linalg.inv(frame.world_from_cam))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["orbit", "lateral", "dolly", "handheld", "many_moving", "static", "pure_rotation"])
def test_exact_labels_pass_the_consistency_check_for_every_camera_motion(kind: str) -> None:
    scores = selfcheck.check_scene(ExactScene(kind))

    assert scores["selfcheck_reprojection"] < 0.003
    assert scores["selfcheck_tracks"] < 0.005
    assert scores["selfcheck_flow_px"] < 1e-3
    assert scores["selfcheck_half_pixel_px"] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "message"),
    [
        (_scale_depth_by(10), "ten times too large"),
        (_scale_depth_by(0.1), "ten times too small"),
        (_scale_depth_by(100), "a hundred times too large"),
        (_use_ray_lengths, "the length of rays"),
        (_invert_pose, "poses are inverted"),
    ],
)
def test_consistency_check_names_the_wrong_depth_or_pose_convention(
    change: Callable[[Frame], Frame], message: str
) -> None:
    """The message gives the reprojection error both before and after correcting the convention."""
    with pytest.raises(InputError, match=message) as refusal:
        selfcheck.check_scene(SceneWithoutTracks(change=change))

    errors_percent = [float(figure) for figure in re.findall(r"(\d+\.\d+)%", str(refusal.value))]
    assert errors_percent[0] > 1.0
    assert errors_percent[1] < 0.4


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dolly", "many_moving"])
@pytest.mark.parametrize(
    "change", [_scale_depth_by(10), _scale_depth_by(0.1), _scale_depth_by(100), _use_ray_lengths, _invert_pose]
)
def test_wrong_conventions_are_refused_even_without_instance_masks(kind: str, change: Callable[[Frame], Frame]) -> None:
    """`test_a_close_up_of_dynamic_objects_is_not_refused` shows that the correct data passes."""
    with pytest.raises(InputError, match="away from"):
        selfcheck.check_scene(SceneWithoutTracks(kind, lambda frame: replace(change(frame), instances=None)))


def test_depth_that_tracks_contradict_is_refused() -> None:
    with pytest.raises(InputError, match=r"depth is 10\.\d% away from its tracks"):
        selfcheck.check_scene(ExactScene("static", change=_scale_depth_by(1.1)))


@pytest.mark.parametrize("error", ["swapped", "negated"])
def test_flow_that_depth_and_cameras_contradict_is_refused(error: str) -> None:
    with pytest.raises(InputError, match=r"flow is \d+\.\d+ px away"):
        selfcheck.check_scene(SceneWithoutTracks("lateral", **{error: True}))


def test_depth_reprojection_distinguishes_a_static_instance_from_a_moving_one() -> None:
    """A part of the wall gets an instance ID, and must not be marked as moving."""
    clip = drawing.true("orbit", frames=9).clip
    ids = clip.motion.instances.copy()
    ids[(clip.pointmap()[..., 0] < -1) & (ids == 0)] = 7

    assert (ids == 7).any()
    np.testing.assert_array_equal(_find_moving(clip, ids), clip.motion.dynamic)


def _find_moving(clip: AnnotatedClip, ids: np.ndarray) -> np.ndarray:
    moving = dynamics.find_moving(clip, Flows(), ids, None, static=False)
    assert moving is not None
    return moving


@dataclass(frozen=True, kw_only=True)
class Box:
    """A flat rectangle at depth `z` that faces a fixed camera, for drawing test depth maps. Sizes are in pixels."""

    z: float
    left: int
    width: int
    height: int = 30
    speed: int = 0
    """The horizontal speed in pixels per frame."""
    known: int = 9
    """The number of initial frames in which its depth is known."""


def _draw_boxes(*boxes: Box, background_m: float = 5.0) -> tuple[AnnotatedClip, np.ndarray]:
    """Draws boxes into the depth maps of a fixed-camera clip, and returns the clip and its instance IDs.

    Later boxes occlude earlier ones. A background at 0 m is sky.
    """
    clip = drawing.true("static", frames=9).clip
    z = np.full(clip.shape, background_m, np.float32)
    ids = np.zeros(clip.shape, np.int32)
    for number, box in enumerate(boxes, 1):
        for t in range(9):
            left = box.left + box.speed * t
            where = np.s_[t, 44 - box.height : 44, max(left, 0) : max(left + box.width, 0)]
            z[where] = box.z if t < box.known else 0
            ids[where] = number
    return clip.with_(depth=replace(clip.depth, z=z, valid=z > 0)), ids


STANDS = Box(z=3.0, left=20, width=8)


@pytest.mark.parametrize(
    "boxes",
    [
        (replace(STANDS, known=4),),
        (STANDS, Box(z=2.0, left=-18, width=12, speed=6, known=3)),
        (replace(STANDS, width=10, height=10), Box(z=2.9, left=3, width=6, speed=2)),
    ],
    ids=["unknown depth", "hidden by unknown depth", "small, partly hidden by what is a little nearer"],
)
def test_static_object_is_not_marked_moving_when_occluded_or_without_depth(boxes: tuple[Box, ...]) -> None:
    clip, ids = _draw_boxes(*boxes)
    np.testing.assert_array_equal(_find_moving(clip, ids), ids == 2)


def test_object_that_moves_in_front_of_the_sky_is_marked_moving() -> None:
    clip, ids = _draw_boxes(replace(STANDS, speed=3), background_m=0)
    np.testing.assert_array_equal(_find_moving(clip, ids), ids == 1)

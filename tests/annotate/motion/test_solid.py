"""Tests that a region without a class is dynamic only if it moves like a solid body, and that no limb grows into it.

Each clip shows a shape in front of a still room, and has exact optical flow.
"""

from dataclasses import replace
from functools import cache

import cv2
import numpy as np
import pytest

from tests.support import scene
from tests.support.labeling import bare, grid, label
from tests.support.networks.true_masks import TrueMasks, telling
from worldreel.annotate.instances.tracking import iou
from worldreel.annotate.motion.limbs import add_limbs
from worldreel.annotate.motion.solid import find_non_solid_instances
from worldreel.shared.clip import AnnotatedClip, Instances, Motion
from worldreel.shared.geometry.flow import read

TIME, V, U = np.mgrid[:9, :72, :96].astype(np.float32)
TEXTURE = 210 + 70 * cv2.GaussianBlur(np.random.default_rng(0).normal(size=(72, 96)).astype(np.float32), (0, 0), 1.5)


def box(u: np.ndarray, radius: int = 14) -> np.ndarray:
    return (np.abs(u - 40) < radius) & (np.abs(V - 36) < radius)


@cache
def room() -> AnnotatedClip:
    return scene.clip("static", frames=9, height=72, width=96, focal=90.0)


def film(
    mask: np.ndarray, speed: np.ndarray | float, opacity: float = 1, texture: np.ndarray = TEXTURE
) -> AnnotatedClip:
    """Fills `mask` with a texture that moves to the right by `speed` pixels in each frame."""
    still = room()
    paint = np.stack([read(texture, u + 0.5, v + 0.5) for u, v in zip(U - speed * TIME, V)])
    alpha = opacity * mask[..., None]
    rgb = (1 - alpha) * still.rgb[0] + alpha * paint[..., None]
    steps = np.stack((speed * mask, np.zeros(mask.shape)), -1).astype(np.float32)
    return still.with_(
        rgb=rgb.clip(0, 255).astype(np.uint8),
        flow=replace(still.flow, forward=steps[:-1], backward=-steps[1:]),
        motion=replace(still.motion, instances=mask.astype(np.int32)),
    )


def segment_motion(truth: AnnotatedClip, logits: np.ndarray, detected: Instances | None = None) -> Motion:
    """Computes the motion masks with these motion logits, and a fake SAM."""
    clip = bare(truth, cameras=truth.cameras, flow=truth.flow, key_flow=truth.key_flow, instances=detected)
    stage = replace(telling(logits > 0, TrueMasks(truth)), weigh=lambda *_: logits.astype(np.float32), still_px=0)
    return label(clip, until="dynamic", dynamic=stage).motion


@pytest.mark.parametrize(("opacity", "logit"), [(1, 6), (0.7, 3.5)], ids=["screen", "thin smoke"])
def test_texture_that_moves_within_a_fixed_outline_is_unknown_as_a_whole(opacity: float, logit: float) -> None:
    region = box(U)

    motion = segment_motion(film(region, 2, opacity), np.where(region & (V > 26), logit, -3))

    assert not motion.dynamic.any()
    assert not motion.instances.any()
    assert (motion.unknown == region).all()


@pytest.mark.parametrize("speed", [0.5, 2, np.abs(V - 36) / 5 - 1], ids=["slow", "fast", "bending"])
def test_body_that_takes_its_outline_along_is_dynamic(speed: np.ndarray | float) -> None:
    body = box(U - speed * TIME)
    assert iou(segment_motion(film(body, speed), np.where(body, 3.5, -3)).dynamic, body) > 0.9


def test_body_that_is_too_fast_for_optical_flow_counts_as_solid() -> None:
    ball = np.hypot(U - 8 * TIME - 12, V - 36) < 10
    clip = film(ball, 8)
    wrong_flow = grid(clip, film(ball, -1).flow)
    logits = np.where(ball, 3.5, -3).astype(np.float32)
    assert not find_non_solid_instances(clip, wrong_flow, [4], ball.astype(np.int32), ball, logits)


@pytest.mark.parametrize(("logit", "is_dynamic"), [(3, False), (5, True)])
def test_region_whose_surroundings_seem_to_move_too_needs_confident_motion(logit: float, is_dynamic: bool) -> None:
    patch = box(U - TIME)

    motion = segment_motion(film(patch, 1), np.select((patch, box(U - TIME, 25)), (logit, 1), -3))

    assert (motion.dynamic if is_dynamic else motion.unknown)[patch].all()


@pytest.mark.parametrize(("is_plain", "frames", "is_dynamic"), [(True, 4, False), (True, 9, True), (False, 4, True)])
def test_region_needs_texture_or_must_last(is_plain: bool, frames: int, is_dynamic: bool) -> None:
    """A puff of dense smoke is plain and brief."""
    region = box(U - 3 * TIME) & (frames > TIME)
    truth = film(region, 3, texture=np.full_like(TEXTURE, 240) if is_plain else TEXTURE)

    motion = segment_motion(truth, np.where(region, 5, -3))

    assert (motion.dynamic if is_dynamic else motion.unknown)[0][region[0]].all()


def is_solid(clip: AnnotatedClip, region: np.ndarray, is_moving: np.ndarray) -> bool:
    logits = np.where(is_moving, 3.5, -3).astype(np.float32)
    return not find_non_solid_instances(clip, grid(clip), [0, 4, 8], region.astype(np.int32), is_moving, logits)


def test_plain_body_that_soon_leaves_the_image_is_solid() -> None:
    body = box(U - 6 * TIME - 42, 8)
    assert is_solid(film(body, 6, texture=np.full_like(TEXTURE, 240)), body, body)


def test_plain_body_that_soon_comes_to_rest_is_solid() -> None:
    body = box(U - 3 * TIME.clip(max=3))
    assert is_solid(film(body, np.float32(3) * (TIME < 3), texture=np.full_like(TEXTURE, 240)), body, body & (TIME < 4))


def test_region_within_another_moving_instance_is_solid() -> None:
    assert is_solid(film(box(U), 2), box(U), box(U, 30))


def test_outline_in_place_does_not_refute_a_motion_within_a_pixel() -> None:
    assert is_solid(film(box(U), 0.1), box(U), box(U))


def test_screen_is_not_solid_although_parallax_moves_its_outline() -> None:
    """The camera moves sideways along a wall, which shifts the whole image by 3 pixels in each frame."""
    still = film(box(U), 0.5)
    poses = np.tile(np.eye(4), (9, 1, 1))
    poses[:, 0, 3] = -0.1 * np.arange(9)
    step = np.array((3, 0), np.float32)

    def shift(frames: np.ndarray, first: int = 0) -> np.ndarray:
        return np.stack([np.roll(frame, 3 * t, 1) for t, frame in enumerate(frames, first)])

    flow = replace(still.flow, forward=shift(still.flow.forward) + step, backward=shift(still.flow.backward, 1) - step)
    clip = still.with_(rgb=shift(still.rgb), flow=flow, cameras=replace(still.cameras, world_from_cam=poses))

    assert not is_solid(clip, shift(box(U)), shift(box(U)))


@pytest.mark.parametrize(("name", "grows"), [("car", False), ("person", True)])
def test_what_moves_below_a_car_is_its_shadow_and_not_a_limb(name: str, grows: bool) -> None:
    moving = box(U - TIME)
    body = moving & (V < 47)
    truth = film(moving, 1)
    truth = truth.with_(motion=replace(truth.motion, instances=body.astype(np.int32)))
    detected = Instances(ids=body.astype(np.int32), classes=(name,), source="detector")

    motion = segment_motion(truth, np.where(moving, 5, -6), detected)

    assert motion.dynamic[body].all()
    assert (motion.dynamic if grows else motion.unknown)[moving & ~body].all()


@pytest.mark.parametrize("speed", [0, 2], ids=["poster", "screen"])
def test_rejected_region_does_not_grow_back_as_a_limb_of_a_passing_person(speed: float) -> None:
    person = box(U - TIME, 6)
    region = box(U, 22)
    truth = film(region, np.where(person, 1, speed).astype(np.float32))
    truth = truth.with_(motion=replace(truth.motion, instances=truth.motion.instances + person))
    detected = Instances(ids=person.astype(np.int32), classes=("person",), source="detector")

    motion = segment_motion(truth, np.where(region, 3.5, -3), detected)

    assert iou(motion.dynamic, person) > 0.9


def test_mask_does_not_grow_where_motion_spills_onto_colors_that_are_mostly_the_backgrounds() -> None:
    """The background is white, as spray is, and so is a ninth of the object."""
    body = box(U)
    rgb = np.full((*body.shape, 3), 255, np.uint8)
    rgb[body & (V > 25)] = 0
    dynamic = body.copy()
    logits = np.where(box(U, 17), 4, -3).astype(np.float32)

    add_limbs(dynamic, body.astype(np.int32), rgb, logits, rejected=np.zeros_like(body))

    assert not dynamic[~box(U, 15)].any()

"""Tests that a plain surface is not static for its lack of texture, and that a plain background stays static."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import cards
from tests.support.cards import Card
from tests.support.labeling import bare, label
from tests.support.networks.true_masks import telling
from worldreel.annotate.labels import Attached, Labels
from worldreel.shared.clip import AnnotatedClip, Instances, Motion

FAINT = 1.5
"""A contrast as low as the sensor's noise."""
FIXED = cards.path()
ROOF = Card(2, y=(-0.4, 0.4), speed=0.04, contrast=FAINT)


def segment_motion(filmed: AnnotatedClip, **labels: object) -> Motion:
    """Computes the flow and the motion masks, with a motion network that sees no motion at all."""
    blind = telling(np.zeros(filmed.shape, bool), None)
    return label(bare(filmed, cameras=filmed.cameras, **labels), until="dynamic", dynamic=blind).motion


@pytest.mark.parametrize("camera_step", [(0, 0, 0), (0, 0.02, 0)], ids=["fixed camera", "traveling camera"])
def test_moving_plain_roof_without_an_instance_is_unknown(camera_step: tuple[float, ...]) -> None:
    filmed = cards.film((Card(4), ROOF), cards.path(camera_step))
    is_roof = filmed.depth.z < 3

    motion = segment_motion(filmed)

    assert motion.unknown[is_roof].mean() > 0.95
    assert motion.static()[~is_roof].mean() > 0.8


def test_plain_vehicle_is_dynamic_while_it_moves_and_static_after_it_stops() -> None:
    driving = cards.film((Card(4), ROOF), FIXED)
    frames = np.arange(25).clip(max=8)
    filmed = bare(driving).with_(rgb=driving.rgb[frames], frames=np.arange(25))
    filmed = filmed.with_(cameras=cards.film((), cards.path(frames=25)).cameras)
    is_bus = driving.depth.z[frames] < 3

    motion = segment_motion(filmed, instances=Instances(ids=is_bus.astype(np.int32), source="detector"))

    assert (motion.dynamic[:8] == is_bus[:8]).all()
    assert motion.static()[16:].all()


@pytest.mark.parametrize("contrast", [0, FAINT], ids=["blank", "faint"])
@pytest.mark.parametrize("camera_step", [(0, 0, 0), (0, 0.02, 0)], ids=["fixed camera", "traveling camera"])
def test_plain_wall_behind_a_moving_subject_stays_static(contrast: float, camera_step: tuple[float, ...]) -> None:
    """The subject's flow spills over most of a blank wall."""
    subject = Card(1.3, (-0.63, -0.01), (-0.31, 0.31), speed=0.04)
    filmed = cards.film((Card(4, contrast=contrast), subject), cards.path(camera_step))

    assert segment_motion(filmed).static()[filmed.depth.z > 3].mean() > 0.95


def test_plain_floor_stays_static_if_the_cameras_explain_most_of_its_flow() -> None:
    """The camera pans, and its estimate lacks the slow travel that moves the near floor a little further."""
    filmed = cards.film((Card(4), Card(2, y=(0, 99), contrast=2.5)), cards.path((0.025, 0, 0), (0, 1.8, 0)))
    turning = replace(filmed.cameras, world_from_cam=cards.path(turn_deg=(0, 1.8, 0)))

    assert segment_motion(filmed.with_(cameras=turning)).static()[filmed.depth.z < 3].mean() > 0.9


def test_moving_plain_roof_is_found_while_the_camera_pans() -> None:
    filmed = cards.film((Card(4), ROOF), cards.path(turn_deg=(0, 1.6, 0)))

    assert segment_motion(filmed).static()[filmed.depth.z < 3].mean() < 0.1


def test_plain_road_beside_a_plain_roof_stays_static() -> None:
    """An edge separates the two, and each is judged on its own."""
    filmed = cards.film((Card(4, contrast=FAINT), ROOF), FIXED)
    is_roof = filmed.depth.z < 3

    motion = segment_motion(filmed.with_(rgb=filmed.rgb + np.uint8(60) * is_roof[..., None]))

    assert motion.unknown[is_roof].mean() > 0.95
    assert motion.static()[~is_roof].mean() > 0.8


def test_excluded_pixels_are_no_surface_and_get_no_rim() -> None:
    """Drifting clouds would otherwise make the skyline unknown. An overlay is excluded as the sky is."""
    filmed = cards.film((Card(4), ROOF), FIXED)

    assert not segment_motion(filmed, overlay=filmed.depth.z < 3).unknown.any()


def test_small_plain_surface_is_left_to_the_motion_network() -> None:
    patch = Card(2, (-0.3, 0), (-0.12, 0.12), speed=0.02, contrast=FAINT)

    assert not segment_motion(cards.film((Card(4), patch), FIXED)).unknown.any()


def test_sky_is_static_if_its_faint_pattern_drifts_but_its_outline_stays() -> None:
    """Compression makes the bands of a clear sky wander."""
    skyline = [Card(4, x=(x, x + 0.6), y=(-0.2 + 0.25 * (x * 7 % 2), 99)) for x in np.arange(-3, 3, 0.6)]
    filmed = cards.film((Card(9, contrast=FAINT, speed=0.1, sink=0.1), *skyline), FIXED)
    is_sky = filmed.depth.z > 5

    motion = segment_motion(filmed.with_(rgb=filmed.rgb + np.uint8(90) * is_sky[..., None]))

    assert motion.static()[is_sky].mean() > 0.95


def test_wall_stays_static_if_its_only_pattern_is_fixed_in_the_image() -> None:
    """The flow follows the dirt on the lens, and so misses the pan."""
    dirt = cards.film((Card(4, contrast=FAINT),), FIXED)
    panning = cards.film((), cards.path(turn_deg=(0, 1, 0))).cameras

    assert segment_motion(dirt.with_(cameras=panning)).static().all()


def film_shaded(*objects: Card, light: float = 1) -> AnnotatedClip:
    """Pans over a wall of little texture through a lens with dark corners."""
    filmed = cards.film((Card(4, contrast=2), *objects), cards.path(turn_deg=(0, 1.5, 0)))
    rows, columns = np.indices(filmed.shape[1:])
    shading = 1 - 0.8 * (np.hypot(rows - 48, columns - 72) / 87) ** 2
    return filmed.with_(rgb=(light * shading[..., None] * filmed.rgb).round().astype(np.uint8))


def segment_with_network(filmed: AnnotatedClip, moves: np.ndarray) -> Motion:
    return label(bare(filmed, cameras=filmed.cameras), until="dynamic", dynamic=telling(moves, None)).motion


def test_shaded_wall_is_not_dynamic_although_the_network_says_so() -> None:
    filmed = film_shaded()
    is_side = np.broadcast_to(np.arange(cards.WIDTH) < 40, filmed.shape)

    assert not segment_with_network(filmed, is_side).dynamic.any()


@pytest.mark.parametrize("light", [1, 0.25], ids=["bright", "dim"])
def test_faint_object_stays_dynamic_at_any_exposure(light: float) -> None:
    filmed = film_shaded(Card(2, (-0.3, 0.4), (-0.4, 0.3), sink=0.03, contrast=8), light=light)
    is_object = filmed.depth.z < 3

    assert segment_with_network(filmed, is_object).dynamic[is_object].mean() > 0.9


def test_region_that_is_rightly_left_out_does_not_make_the_masks_unstable() -> None:
    filmed = film_shaded()
    is_side = np.broadcast_to(np.arange(cards.WIDTH) < 40, filmed.shape)
    confident = replace(telling(is_side, None), weigh=lambda *_: np.where(is_side, np.float32(6), np.float32(-3)))

    clip = label(bare(filmed, cameras=filmed.cameras), until="dynamic", dynamic=confident)

    assert clip.scores["motion_mask_stability"] == 1


@pytest.mark.parametrize("flags", [None, "poor_fit"])
def test_plain_clothes_do_not_outvote_a_face_that_moves(flags: str | None) -> None:
    """Only the flow can show a motion of less than a pixel, and only where there is texture."""
    body = Card(2, (-0.8, 0.8), (-0.6, 99), speed=0.004, contrast=0)
    face = Card(1.99, (-0.3, 0.3), (-0.55, 0.05), speed=0.004)
    filmed = cards.film((Card(4, contrast=0), body, face), FIXED)
    is_person = filmed.depth.z < 3

    motion = segment_with_network(filmed.with_(cameras=replace(filmed.cameras, degenerate=flags)), is_person)

    assert motion.dynamic[is_person].mean() > 0.9


@pytest.mark.slow
def test_object_that_the_camera_follows_stays_dynamic_although_a_distant_surface_would_have_its_flow() -> None:
    followed = Card(2, (-0.4, 0.4), (-0.4, 0.3), speed=0.05)
    filmed = cards.film((*cards.ROOM, followed), cards.path((0.05, 0, 0)))
    is_object = filmed.depth.z < 2.5

    assert segment_with_network(filmed, is_object).dynamic[is_object].mean() > 0.9


def test_region_that_is_left_out_beside_an_attached_object_makes_the_masks_unstable() -> None:
    followed = Card(2, (-0.4, 0.4), (-0.4, 0.3), speed=0.05)
    filmed = cards.film((*cards.ROOM, followed), cards.path((0.05, 0, 0)))
    logits = np.where(filmed.depth.z < 2.5, np.float32(6), np.float32(-3))
    confident = replace(telling(logits > 0, None), weigh=lambda *_: logits)
    hood = Labels(attached=Attached(mask=np.indices(filmed.shape[1:])[0] > 85, is_certain=True))

    clip = label(bare(filmed, cameras=filmed.cameras), until="dynamic", dynamic=confident, attached=lambda *_: hood)

    assert clip.scores["motion_mask_stability"] < 0.3

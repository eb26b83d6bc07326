"""Camera estimation tells objects attached to a moving camera from objects that move in front of a fixed one."""

from dataclasses import replace
from functools import cache

import numpy as np
import pytest

from tests.annotate.cameras.test_flow_ba import labeled, path_error
from tests.support import cards, scene
from tests.support.disturbances import panning
from tests.support.labeling import bare, label, rotation_deg
from tests.support.networks.stand_in import StandIn
from tests.support.networks.true_masks import telling
from worldreel.annotate.cameras.inputs import attached as attached_stage
from worldreel.annotate.cameras.inputs.attached import _follow_outline, find_attached
from worldreel.annotate.datasets.synthetic.raycast import Body, build_annotated_clip, cast, centers, poses
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.instances.tracking import iou
from worldreel.annotate.labels import Attached, Inputs
from worldreel.shared.clip import AnnotatedClip, Cameras, RawDepth

pytestmark = pytest.mark.slow

FRAMES = 8
SIZE = (96, 144)
FOCAL_PX = 130.0
TIME = np.arange(FRAMES) - (FRAMES - 1) / 2


def body(half_m: tuple[float, ...], position: tuple, *, is_round: bool = False, **angles: float | np.ndarray) -> Body:
    """An object in the camera's frame."""
    pose = poses(*(np.broadcast_to(one, FRAMES) for one in position), **angles)
    return Body(half_m=np.array(half_m, float), stage_from_body=pose, instance=1, round=is_round)


SWAY_M = 0.012 * np.sin(2 * TIME)
OBJECTS = {
    "hood": [body((3, 3, 3), (0, 3.15, 2), is_round=True, roll_deg=90)],
    "selfie": [
        body((0.45, 0.45, 0.45), (SWAY_M, 0, 1.6), is_round=True, yaw_deg=90),
        body((0.8, 0.3, 0.1), (SWAY_M, 0.6, 1.6)),
    ],
    "gripper": [
        body((0.16, 0.04, 0.02), (0, -0.13, 0.4)),
        *(body((0.02, 0.06, 0.02), (side * 0.1, -0.07, 0.4)) for side in (-1, 1)),
    ],
    "truck": [body((1.1, 0.8, 0.5), (0.12 * TIME, 0.3, 3), yaw_deg=25)],
    "train": [body((30, 1.2, 0.3), (0.1 * TIME, -0.7, 3))],
    "turntable": [body((1, 1, 1), (0, 0, 2.8), is_round=True, yaw_deg=90 + 3 * TIME)],
}


@cache
def rendered(objects: str, kind: str) -> AnnotatedClip:
    """Renders the named objects in front of a camera that follows the path `kind` at four times its usual speed."""
    world = scene.build(kind, frames=4 * FRAMES, height=SIZE[0], width=SIZE[1], focal=FOCAL_PX, seed=0)
    cameras = world.stage_from_cam[::4]
    furniture = [replace(one, stage_from_body=one.stage_from_body[::4]) for one in world.bodies if not one.instance]
    carried = [replace(one, stage_from_body=cameras @ one.stage_from_body) for one in OBJECTS[objects]]
    world = replace(world, stage_from_cam=cameras, bodies=(*furniture, *carried))
    hits = [cast(world, t, centers(*SIZE)) for t in range(FRAMES)]
    return build_annotated_clip(
        world, hits, scene.record(scene.render(world, *SIZE)), name=objects, source=objects, caption=""
    )


def cameras_of(clip: AnnotatedClip, has_network: bool) -> Cameras:
    if not has_network:
        return labeled(clip)
    z = StandIn(clip.rgb, clip.depth.z, FOCAL_PX).answer()
    raw = RawDepth.of_frames(z, list(range(FRAMES)), FRAMES, metric=False, source="net", focal_px=FOCAL_PX)
    return labeled(clip, raw_depth=raw)


@pytest.mark.parametrize(
    ("objects", "kind", "has_network"),
    [("hood", "orbit", False), ("hood", "dolly", True), ("selfie", "orbit", False), ("selfie", "lateral", True)],
)
def test_camera_motion_is_recovered_despite_a_car_hood_or_selfie_face_in_view(
    objects: str, kind: str, has_network: bool
) -> None:
    clip = rendered(objects, kind)
    assert clip.motion.dynamic.mean() > 0.3

    cameras = cameras_of(clip, has_network)

    assert set(cameras.flags) <= {"focal_weak", "low_parallax"}
    assert rotation_deg(cameras.world_from_cam, clip.cameras.world_from_cam).max() < 1
    assert path_error(cameras, clip.cameras) < 0.06


def test_car_hood_is_labeled_as_moving_even_if_the_motion_network_misses_it() -> None:
    clip = rendered("hood", "dolly")
    raw = RawDepth.of_frames(clip.depth.z, list(range(FRAMES)), FRAMES, metric=False, source="net")
    blind = telling(np.zeros(clip.shape, bool), None)

    dynamic = label(bare(clip, cameras=clip.cameras, raw_depth=raw), until="dynamic", dynamic=blind).motion.dynamic

    assert iou(dynamic, clip.motion.dynamic) > 0.8


def test_gripper_that_hangs_into_the_view_moves_with_the_camera_even_without_a_depth_network() -> None:
    clip = rendered("gripper", "orbit")
    is_gripper = clip.motion.dynamic
    clip = clip.with_(rgb=np.where(is_gripper[..., None], clip.rgb // 4, clip.rgb))

    result = label(bare(clip), until="dynamic", dynamic=telling(np.zeros(clip.shape, bool), None))

    assert rotation_deg(result.cameras.world_from_cam, clip.cameras.world_from_cam).max() < 1
    assert iou(result.motion.dynamic, is_gripper) > 0.6


def test_static_surface_beside_a_gripper_is_not_dynamic_although_the_network_says_so() -> None:
    clip = rendered("gripper", "orbit")
    wall = np.zeros(clip.shape, bool)
    wall[:, 55:90, 30:110] = True

    motion = label(bare(clip), until="dynamic", dynamic=telling(wall, None)).motion

    assert motion.dynamic[wall].mean() < 0.1
    assert motion.unknown[wall].mean() > 0.9


def test_load_counts_as_attached_only_while_the_gripper_holds_it() -> None:
    clip = rendered("gripper", "orbit")
    rgb = clip.rgb.copy()
    load = np.s_[15:55, 50:94]
    rgb[(slice(6, None), *load)] = rgb[0, -40:, :44]

    with_load = find_attached(Inputs(**vars(bare(clip.with_(rgb=rgb)))), Dis().load()).attached.with_load

    assert with_load[6, 10:14, 16:24].mean() > 0.8
    assert with_load[2, 10:14, 16:24].mean() < 0.2


@pytest.mark.parametrize(("objects", "has_network"), [("truck", False), ("turntable", True)])
def test_fixed_camera_stays_static_when_a_large_rigid_object_moves(objects: str, has_network: bool) -> None:
    clip = rendered(objects, "static")
    assert clip.motion.dynamic.mean() > 0.5
    assert cameras_of(clip, has_network).flags == ("static_camera", *["focal_weak"] * (not has_network))


@pytest.mark.parametrize("objects", ["train", "turntable"])
def test_camera_is_flagged_if_it_is_ambiguous_whether_it_or_a_large_object_moves(objects: str) -> None:
    """A train above the ground looks like a wall above a dashboard, and a turntable like a view through a porthole."""
    assert cameras_of(rendered(objects, "static"), has_network=False).flags == (
        "static_camera",
        "dynamic_dominated",
        "focal_weak",
    )


def test_ground_below_two_trains_is_not_certain_to_be_a_dashboard() -> None:
    trains = cards.Card(3, y=(-99, -0.4), speed=0.05), cards.Card(2, y=(-0.35, 0), speed=0.1)
    clip = cards.film((cards.Card(6.5), *trains), cards.path())

    attached = find_attached(Inputs(**vars(bare(clip))), Dis().load()).attached

    assert not attached.is_certain


@pytest.mark.parametrize("tremor_deg", [0.0, 0.01])
def test_external_cameras_that_take_a_car_hood_for_the_static_scene_are_flagged(tremor_deg: float) -> None:
    clip = rendered("hood", "orbit")
    zero = np.zeros(FRAMES)
    external = replace(clip.cameras, world_from_cam=poses(zero, zero, zero, yaw_deg=tremor_deg * np.arange(FRAMES)))

    result = label(bare(clip), until="camera_flags", cameras=lambda clip, flow: clip.with_(cameras=external))

    assert "dynamic_dominated" in result.cameras.flags


def test_streaked_floor_that_slides_along_its_streaks_is_not_attached() -> None:
    """It hardly changes, and has edges that stay in place everywhere."""
    clip = scene.clip("orbit", frames=9, height=96, width=128, focal=120.0)

    assert find_attached(Inputs(**vars(bare(clip))), Dis().load()).attached.region is None


def find_in(rgb: np.ndarray):
    clip = Inputs(id="a", rgb=rgb, fps=8.0, source="a", frames=np.arange(len(rgb)))
    return find_attached(clip, Dis().load()).attached


Y, X = np.indices((160, 240)) / np.array((160, 240))[:, None, None]
HOOD = Y > 0.75 + 0.4 * (X - 0.5) ** 2


def paint_glossy(shape: np.ndarray, reflecting_share: float = 0.4) -> np.ndarray:
    """Paints a dark surface in changing light. On five stripes, its faint pattern moves with the scene."""
    frames = panning(9, 160, 240)
    is_reflecting = reflecting_share > 5 * X % 1
    pattern = np.where(is_reflecting[..., None], frames, frames[0])[:, ::-1]
    light = 12 + 2 * np.sin(np.arange(9))[:, None, None, None]
    return np.where(shape[..., None], np.uint8(light + 0.1 * pattern), frames)


def test_hood_is_found_although_reflections_break_up_its_flow() -> None:
    assert iou(find_in(paint_glossy(HOOD)).mask, HOOD) > 0.9


def test_plain_road_that_moves_with_the_scene_is_not_attached_although_its_curb_stays_in_place() -> None:
    assert find_in(paint_glossy(Y > 0.75 + 0.1 * X, reflecting_share=1)).region is None


def test_plain_hood_with_a_seam_is_one_object() -> None:
    rgb = paint_glossy(HOOD)
    rgb[:, HOOD & (np.abs(X - 0.5) < 0.012)] = 90

    assert iou(find_in(rgb).mask, HOOD) > 0.9


def test_plain_road_that_leads_into_the_distance_is_not_attached(monkeypatch) -> None:
    monkeypatch.setattr(attached_stage, "_find_still_region", lambda motion, weight: np.zeros(weight.shape, bool))

    assert find_in(paint_glossy(0.5 + 1.5 * np.abs(X - 0.5) < Y)).region is None


def film_crowd(disorder: float) -> np.ndarray:
    """A fixed camera films a crowd that drifts to the right behind a table. `disorder` is each person's own speed."""
    rng = np.random.default_rng(0)
    people = [
        cards.Card(3, (x, x + 0.6), (y, y + 0.6), speed=0.08 + rng.normal(0, disorder), sink=rng.normal(0, disorder))
        for x in np.arange(-3, 2, 0.45)
        for y in np.arange(-1.8, 1, 0.45)
    ]
    return cards.film((cards.Card(4, speed=0.1), *people, cards.Card(2, y=(0.4, 99))), cards.path()).rgb


def test_table_before_a_crowd_is_not_certain_to_be_attached() -> None:
    assert not find_in(film_crowd(disorder=0.025)).is_certain
    assert find_in(film_crowd(disorder=0.04)).region is None


def test_joint_between_two_outlined_parts_stays_attached() -> None:
    region = np.zeros((20, 30), bool)
    region[12:, 5:25] = True
    plain_parts = np.kron(region & (np.abs(np.arange(30) - 14.5) > 1), np.ones((8, 8), bool))

    mask = _follow_outline(Attached(region=region, with_load=region[None]), plain_parts, (160, 240)).mask

    assert iou(mask, np.kron(region, np.ones((8, 8), bool))) > 0.97

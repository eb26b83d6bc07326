"""Tests the detection of static cameras, also when large objects move or keep pace with the camera."""

from dataclasses import replace

import cv2
import numpy as np
import pytest
import torch

from tests.support import cards
from tests.support.labeling import bare, label
from worldreel.annotate.cameras.geometry import keyframes, residuals
from worldreel.annotate.cameras.geometry.bundle import Problem, State
from worldreel.annotate.cameras.geometry.residuals import Agreement
from worldreel.annotate.cameras.inputs.views import LONG_SIDE_PX, Views
from worldreel.annotate.cameras.solver import fixed_camera
from worldreel.annotate.flow.dis import Dis
from worldreel.shared.clip import AnnotatedClip

SIZE = (240, 320)
GRID, POINTS = keyframes.point_grid(SIZE, 20)


def problem_with_flow(flow: np.ndarray) -> Problem:
    """Builds a bundle adjustment problem of one keyframe pair, with this horizontal flow at its grid points."""
    moved = torch.from_numpy(flow).flatten()[:, None] * POINTS.new_tensor([1.0, 0.0])
    return Problem(
        points=POINTS,
        grid=GRID,
        edges=torch.tensor([(0, 2)]),
        target=(POINTS + moved)[None],
        weight=torch.ones(1, len(POINTS), dtype=torch.float64),
        size=SIZE,
    )


def test_object_that_keeps_pace_with_the_camera_does_not_make_it_look_static() -> None:
    flow = np.full(GRID, 5.0)
    flow[4:13, 3:17] = 0
    problem = problem_with_flow(flow)
    assert residuals.median_flow(problem) == pytest.approx(5)
    assert not residuals.is_static(problem)


@pytest.mark.parametrize(
    ("agreeing", "border", "inlier_separation", "unreliable"),
    [
        (0.9, 0.6, 0.85, False),
        (0.56, 0.84, 0.998, False),  # a room behind large dynamic objects
        (0.6, 0.33, 0.98, True),  # a large object
        (0.6, 0.81, 0.89, True),  # a compromise between a room and its dynamic objects
    ],
)
def test_solution_with_few_inliers_is_reliable_only_if_they_cover_the_border_and_are_well_separated(
    agreeing: float, border: float, inlier_separation: float, unreliable: bool
) -> None:
    agreement = Agreement(agreeing=agreeing, agreeing_border=border, inlier_separation=inlier_separation)
    assert agreement.is_unreliable(0.65) is unreliable


def test_inlier_statistics_match_the_planted_small_and_large_flow_errors() -> None:
    flow = np.zeros(GRID)
    flow[4:, 3:10] = 1.5  # half explained
    flow[4:, 10:17] = 9.0
    still = State.start(problem_with_flow(flow), 3, 300.0, inverse_depth=0.0)

    agreement = residuals.measure_agreement(problem_with_flow(flow), still, 0.15)

    points = len(POINTS)
    moving = (GRID[0] - 4) * 7
    assert agreement.agreeing == pytest.approx(1 - 2 * moving / points)
    assert agreement.inlier_separation == pytest.approx((points - 2 * moving) / (points - moving))
    assert agreement.agreeing < agreement.agreeing_border < 1


def textured(seed: int) -> np.ndarray:
    noise = np.random.default_rng(seed).uniform(0, 255, (60, 80, 3)).astype(np.float32)
    return cv2.resize(noise, (320, 240), interpolation=cv2.INTER_CUBIC).clip(0, 255)


def restless_person(frames: int, travel_px: float = 0.0) -> np.ndarray:
    """Renders a large deforming object in front of a background. The camera trembles, and pans `travel_px` a frame."""
    background = textured(0)
    person = textured(1)
    v, u = np.mgrid[:240, :320].astype(np.float32)
    rgb = []
    rng = np.random.default_rng(2)
    for t in range(frames):
        du, dv = rng.uniform(-0.5, 0.5, 2)
        du += travel_px * t
        frame = cv2.remap(
            background, u + np.float32(du), v + np.float32(dv), cv2.INTER_LINEAR, borderMode=cv2.BORDER_WRAP
        )
        bent = u + 3 * t + 6 * np.sin(v / 25 + t / 2)
        shape = cv2.remap(
            person,
            bent.astype(np.float32),
            v + 4 * np.sin(u / 30 + t).astype(np.float32),
            cv2.INTER_LINEAR,
            borderMode=cv2.BORDER_WRAP,
        )
        inside = ((u - 160 - 8 * np.sin(t / 3)) / 125) ** 2 + ((v - 150) / 140) ** 2 < 1
        rgb.append(np.where(inside[..., None], shape, frame))
    return np.stack(rgb).astype(np.uint8)


@pytest.mark.slow
def test_camera_stays_static_when_a_moving_person_fills_the_frame() -> None:
    rgb = restless_person(25)
    clip = AnnotatedClip(id="person", rgb=rgb, fps=8.0, source="person", frames=np.arange(25))
    cameras = label(clip, until="camera_flags").cameras
    assert cameras.flags == ("static_camera", "focal_weak")
    assert (cameras.world_from_cam == np.eye(4)).all()


@pytest.mark.parametrize(("travel_px", "steady_camera"), [(0.0, True), (2.0, False)])
def test_a_background_is_steady_if_its_border_stays_in_place(travel_px: float, steady_camera: bool) -> None:
    frames = restless_person(25, travel_px)[::3]
    unchanged_rate, border_share = fixed_camera.find_still_background(frames, POINTS, GRID)
    assert (border_share > fixed_camera.MIN_BORDER_SHARE) is steady_camera
    assert unchanged_rate.reshape(GRID)[4:, 6:14].mean() < 0.2


@pytest.mark.parametrize(("step_m", "turn_deg", "is_steady"), [(0.014, 0, False), (0, 0.03, True)])
def test_slow_walk_is_not_taken_for_a_steady_hand(step_m: float, turn_deg: float, is_steady: bool) -> None:
    clip = cards.film(cards.ROOM, cards.path((0, 0, step_m), (0, turn_deg, 0), frames=17))
    views = Views.of(bare(clip), Dis().load(), LONG_SIDE_PX)

    assert (fixed_camera.fit_steady_camera(views, cards.FOCAL) is not None) == is_steady


def test_drive_among_moving_things_is_not_taken_for_a_steady_hand() -> None:
    """The far wall hardly changes, and the passing card keeps any one camera from explaining all the flow."""
    passing = cards.Card(2, x=(-0.4, 0.1), y=(-0.3, 0.1), sink=0.02)
    clip = cards.film((*cards.ROOM, passing), cards.path((0, 0, 0.013), frames=17))

    assert fixed_camera.fit_steady_camera(Views.of(bare(clip), Dis().load(), LONG_SIDE_PX), cards.FOCAL) is None


@pytest.mark.parametrize(
    ("links", "is_lost"),
    [([(0, 2), (1, 3)], True), ([(0, 2), (1, 3), (1, 2)], False), ([(0, 2), (2, 3)], False), ([(0, 1), (1, 2)], True)],
)
def test_tracking_is_lost_unless_the_links_connect_the_keyframes(links: list[tuple[int, int]], is_lost: bool) -> None:
    edges = torch.tensor([*links, *(link[::-1] for link in links)])
    still = problem_with_flow(np.zeros(GRID))
    target, weight = (torch.cat([values] * len(edges)) for values in (still.target, still.weight))
    problem = replace(still, edges=edges, target=target, weight=weight)

    assert bool(residuals.find_tracking_gaps(problem, State.start(problem, 4, 300.0, inverse_depth=0.0))) == is_lost


@pytest.mark.slow
@pytest.mark.parametrize(("turn_deg", "flag"), [(0, "static_camera"), (0.2, "rotation_only")])
def test_tripod_is_static_also_if_only_the_search_finds_that_it_does_not_turn(turn_deg, flag, monkeypatch) -> None:
    monkeypatch.setattr(fixed_camera, "fit_fixed_camera", lambda *_: None)
    filmed = cards.film(cards.ROOM, cards.path(turn_deg=(0, turn_deg, 0)))

    cameras = label(bare(filmed), until="camera_flags").cameras

    assert flag in cameras.flags
    assert (cameras.world_from_cam == np.eye(4)).all() == (turn_deg == 0)

"""Things that move: where outlines are asked for, which of them move, and one number for each through the clip."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from annotate import weights
from annotate.annotator import RawMotion
from annotate.depth import between
from annotate.flow.dis import Dis
from annotate.instances import judge, numbers, outlines, prompts, search
from annotate.instances.follow import follow, moved
from annotate.motion import things
from annotate.motion.options import Motion as MotionConfig
from shared.clip import Flow, Motion
from tests import scene
from tests.true_outlines import TrueOutlines, telling

GRID = (60, 80)
SIZE = {"frames": 9, "height": 96, "width": 128, "focal": 120.0}


def disk(u: float, v: float, radius: float, shape: tuple[int, int] = GRID) -> np.ndarray:
    rows, columns = np.mgrid[: shape[0], : shape[1]]
    return np.hypot(columns - u, rows - v) < radius


def test_every_region_is_asked_for_and_a_large_one_more_than_once() -> None:
    small, large = disk(10, 10, 5), np.zeros(GRID, bool)
    large[20:55, 25:75] = True
    points = prompts.points(small | large) * (80, 60)
    inside = [(small if u < 20 else large)[int(v), int(u)] for u, v in points]
    assert all(inside)
    assert sum(u < 20 for u, _ in points) == 1
    assert len(points) > 5
    assert not len(prompts.points(np.zeros(GRID, bool)))


def test_the_outline_of_what_moves_is_taken_whole_and_nothing_else() -> None:
    """A third of it shows no evidence, and some of the wall beside it does."""
    thing, wall = disk(40, 30, 12), disk(60, 30, 12) & ~disk(40, 30, 12)
    odds = np.where(disk(45, 30, 12), 4, -4).astype(np.float32)
    masks, quality = np.stack([disk(44, 30, 4), wall, thing]), np.full(3, 0.9, np.float32)
    assert judge.chosen(masks, quality, odds, np.zeros_like(thing)) == [2]
    assert judge.chosen(masks, quality, odds, thing) == []


def test_a_thing_is_followed_by_the_flow_within_it() -> None:
    """It goes 3 nodes a frame and turns by 5 degrees, while its rim stands still in the flow."""
    turn, shift = np.exp(1j * np.radians(5)), 3 + 1j
    rows, columns = np.mgrid[: GRID[0], : GRID[1]]
    place, center, forward = columns + 1j * rows, 25 + 30j, []
    for t in range(4):
        step = shift + (turn - 1) * (place - center - t * shift)
        step[~disk(25 + 3 * t, 30 + t, 9)] = 0
        forward.append(np.stack((step.real, step.imag), -1))
    flow = Flow(forward=np.array(forward, np.float32), backward=np.zeros((4, *GRID, 2), np.float32), source="truth")
    start = np.where(disk(25, 30, 10), 6, -6).astype(np.float32)
    transforms = dict(follow(start, range(1, 5), flow))
    found = moved(start, transforms[4], GRID) > 0
    assert search._iou(found, disk(37, 34, 10)) > 0.85


def test_things_keep_their_numbers_where_flow_loses_them_and_while_they_are_hidden() -> None:
    """A red disk passes behind a blue one, which hides it in the middle key frame; a green one is new. Flow says nothing."""
    true = np.zeros((17, *GRID), np.int32)
    for t, frame in enumerate(true):
        frame[disk(16 + 3 * t, 30, 6)], frame[disk(40, 30, 10)] = 1, 2
    true[14:, disk(16, 30, 6)] = 3
    rgb = np.array([(120, 120, 120), (200, 40, 40), (40, 40, 200), (40, 200, 40)], np.uint8)[true]
    drawn, none = {t: (true[t] + t) * (true[t] > 0) for t in (0, 8, 16)}, np.zeros((16, *GRID, 2), np.float32)
    found = numbers.through_clip(drawn, true > 0, rgb, Flow(forward=none, backward=none, source="lost"))
    names = [np.bincount(found[true == number]) for number in (1, 2, 3)]
    assert len({one.argmax() for one in names} - {0}) == 3
    assert all(one.max() > 0.95 * one.sum() for one in names), names


def test_a_thing_that_flow_loses_keeps_its_depth_and_a_sharp_edge() -> None:
    ball = np.stack([disk(15 + 6 * t, 30, 8) for t in range(9)])
    true, none = np.where(ball, 2, 5).astype(np.float32), np.zeros((8, *GRID, 2), np.float32)
    soft, flow = np.stack([cv2.blur(z, (3, 3)) for z in true[::8]]), Flow(forward=none, backward=none, source="lost")
    assert between.carried(soft, [0, 8], flow)[4][ball[4]] == pytest.approx(5)
    np.testing.assert_allclose(between.carried(soft, [0, 8], flow, ball.astype(np.int32)), true, rtol=1e-5)


def test_things_keep_their_numbers_and_outlines_where_evidence_is_missing() -> None:
    clip = scene.clip("many_moving", **SIZE)
    assert clip.flow is not None
    assert clip.cameras is not None
    assert clip.motion is not None
    assert clip.motion.instances is not None
    seen = np.ones(clip.shape, bool)
    seen[[3, 5]] = False  # two frames tell nothing
    found = things.find(clip, telling(clip.motion.dynamic & seen), TrueOutlines(clip), every=4)
    true = clip.motion.instances
    assert found.instances.max() == len(np.unique(true[true > 0]))
    for number in np.unique(true[true > 0]):
        names = [np.bincount(ids[mask]).argmax() for ids, mask in zip(found.instances, true == number)]
        assert len(set(names)) == 1, f"thing {number} is called {names}"
    both, either = found.dynamic & clip.motion.dynamic, found.dynamic | clip.motion.dynamic
    assert both.sum() / either.sum() > 0.9


def test_nothing_is_drawn_where_nothing_moves() -> None:
    clip = scene.clip("many_moving", **SIZE)
    assert clip.flow is not None
    assert clip.cameras is not None
    draw = TrueOutlines(clip)
    found = things.find(clip, telling(np.zeros(clip.shape, bool)), draw, every=4)
    assert not found.instances.any()
    assert not found.dynamic.any()
    assert found.stability == 1
    assert not draw.asked


def test_a_thing_that_comes_to_rest_keeps_its_number() -> None:
    clip = scene.clip("lateral", **SIZE)
    box = clip.motion.dynamic
    found = things.find(clip, telling(box & (np.arange(9) < 3)[:, None, None]), TrueOutlines(clip), every=4)
    assert not found.dynamic[4:].any()
    assert search._iou(found.instances == 1, box) > 0.9


def test_what_has_no_outline_moves_all_the_same_and_its_mask_is_doubtful() -> None:
    clip = scene.clip("lateral", **SIZE)
    water = np.zeros(clip.shape, bool)
    water[:, 80:] = True
    sure = things.find(clip, telling(clip.motion.dynamic), TrueOutlines(clip), every=4)
    found = things.find(clip, lambda *_: np.where(water, 6, -6).astype(np.float32), TrueOutlines(clip), every=4)
    assert found.dynamic[water].all()
    assert found.stability < 0.6 < sure.stability


def test_things_replace_triangulated_masks_and_depth_but_no_truth() -> None:
    true = scene.clip("lateral", **SIZE)
    find, flow = things.Finder(weigh=telling(true.motion.dynamic), draw=TrueOutlines(true), every=4), Dis().load()
    missed = RawMotion(**vars(Motion.of_masks(np.zeros(true.shape, bool), "multiview")))
    found = find(true.with_(motion=missed), flow)
    assert search._iou(found.motion.dynamic, true.motion.dynamic) > 0.9
    assert (found.depth.valid == ~found.motion.dynamic).all()
    assert find(true, flow) is true
    assert find(true.with_(motion=None), flow).motion is None


def test_missing_weights_are_one_sentence_with_the_way_without_them() -> None:
    with pytest.raises(
        ValueError, match=r"SAM 2.1 tiny: not on this machine.*; motion.objects=none does without it"
    ) as refused:
        MotionConfig(objects="sam2").load_objects()
    assert "\n" not in str(refused.value)


@pytest.fixture(scope="module")
def sam() -> outlines.Draw:
    """The published weights by name, as a user gets them."""
    from huggingface_hub import constants, hf_hub_download

    network = outlines.weights_of("tiny")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(constants, "HF_HUB_OFFLINE", False)
        cache = constants.default_cache_path
        try:
            path = hf_hub_download(network.source, network.file, revision=network.revision, cache_dir=cache)
        except Exception as error:  # offline, or a hub that has it no longer
            pytest.skip(f"{network.source} cannot be had: {str(error)[:100]}")
        patch.setattr(weights, "find", lambda _: Path(path))
        return outlines.load("tiny", "cpu")


@pytest.mark.release  # it may have to be downloaded
def test_the_real_network_finds_the_edge_of_a_thing(sam: outlines.Draw) -> None:
    ball, rng = disk(100, 60, 25, (120, 160)), np.random.default_rng(0)
    picture = np.where(ball[..., None], (200, 60, 40), (90, 120, 90)) + rng.normal(0, 5, (120, 160, 3))
    found = sam(picture.clip(0, 255).astype(np.uint8))(prompts.points(ball, most=1))
    masks = [cv2.resize(logits, (160, 120)) > 0 for logits in found.logits[0]]
    assert max(search._iou(mask, ball) for mask in masks) > 0.95

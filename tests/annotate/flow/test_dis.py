"""Flow between copies of an image that are shifted by a known amount."""

import cv2
import numpy as np
import pytest

from tests.support import scene
from worldreel.annotate.annotator import FlowModel
from worldreel.annotate.flow.dis import Dis, Search
from worldreel.annotate.flow.pairs import PairFlows
from worldreel.annotate.flow.retrying import RetryingFlow
from worldreel.shared.errors import InputError


@pytest.fixture(scope="module")
def shifted() -> np.ndarray:
    """Four views of one soft texture, each 3 px further right and 2 px further up."""
    texture = cv2.GaussianBlur(np.random.default_rng(0).uniform(0, 255, (160, 200, 3)), (0, 0), 3)
    texture = cv2.normalize(texture, None, 0, 255, cv2.NORM_MINMAX).astype(np.uint8)
    return np.stack([texture[20 + 2 * t : 116 + 2 * t, 40 - 3 * t : 168 - 3 * t] for t in range(4)])


@pytest.mark.parametrize("config", [{}, {"finest_scale": 1}, {"patch_stride": 3, "descents": 25, "refinements": 5}])
def test_a_shift_is_found_to_a_tenth_of_a_pixel(shifted: np.ndarray, config: dict[str, int]) -> None:
    model = Dis(**config).load()
    assert isinstance(model, FlowModel)
    pairs = np.array([[0, 1], [3, 0], [1, 1]])
    found = model(shifted, pairs)
    assert found.uncertainty is None
    inside = found.flow[:, 16:-16, 16:-16]
    for flow, expected in zip(inside, ((3, -2), (-9, 6), (0, 0))):
        assert np.abs(np.median(flow.reshape(-1, 2), axis=0) - expected).max() < 0.1


def test_pairs_do_not_depend_on_each_other(shifted: np.ndarray) -> None:
    model = Dis().load()
    together = model(shifted, np.array([[0, 2], [1, 3], [2, 0]])).flow
    alone = np.concatenate([model(shifted, np.array([pair])).flow for pair in ([0, 2], [1, 3], [2, 0])])
    assert np.array_equal(together, alone)


def test_far_flow_does_not_jump_from_one_tile_to_the_next() -> None:
    """Tiles 12 px apart pass at 3 px a frame: four frames later all looks as it did."""
    u = np.arange(128)[None, None] - 3 * np.arange(5)[:, None, None]
    tiles = np.where((u // 6 + np.arange(96)[:, None] // 6) % 2 > 0, 180, 80) + np.zeros((5, 96, 128))
    gray = np.stack([cv2.GaussianBlur(frame, (0, 0), 1) for frame in tiles]).astype(np.uint8)
    rgb = np.repeat(gray[..., None], 3, -1)
    pair = np.array([[0, 4]])
    assert np.median(Dis().load()(rgb, pair).flow[..., 0]) < 1
    through = PairFlows(rgb, Dis().load()).get(pair)
    assert abs(np.median(through[..., 0]) - 12) < 0.5


def test_a_small_frame_leaves_no_trace(shifted: np.ndarray) -> None:
    pairs = np.array([[0, 1]])
    model = Dis().load()
    model(np.ascontiguousarray(shifted[:, ::4, ::4]), pairs)
    assert np.array_equal(model(shifted, pairs).flow, Dis().load()(shifted, pairs).flow)


def test_no_pairs_give_no_flow(shifted: np.ndarray) -> None:
    assert Dis().load()(shifted, np.zeros((0, 2), np.int64)).flow.shape == (0, 96, 128, 2)


def test_one_thread_unless_asked_for_more() -> None:
    Dis(threads=2).load()
    assert cv2.getNumThreads() == 2
    Dis().load()
    assert cv2.getNumThreads() == 1


@pytest.mark.parametrize("size", [(16, 16), (16, 64), (16, 640), (640, 16), (17, 300), (31, 500), (24, 24)])
def test_small_and_thin_frames_have_flow_and_tiny_ones_a_sentence(size: tuple[int, int]) -> None:
    rgb = np.random.default_rng(0).integers(0, 255, (2, *size, 3), dtype=np.uint8)
    flow = Dis(finest_scale=3).load()(rgb, np.array([[0, 1]])).flow
    assert np.isfinite(flow).all()
    with pytest.raises(InputError, match="at least 16 px"):
        Dis().load()(rgb[:, :15], np.array([[0, 1]]))


def test_frames_may_grow_after_a_start_was_given():
    """A worker tries its models on small frames, then meets clips of many shapes; OpenCV crashed."""
    options = Dis()
    search = Search(options.finest_scale, options.patch_stride, options.descents, options.refinements)
    for height, width in ((32, 48), (96, 144), (240, 368)):
        image = np.random.default_rng(0).integers(0, 255, (height, width), np.uint8)
        assert np.abs(search(image, image)).max() < 0.1
        assert search(image, image, np.zeros((height, width, 2), np.float32)).shape == (height, width, 2)


def test_a_start_is_forgotten(shifted: np.ndarray) -> None:
    """Else a clip's labels would depend on the clips before it on the same worker."""
    pairs = np.array([[0, 1], [2, 3]])
    used = Dis().load()
    fresh = Dis().load()
    used(shifted, pairs, [np.full((*shifted.shape[1:3], 2), 9, np.float32)] * 2)
    np.testing.assert_array_equal(used(shifted, pairs).flow, fresh(shifted, pairs).flow)


def test_the_options_also_apply_to_far_pairs() -> None:
    clip = scene.tiny(frames=5)
    found = []
    for options in (Dis(), Dis(finest_scale=1, refinements=0)):
        pairs = PairFlows(clip.rgb, RetryingFlow(options.load()))
        pairs.remember(clip.flow)
        found.append(pairs.get(np.array([[0, 4]])))
    assert not np.array_equal(*found)

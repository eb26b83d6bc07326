"""Flow between copies of an image that are shifted by a known amount."""

import cv2
import numpy as np
import pytest

from tests.support import scene
from worldreel.annotate.annotator import FlowModel
from worldreel.annotate.flow.dis import Dis, GrayscaleDis
from worldreel.annotate.flow.retrying import RetryingFlow
from worldreel.annotate.flow.workspace import Workspace
from worldreel.shared.errors import InputError


@pytest.fixture(scope="module")
def shifted() -> np.ndarray:
    """Four views of one soft texture, each 3 px further right and 2 px further up."""
    texture = cv2.GaussianBlur(np.random.default_rng(0).uniform(0, 255, (160, 200, 3)), (0, 0), 3)
    texture = cv2.normalize(texture, None, 0, 255, cv2.NORM_MINMAX).astype(np.uint8)
    return np.stack([texture[20 + 2 * t : 116 + 2 * t, 40 - 3 * t : 168 - 3 * t] for t in range(4)])


@pytest.mark.parametrize("config", [{}, {"finest_scale": 1}, {"patch_stride": 3, "descents": 25, "refinements": 5}])
def test_dis_flow_recovers_an_image_shift_to_a_tenth_of_a_pixel(shifted: np.ndarray, config: dict[str, int]) -> None:
    model = Dis(**config).load()
    assert isinstance(model, FlowModel)
    pairs = np.array([[0, 1], [3, 0], [1, 1]])

    result = model(shifted, pairs)

    assert result.uncertainty is None
    inside = result.flow[:, 16:-16, 16:-16]
    for flow, expected in zip(inside, ((3, -2), (-9, 6), (0, 0))):
        assert np.abs(np.median(flow.reshape(-1, 2), axis=0) - expected).max() < 0.1


def test_dis_flow_is_the_same_for_batched_and_single_pairs(shifted: np.ndarray) -> None:
    model = Dis().load()
    together = model(shifted, np.array([[0, 2], [1, 3], [2, 0]])).flow
    alone = np.concatenate([model(shifted, np.array([pair])).flow for pair in ([0, 2], [1, 3], [2, 0])])
    assert np.array_equal(together, alone)


def test_chained_flow_tracks_a_repeating_texture_where_direct_flow_fails() -> None:
    """A checkerboard with a period of 12 px moves by 3 px per frame, so frames 0 and 4 look the same."""
    u = np.arange(128)[None, None] - 3 * np.arange(5)[:, None, None]
    tiles = np.where((u // 6 + np.arange(96)[:, None] // 6) % 2 > 0, 180, 80) + np.zeros((5, 96, 128))
    gray = np.stack([cv2.GaussianBlur(frame, (0, 0), 1) for frame in tiles]).astype(np.uint8)
    rgb = np.repeat(gray[..., None], 3, -1)
    pair = np.array([[0, 4]])

    assert np.median(Dis().load()(rgb, pair).flow[..., 0]) < 1
    chained = Workspace(rgb, Dis().load()).pairs.get(pair)
    assert abs(np.median(chained[..., 0]) - 12) < 0.5


def test_dis_flow_is_unaffected_by_an_earlier_call_with_smaller_frames(shifted: np.ndarray) -> None:
    pairs = np.array([[0, 1]])
    model = Dis().load()
    model(np.ascontiguousarray(shifted[:, ::4, ::4]), pairs)
    assert np.array_equal(model(shifted, pairs).flow, Dis().load()(shifted, pairs).flow)


def test_no_pairs_give_no_flow(shifted: np.ndarray) -> None:
    assert Dis().load()(shifted, np.zeros((0, 2), np.int64)).flow.shape == (0, 96, 128, 2)


def test_dis_uses_one_opencv_thread_by_default() -> None:
    Dis(threads=2).load()
    assert cv2.getNumThreads() == 2
    Dis().load()
    assert cv2.getNumThreads() == 1


@pytest.mark.parametrize("size", [(16, 16), (16, 64), (16, 640), (640, 16), (17, 300), (31, 500), (24, 24)])
def test_dis_handles_small_and_thin_frames_and_rejects_sides_below_16_pixels(size: tuple[int, int]) -> None:
    rgb = np.random.default_rng(0).integers(0, 255, (2, *size, 3), dtype=np.uint8)
    flow = Dis(finest_scale=3).load()(rgb, np.array([[0, 1]])).flow
    assert np.isfinite(flow).all()
    with pytest.raises(InputError, match="at least 16 px"):
        Dis().load()(rgb[:, :15], np.array([[0, 1]]))


def test_dis_accepts_larger_frames_after_a_call_with_an_initial_flow():
    """OpenCV keeps the initial flow between calls, and crashes if it does not fit the next frames."""
    options = Dis()
    search = GrayscaleDis(options.finest_scale, options.patch_stride, options.descents, options.refinements)
    for height, width in ((32, 48), (96, 144), (240, 368)):
        image = np.random.default_rng(0).integers(0, 255, (height, width), np.uint8)
        assert np.abs(search(image, image)).max() < 0.1
        assert search(image, image, np.zeros((height, width, 2), np.float32)).shape == (height, width, 2)


def test_dis_initial_flow_does_not_leak_into_later_calls(shifted: np.ndarray) -> None:
    """Otherwise a clip's labels would depend on the clips before it on the same worker."""
    pairs = np.array([[0, 1], [2, 3]])
    used = Dis().load()
    fresh = Dis().load()
    used(shifted, pairs, [np.full((*shifted.shape[1:3], 2), 9, np.float32)] * 2)
    np.testing.assert_array_equal(used(shifted, pairs).flow, fresh(shifted, pairs).flow)


def test_dis_options_also_apply_to_the_flow_between_distant_frames() -> None:
    clip = scene.tiny(frames=5)

    flows = []
    for options in (Dis(), Dis(finest_scale=1, refinements=0)):
        pairs = Workspace(clip.rgb, RetryingFlow(options.load())).pairs
        pairs.remember(clip.flow)
        flows.append(pairs.get(np.array([[0, 4]])))

    assert not np.array_equal(*flows)

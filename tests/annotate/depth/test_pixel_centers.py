"""Half a pixel is too little for the tests of whole labels to notice, so these test the convention exactly."""

import numpy as np

from worldreel.annotate.depth.scene_layers import shape, trust
from worldreel.shared.clip import Flow


def test_a_body_takes_its_shape_along_the_flow_without_a_shift() -> None:
    ids = np.zeros((2, 12, 16), np.int32)
    ids[0, 3:8, 4:10] = ids[1, 4:9, 6:12] = 1
    forward = np.full((1, 12, 16, 2), (2, 1), np.float32)
    estimate = np.random.default_rng(0).uniform(1, 2, (30, 2)).astype(np.float32)

    warped = shape._warp_estimate(estimate, ids, Flow(forward=forward, backward=-forward, source="test"), 1, 1)

    np.testing.assert_allclose(warped, estimate, rtol=1e-5)


def test_pixels_of_a_mask_are_sampled_at_their_centers() -> None:
    mask = np.zeros((4, 6), bool)
    mask[1, 4] = True
    assert np.ravel(trust.sample_pixels(mask)).tolist() == [4.5, 1.5]

"""Images are for judging: near is red, unknown is gray, opposite motion has opposite hues."""

from dataclasses import replace

import numpy as np

from tests.support import scene
from worldreel.shared.clip import Motion
from worldreel.shared.labels import visualize


def test_depth_colormap_shows_near_as_red_far_as_blue_and_invalid_as_gray():
    z = np.full((1, 4, 6), 2.0, np.float32)
    z[:, :, 3:] = 20.0
    valid = np.ones(z.shape, bool)
    valid[0, 0, 0] = False

    image = visualize.depth(z, valid)

    assert (image[0, 0, 0] == visualize.UNKNOWN).all()
    near = image[0, 2, 0].astype(int)
    far = image[0, 2, 5].astype(int)
    assert near[0] > near[2]
    assert far[2] > far[0]


def test_noise_on_a_flat_wall_is_not_stretched_over_the_colors():
    z = np.random.default_rng(0).uniform(5, 5.05, (1, 20, 30)).astype(np.float32)
    image = visualize.depth(z, z > 0)
    assert np.ptp(image.reshape(-1, 3), axis=0).max() < 25


def test_a_clip_without_depth_is_all_gray():
    image = visualize.depth(np.zeros((2, 3, 4), np.float32), np.zeros((2, 3, 4), bool))
    assert (image == visualize.UNKNOWN).all()


def test_flow_colormap_shows_zero_as_white_and_opposite_directions_as_opposite_hues():
    flow = np.zeros((1, 1, 3, 2), np.float32)
    flow[0, 0, 1] = (5, 0)
    flow[0, 0, 2] = (-5, 0)

    image = visualize.flow(flow, largest=5.0)[0, 0].astype(int)

    assert (image[0] == 255).all()
    assert (image[1] == (255, 0, 0)).all()  # to the right: red
    assert (image[2] == (0, 255, 255)).all()


def test_mask_visualization_tints_only_the_masked_pixels():
    rgb = np.full((1, 2, 2, 3), 100, np.uint8)
    where = np.zeros((1, 2, 2), bool)
    where[0, 1, 1] = True
    image = visualize.marked(rgb, where)
    assert (image[0, 0, 0] == 100).all()
    assert image[0, 1, 1, 0] > image[0, 1, 1, 1]


def test_heatmap_saturates_at_its_maximum():
    value = np.array([[[0.0, 1.0, 9.0]]], np.float32)
    cold, hot, beyond = visualize.heat(value, 1.0)[0, 0].astype(int)
    assert (hot == beyond).all()
    assert (cold != hot).any()


def test_scene_flow_is_white_at_rest_gray_where_unknown_and_has_the_colors_of_the_viewers_legend():
    motion = Motion.of_masks(np.ones((2, 1, 6), bool), "test")
    motion.scene_flow[0, 0, :4] = [(1, 0, 0), (-1, 0, 0), (0, 1, 0), (0, 0, 1)]
    motion.scene_flow_valid[0, 0, :5] = True

    right, left, down, forward, resting, unknown = visualize.scene_flow(motion)[0, 0]

    assert [right.argmax(), left.argmin(), down.argmax(), forward.argmax()] == [1, 1, 2, 0]
    assert resting.min() >= 254
    assert (unknown == visualize.UNKNOWN).all()


def test_a_lower_weight_is_redder_and_a_pixel_without_a_label_is_gray():
    weight = np.array([[[1, 0.5, 0, 0]]], np.float32)
    valid = np.array([[[True, True, True, False]]])

    image = visualize.weights(np.full((1, 1, 4, 3), 255, np.uint8), weight, valid)[0, 0].astype(int)

    full, half, none = image[:3, 0] - image[:3, 1]
    assert full <= 1 < half < none
    assert (image[3] == visualize.UNKNOWN).all()


def test_unknown_motion_is_a_pattern_without_the_color_of_an_object() -> None:
    clip = scene.tiny()
    nowhere = np.zeros(clip.shape, bool)
    motion = replace(clip.motion, dynamic=nowhere, unknown=~nowhere)

    image = visualize.masks(np.full_like(clip.rgb, 120), motion, None)

    assert np.ptp(image, axis=-1).max() == 0
    assert np.ptp(image) > 50

"""DIS recovers motion that is too large for its local search, and keeps what stands still in front of it."""

import cv2
import numpy as np

from tests.support.disturbances import panning
from worldreel.annotate.flow import large_motion
from worldreel.annotate.flow.dis import Dis


def test_scene_that_moves_by_a_third_of_the_frame_is_followed_behind_a_still_gripper():
    (wide,) = panning(1, 240, 288)
    rgb = np.stack((wide[:160], wide[64:224]))
    rgb[:, 125:, 60:230] = panning(1, 35, 170, seed=3)

    (flow,) = Dis().load()(rgb, np.array([(0, 1)])).flow

    assert (np.linalg.norm(flow[70:118] - (0, -64), axis=-1) < 1).mean() > 0.9
    assert (np.linalg.norm(flow[135:, 70:220], axis=-1) < 1).mean() > 0.9


def test_features_that_are_matched_in_reduced_frames_give_the_flow_in_full_pixels():
    wide = cv2.resize(panning(1, 240, 288)[0, ..., 1], None, fx=2, fy=2)
    no_flow = np.zeros((320, 576, 2), np.float32)

    flow = large_motion.recover(wide[:320], wide[128:448], no_flow, lambda *_: no_flow)

    assert (np.linalg.norm(flow[140:] - (0, -128), axis=-1) < 1).mean() > 0.9

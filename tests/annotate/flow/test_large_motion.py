"""DIS recovers motion that is too large for its local search, and keeps what stands still in front of it."""

import numpy as np

from tests.support.disturbances import panning
from worldreel.annotate.flow.dis import Dis


def test_scene_that_moves_by_a_third_of_the_frame_is_followed_behind_a_still_gripper():
    (wide,) = panning(1, 240, 288)
    rgb = np.stack((wide[:160], wide[64:224]))
    rgb[:, 125:, 60:230] = panning(1, 35, 170, seed=3)

    (flow,) = Dis().load()(rgb, np.array([(0, 1)])).flow

    assert (np.linalg.norm(flow[70:118] - (0, -64), axis=-1) < 1).mean() > 0.9
    assert (np.linalg.norm(flow[135:, 70:220], axis=-1) < 1).mean() > 0.9

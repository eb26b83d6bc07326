"""The forward-backward score does not depend on the size at which a clip is stored."""

import numpy as np
import pytest

from worldreel.curate import measure
from worldreel.shared.clip import AnnotatedClip, Flow


@pytest.mark.parametrize(("error_px", "expected"), [(0.09, 1), (0.11, 0)])
def test_the_tolerance_is_a_pixel_at_a_long_side_of_720(error_px: float, expected: float) -> None:
    forward = np.zeros((1, 48, 72, 2), np.float32)
    flow = Flow(forward=forward, backward=forward + np.float32([error_px, 0]), source="test")
    rgb = np.zeros((2, 48, 72, 3), np.uint8)
    clip = AnnotatedClip(id="still", rgb=rgb, fps=8.0, source="x", frames=np.arange(2), flow=flow)

    assert measure.scores(clip)["fb_ok"] == expected

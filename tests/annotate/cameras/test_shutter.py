"""Shaky clips are solved with a rolling shutter if they have one, and without one otherwise."""

import numpy as np
import pytest

from tests.support.labeling import bare, label, rotation_deg
from tests.support.long_shot import LongShot, shaky
from worldreel.annotate.cameras import shutter


@pytest.mark.slow
@pytest.mark.parametrize(
    ("readout", "size", "max_error_deg"), [(0.6, (96, 128), 1), (-0.6, (128, 96), 2), (0, (96, 128), 0.2)]
)
def test_shaky_clip_gets_its_readout_time_and_the_poses_of_its_middle_rows(readout, size, max_error_deg, monkeypatch):
    """With the model of a global shutter, the first two clips are off by more than 3 degrees."""
    shot = LongShot(stage_from_cam=shaky(17), clip_frames=17, size=size, readout=readout)
    readouts = []
    fit = shutter.fit_readout
    monkeypatch.setattr(shutter, "fit_readout", lambda *args: readouts.append(fit(*args)) or readouts[-1])

    cameras = label(bare(shot.measured_clip(0)), until="cameras").cameras

    assert readouts == [pytest.approx(readout, rel=0.1)]
    assert rotation_deg(cameras.world_from_cam, shot.world_from_cam).max() < max_error_deg
    assert np.allclose(cameras.intrinsics[:, 0], shot.focal_px, rtol=0.04)

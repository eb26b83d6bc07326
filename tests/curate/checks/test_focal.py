"""The default focal length is good enough for a camera that stays near one place, but not for one that travels."""

from dataclasses import replace

import pytest

from tests.support import scene
from tests.support.curation import judge
from worldreel.curate import measure


@pytest.mark.parametrize(
    ("focal_source", "travel_m", "fails"),
    [("prior", 3.0, True), ("prior", 0.2, False), ("self_calibrated", 3.0, False), ("network", 3.0, False)],
)
def test_travel_fails_only_with_the_default_focal_length(focal_source: str, travel_m: float, fails: bool) -> None:
    clip = scene.clip("static", frames=2, height=48, width=64, focal=64.0)
    poses = clip.cameras.world_from_cam.copy()
    poses[1, 2, 3] = travel_m
    clip = clip.with_(cameras=replace(clip.cameras, world_from_cam=poses, focal_source=focal_source))

    assert ("focal" in judge(measure.scores(clip, ["focal"]))) == fails

"""The default focal length is good enough for a camera that stays near one place, but not for one that travels."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import scene
from tests.support.curation import ALL, judge, printed, row, write
from worldreel.curate import measure, select


@pytest.mark.parametrize(
    ("focal_source", "travel_m", "fails"),
    [
        ("prior", 3.0, True),
        ("prior", 0.2, False),
        *((source, 3.0, False) for source in ("given", "metadata", "lines", "network", "self_calibrated")),
    ],
)
def test_travel_fails_only_with_the_default_focal_length(focal_source: str, travel_m: float, fails: bool) -> None:
    clip = scene.clip("static", frames=2, height=48, width=64, focal=64.0)
    poses = clip.cameras.world_from_cam.copy()
    poses[1, 2, 3] = travel_m
    clip = clip.with_(cameras=replace(clip.cameras, world_from_cam=poses, focal_source=focal_source))

    assert ("focal" in judge(measure.scores(clip, ["focal"]))) == fails


def test_curate_says_how_to_state_the_lens(tmp_path: Path) -> None:
    summary = select.curate(write(tmp_path, [row("drive", score_uncalibrated_travel=1.0)]), ALL)

    assert any("--set cameras.horizontal_fov_deg=" in line for line in printed(summary))

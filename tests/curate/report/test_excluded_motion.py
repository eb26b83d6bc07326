"""The report and the viewer say if the motion of all objects is excluded, and then do not draw it."""

import json
import re

import pytest

from tests.support import command, jointed
from tests.support.wrong_labels import write_run

pytestmark = pytest.mark.slow


def read_drawing(script: str) -> tuple[list[str], set[str]]:
    """Returns the titles of the viewer's panels, and the names of its layers."""
    data = json.loads(re.search(r"CLIPS\.push\((\{.*\})\);", script)[1])
    return data["panels"], {layer["name"] for layer in data["scene"]["layers"]}


def test_pages_follow_a_change_of_the_verdict_on_the_motion(tmp_path):
    clip = jointed.scene(0, action="walks", camera="traveling", frames=9, height=64, width=96).clip
    out = write_run(tmp_path / "out", clip.with_(scores={"size_error": 0.9}))

    for threshold, is_lost in ((2, False), (0.7, True)):
        command.worldreel("curate", out, f"--set=checks.body_size.size_error.exclude_above={threshold}")
        command.worldreel("look", out, "--to", tmp_path / "look")

        report = tmp_path / "out/report"
        viewer = (tmp_path / "look/index.html").read_text()
        for page in ((report / "index.html").read_text(), next(report.glob("clips/*.html")).read_text(), viewer):
            assert ("Excluded: scene flow of all objects" in page) == is_lost
        for panels, layers in map(read_drawing, (viewer, next(report.glob("clips/*.js")).read_text())):
            assert ("No usable scene flow" in panels) == is_lost
            assert {"flow", "paths", "few_tracks"}.isdisjoint(layers) == is_lost
            assert {"camera", "dynamic"} <= layers


def test_the_viewer_draws_no_motion_after_the_review_wrong_camera(tmp_path):
    clip = jointed.scene(0, action="walks", camera="traveling", frames=9, height=64, width=96).clip
    out = write_run(tmp_path / "out", clip)
    (tmp_path / "reviews.json").write_text(json.dumps({clip.id: "wrong camera"}))
    command.worldreel("curate", out, "--reviews", tmp_path / "reviews.json", code=1)  # no clip is kept
    command.worldreel("look", out, "--to", tmp_path / "look")

    for page in (tmp_path / "look/index.html", *tmp_path.glob("out/report/clips/*.js")):
        panels, layers = read_drawing(page.read_text())
        assert "No usable scene flow" in panels
        assert {"flow", "paths", "few_tracks"}.isdisjoint(layers)

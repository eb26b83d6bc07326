"""Estimated cameras are excluded if the clip has no static surface on which they can have been solved."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import scene
from tests.support.curation import judge
from worldreel.curate.checks.degenerate import Degenerate
from worldreel.curate.label_grid import View
from worldreel.shared.origin import Origin


@pytest.mark.parametrize(
    ("origin", "sky_rows", "static_rows", "fails"),
    [
        (Origin.ESTIMATED, 0, 0, True),
        (Origin.IMPORTED, 0, 0, True),
        (Origin.ESTIMATED, 12, 0, True),
        (Origin.ESTIMATED, 0, 6, False),
        (Origin.ESTIMATED, 46, 1, False),
        (Origin.MEASURED, 0, 0, False),
    ],
)
def test_cameras_need_a_static_surface_unless_they_were_measured(
    origin: Origin, sky_rows: int, static_rows: int, fails: bool
) -> None:
    truth = scene.clip("lateral", frames=2, height=48, width=64, focal=60.0)
    dynamic, sky, unknown = np.zeros((3, *truth.shape), bool)
    sky[:, :sky_rows] = True
    unknown[:, sky_rows + static_rows :] = True
    clip = truth.with_(
        cameras=replace(truth.cameras, origin=origin),
        motion=replace(truth.motion, dynamic=dynamic, sky=sky, unknown=unknown),
    )

    assert ("degenerate" in judge(Degenerate.measure(View(clip)))) == fails


def test_an_overlay_is_no_static_surface() -> None:
    truth = scene.clip("lateral", frames=2, height=48, width=64, focal=60.0)
    overlay = np.zeros(truth.shape, bool)
    overlay[:, :12] = True
    clip = truth.with_(
        overlay=overlay,
        cameras=replace(truth.cameras, origin=Origin.ESTIMATED),
        motion=replace(truth.motion, dynamic=np.zeros_like(overlay), unknown=~overlay),
    )

    assert Degenerate.measure(View(clip))["is_dynamic_dominated"] == 1

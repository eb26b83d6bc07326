"""The verdict on a network's depth is about what was stored, not about what the network said."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import scene
from tests.support.curation import judge
from worldreel.curate import measure


@pytest.mark.parametrize(
    ("kind", "factor", "between_frames", "outcome"),
    [
        ("lateral", 1.0, 0.13, "flag"),
        ("lateral", 1.4, 0.13, "fail"),
        ("static", 1.0, 0.13, "flag"),
        ("static", 1.0, 0.155, "fail"),
    ],
    ids=["corrected", "still wrong", "averaged", "too unsteady to average"],
)
def test_flickering_network_depth_fails_only_if_the_stored_depth_is_likely_still_wrong(
    kind: str, factor: float, between_frames: float, outcome: str
) -> None:
    """`between_frames` is the network's flicker, and `factor` distorts the depth that is stored after refinement."""
    clip = scene.tiny(kind, frames=9)
    is_left = np.arange(clip.shape[2]) < clip.shape[2] // 2
    z = clip.depth.z * np.where(is_left, factor, 1 / factor).astype(np.float32)
    clip = clip.with_(depth=replace(clip.depth, z=z), scores={"depth_held_out": between_frames})

    assert judge({**clip.scores, **measure.scores(clip)})["held_out"][0] == outcome

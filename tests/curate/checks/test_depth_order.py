"""A solution that is inside out explains the flow, and is not kept.

The product's own solver makes it, from reversed depth.
"""

from dataclasses import replace
from functools import cache
from unittest.mock import patch

import numpy as np
import pytest

from tests.support import scene
from tests.support.curation import judge
from tests.support.labeling import bare, label
from worldreel.annotate.cameras.solver import search
from worldreel.curate import measure
from worldreel.shared.clip import AnnotatedClip, Motion, RawDepth

TRUTH = scene.clip("lateral", frames=9, height=96, width=128, focal=150.0)
INVERSE = 1 / TRUTH.depth.z
DEPTHS = {"right": TRUTH.depth.z, "reversed": 1 / (INVERSE.max() + INVERSE.min() - INVERSE)}


def of_network(z: np.ndarray, inverse: bool = False) -> RawDepth:
    return RawDepth(z=1 / z if inverse else z, valid=z > 0, metric=False, inverse=inverse, source="network")


@cache
def solved(start: str) -> AnnotatedClip:
    masks = Motion.of_masks(TRUTH.motion.dynamic, "truth")
    clip = bare(TRUTH, flow=TRUTH.flow, key_flow=TRUTH.key_flow, motion=masks, raw_depth=of_network(DEPTHS[start]))
    # the other starts would find the right solution
    with patch.object(search, "solve_keyframes", search._solve_from_prior):
        return label(clip, "depth.kind=moge2", depth=None, until="cameras")


def scores_with(clip: AnnotatedClip, depth: RawDepth | None) -> dict[str, float]:
    clip = label(replace(clip, raw_depth=depth), until="alignment")
    return {**clip.scores, **measure.scores(clip)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "network", "rejected_by"),
    [
        ("right", "right", set()),
        ("right", None, set()),
        ("reversed", "right", {"network_depth"}),
        ("reversed", None, {"ground"}),
    ],
)
def test_depth_reversed_solution_is_rejected_by_the_depth_network_or_the_ground_cue(
    start: str, network: str | None, rejected_by: set[str]
) -> None:
    """Swapping near and far explains the flow equally well, so no other check fails."""
    clip = solved(start)
    assert (clip.cameras.world_from_cam[-1, 0, 3] > 0) == (start == "right")  # the true camera moves to the right
    verdicts = judge(scores_with(clip, network and of_network(DEPTHS[network])))
    assert {check for check, (outcome, _) in verdicts.items() if outcome == "fail"} == rejected_by


@pytest.mark.slow
def test_network_agreement_supports_inverse_depth() -> None:
    assert scores_with(solved("right"), of_network(DEPTHS["right"], inverse=True))["network_agreement"] > 0.8


@pytest.mark.slow
def test_depth_order_is_not_scored_in_a_flat_scene() -> None:
    flat = np.broadcast_to(np.linspace(5, 5.1, 96, dtype=np.float32)[:, None], TRUTH.shape).copy()
    assert "network_agreement" not in scores_with(solved("right"), of_network(flat))
    assert "ground_cue" not in measure.scores(TRUTH.with_(depth=replace(TRUTH.depth, z=flat, source="multiview")))


def test_ground_cue_is_measured_only_for_triangulated_depth() -> None:
    z = np.broadcast_to(np.linspace(2, 6, 96, dtype=np.float32)[:, None], TRUTH.shape).copy()
    ceiling = replace(TRUTH.depth, z=z, source="network")
    assert "ground_cue" not in measure.scores(TRUTH.with_(depth=ceiling))
    assert measure.scores(TRUTH.with_(depth=replace(ceiling, source="multiview(dis)")))["ground_cue"] < -0.9

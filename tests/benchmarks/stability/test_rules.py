"""The benchmark switches off the camera rules that fire, and judges them by ground truth."""

import pkgutil
from dataclasses import replace

import cv2
import numpy as np
import pytest

from tests.benchmarks.stability import rules
from tests.support import cards
from tests.support.labeling import bare
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth
from worldreel.pipelines.recipes import annotate_recipe

PAN = cards.path(turn_deg=(0, 1.5, 0))


def test_every_listed_rule_exists():
    for rule in rules.RULES:
        assert callable(pkgutil.resolve_name(f"{rules.PACKAGE}.{rule}"))


@pytest.mark.slow
def test_rule_for_zooms_is_seen_to_help_a_zoom_on_a_tripod():
    truth = cards.film(cards.ROOM, cards.path())
    zooms = np.linspace(1, 1.3, len(truth.rgb))
    size = truth.shape[:0:-1]
    warps = (cv2.getRotationMatrix2D((size[0] / 2, size[1] / 2), 0, zoom) for zoom in zooms)
    rgb = np.stack([cv2.warpAffine(frame, warp, size) for frame, warp in zip(truth.rgb, warps)])
    intrinsics = truth.cameras.intrinsics * np.column_stack((zooms, zooms, zooms**0, zooms**0))
    truth = truth.with_(rgb=rgb, cameras=replace(truth.cameras, intrinsics=intrinsics))
    stages = rules.CameraStages(annotate_recipe("embedded", []).plan)

    effects = {effect.rule: effect for effect in stages.try_rules("zoom", bare(truth), GroundTruth.from_clip(truth))}

    assert "-zoom" in effects["solver.zoom.fit_on_tripod"].change
    assert not effects.keys() & {"solver.search.choose_world", "drawings.is_graphic"}
    row = next(line for line in rules.tabulate(list(effects.values()), 1).splitlines() if "fit_on_tripod" in line)
    assert row.split()[1:] == ["1", "1", "1", "0"]


@pytest.mark.parametrize(
    ("with_rule", "without", "judgment"),
    [
        ("right", "wrong", "helped"),
        ("wrong", "right", "harmed"),
        ("wrong, flagged", "wrong", "helped"),
        ("right, flagged", "right", "harmed"),
        ("right", "right, flagged", "helped"),
        ("right", "right", ""),
    ],
)
def test_rule_is_judged_by_the_error_of_the_cameras_and_then_by_its_warning(with_rule, without, judgment):
    truth = cards.film((cards.Card(4),), PAN)

    def make(kind):
        poses = cards.path() if "wrong" in kind else PAN
        flag = "poor_fit" if "flagged" in kind else "rotation_only"
        return bare(truth, cameras=replace(truth.cameras, world_from_cam=poses, degenerate=flag))

    assert rules.judge(make(with_rule), make(without), GroundTruth.from_clip(truth)) == judgment
    assert rules.judge(make(with_rule), make(without), None) == ""

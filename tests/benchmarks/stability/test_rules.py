"""The benchmark switches off the camera rules that fire, and judges them by ground truth."""

import pkgutil
from dataclasses import replace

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
def test_only_the_rule_for_a_rotating_camera_keeps_a_pan_from_traveling():
    truth = cards.film(cards.ROOM, PAN)
    stages = rules.CameraStages(annotate_recipe("embedded", []).plan)

    effects = {effect.rule: effect for effect in stages.try_rules("pan", bare(truth), GroundTruth.from_clip(truth))}

    assert "solver.model.fit_rotating" in effects
    assert not effects.keys() & {"geometry.residuals.is_static", "solver.search.choose_world", "drawings.is_graphic"}
    assert rules.tabulate(list(effects.values()), 1).count("\n") == len(rules.RULES)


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

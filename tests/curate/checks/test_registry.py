"""A score that a plug-in measures keeps the plug-in's meaning, even if a built-in check has a score of that name."""

import pytest
from pydantic import create_model

from tests.support.curation import judge
from worldreel.curate.check import Check, Thresholds
from worldreel.curate.checks import Checks


class OnlyJudges(Check):
    depth_error: Thresholds | None = Thresholds(fail_above=50)


class Measures(OnlyJudges):
    @staticmethod
    def measure(view: object) -> dict[str, float]:
        return {"depth_error": 20.0}


@pytest.mark.parametrize(("plug_in", "judges"), [(Measures, {"mine"}), (OnlyJudges, {"mine", "held_out"})])
def test_built_in_threshold_is_disabled_only_if_a_plug_in_measures_the_same_score(
    plug_in: type[Check], judges: set[str]
) -> None:
    checks = create_model("Checks", __base__=Checks, mine=(plug_in | None, plug_in()))
    assert judge({"depth_error": 99.0}, checks()).keys() == judges
